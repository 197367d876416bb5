"""The checks of `p2pnet doctor`: what keeps a node from working here, and how to fix it."""

from __future__ import annotations

import platform
import shutil
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from p2pnet import __version__
from p2pnet.base.clock import wall_ms
from p2pnet.base.installation import how_to_complete, torch_command
from p2pnet.base.keys import short
from p2pnet.base.text import counted
from p2pnet.base.units import AUTO_DEVICE, CPU, format_size
from p2pnet.bootstrap.probe import probe
from p2pnet.bootstrap.sources import read_all
from p2pnet.client.session import Session
from p2pnet.errors import P2PNetError, RemoteError
from p2pnet.inspection.node_health import RESTART, why_restart
from p2pnet.net.interfaces import machine_ips
from p2pnet.net.multiaddr import Endpoint, is_loopback, is_private, parse
from p2pnet.net.network import NotAdmittedError
from p2pnet.node import torch_check
from p2pnet.node.cgroups import own_limits
from p2pnet.node.clock_check import ClockReport, compare, read_clocks
from p2pnet.node.gpu_diagnosis import fitting_build
from p2pnet.node.hardware import choose_device, find_devices, local_capabilities
from p2pnet.node.nat.dial_back import accepts
from p2pnet.platforms import system
from p2pnet.platforms.file_systems import why_exposed
from p2pnet.platforms.firewall import firewall_advice
from p2pnet.platforms.permissions import why_inaccessible
from p2pnet.platforms.routes import default_route
from p2pnet.v1.control_pb2 import CheckReachReply, InfoReply
from p2pnet.v1.swarm_pb2 import SwarmKey

DISK_BYTES_MIN = 1 << 30
USEFUL_BYTES_MIN = 256 << 20
PROBES_AT_ONCE = 16
PLAUSIBLE_MS_MIN = 1_766_000_000_000  # December 2025: any earlier time is certainly wrong


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    `advice` says what to do, and is empty if all is well. `fatal` means that the node cannot work.
    """

    check: str
    detail: str
    advice: str = ""
    fatal: bool = False

    def json(self) -> dict[str, Any]:
        """Returns the finding as `p2pnet doctor --json` prints it."""
        return {
            "check": self.check,
            "ok": not self.advice,
            "fatal": self.fatal,
            "detail": self.detail,
            "advice": self.advice,
        }


def of_machine(data_dir: Path, clocks: ClockReport | None = None) -> list[Finding]:
    """Checks the system, clock, disk, memory, container limits, ports, network and device.

    Args:
        clocks: the comparison with members' clocks, if a node is running.
    """
    return [
        Finding("version", f"p2pnet {__version__}, Python {platform.python_version()}"),
        _system(system.NAME, platform.release()),
        _clock(wall_ms(), clocks),
        _disk(data_dir.expanduser()),
        *_memory(),
        _port(),
        _network(),
        *_undetected(),
        _device(),
    ]


def _system(name: str, release: str) -> Finding:
    """Checks whether p2pnet supports this operating system (docs/start/install.md)."""
    if "microsoft" in release.lower():
        return Finding("system", "Linux in Windows (WSL), which others reach only through Windows")
    is_known = name in ("Linux", "Windows")
    return Finding("system", name, "" if is_known else "tell us what fails: it is not tested")


async def compare_clocks(session: Session) -> ClockReport:
    """Compares this machine's clock with those of the running node's fellow members."""
    info, trusted = await session.info(), (await session.policy()).trusted
    hosts = [peer for peer in await session.hosting() if peer != info.peer_id]
    found = await read_clocks(session.call, hosts, trusted)
    return compare(found, wall_ms(), info.peer_id, trusted, info.clock_correction_ms)


def _clock(now_ms: int, clocks: ClockReport | None) -> Finding:
    if now_ms < PLAUSIBLE_MS_MIN:
        return Finding(
            "clock", "this machine's clock is years behind", "run `timedatectl set-ntp true`", True
        )
    report = clocks or compare({}, now_ms)
    return Finding("clock", report.detail, report.advice, fatal=report.is_outvoted)


def _disk(path: Path) -> Finding:
    existing = next(candidate for candidate in (path, *path.parents) if candidate.exists())
    if existing == path and (closed := why_inaccessible(path)):
        why, _, advice = closed.partition(": ")
        return Finding("disk", why, advice, True)
    if exposed := why_exposed(existing):
        why, _, advice = exposed.rpartition("keys: ")
        return Finding("disk", f"{why}keys", advice, True)
    try:
        free = shutil.disk_usage(existing).free
        probe = existing / f".p2pnet-{wall_ms()}"
        probe.write_bytes(b"")
        probe.unlink()
    except OSError as error:
        why = f"{existing} cannot be written: {error.strerror}"
        return Finding("disk", why, "choose another directory with --data-dir", True)
    advice = "" if free >= DISK_BYTES_MIN else "free some space: states and logs need it"
    return Finding("disk", f"{format_size(free)} free in {existing}", advice)


def _memory() -> Iterable[Finding]:
    found, limits = local_capabilities(), own_limits()
    offered = found.memory_bytes
    advice = "" if offered >= USEFUL_BYTES_MIN else "close other programs, or raise --memory"
    detail = f"can contribute {format_size(offered)} and {found.cpus:g} CPUs, all used by default"
    yield Finding("memory", detail, advice)
    if limits.cpus is not None or limits.memory_bytes is not None:
        cpus = "all" if limits.cpus is None else f"{limits.cpus:g}"
        memory = "all" if limits.memory_bytes is None else format_size(limits.memory_bytes)
        yield Finding("container", f"this container may use {cpus} CPUs and {memory} of memory")


def _port() -> Finding:
    async def listen() -> None:
        for listener in await trio.open_tcp_listeners(0):
            await listener.aclose()

    try:
        trio.run(listen)
    except OSError as error:
        advice = "let p2pnet listen: a sandbox or security policy forbids it"
        return Finding("ports", f"no port can be opened: {error.strerror}", advice, True)
    return Finding("ports", "ports can be opened")


def _network() -> Finding:
    """Checks which IP versions this machine can use."""
    versions = {ip.version for ip in machine_ips()}
    if not versions:
        return Finding(
            "network",
            "this machine has no address that others could reach",
            "connect it to a network; a running node then prints how to join it",
        )
    if versions == {6}:
        detail = "IPv6 only: peers that have only IPv4 cannot be reached, nor reach this machine"
        return Finding("network", detail)
    return Finding("network", "IPv4 and IPv6" if versions == {4, 6} else "IPv4")


def _undetected() -> Iterator[Finding]:
    """Names what is off because this system does not tell."""
    if machine_ips() and not any(default_route(version).interface for version in (4, 6)):
        detail = "no default route is known: PCP and NAT-PMP are off, and no address is preferred"
        yield Finding("route", detail)
    if not system.IS_LINUX:
        detail = "such connections are not detected on this system: use `p2pnet pause` on one"
        yield Finding("metered", detail)


def _device() -> Finding:
    if not torch_check.has_torch():
        return Finding("device", "a light install cannot compute", how_to_complete())
    if error := torch_check.import_error(thorough=True):
        if not (advice := torch_check.windows_advice(error)):
            advice = f"run `{torch_command(fitting_build())}`"
        return Finding("device", f"torch cannot be loaded ({error})", advice, fatal=True)
    # This warns of a GPU that cannot be used.
    device = trio.run(choose_device, AUTO_DEVICE, find_devices())
    if device.name == CPU:
        return Finding("device", f"computes on {CPU}")
    return Finding("device", f"computes on {device.title} or {CPU}, chosen for each network")


def of_bootstrap(
    sources: Sequence[str], members: Collection[str] = (), swarm_key: SwarmKey | None = None
) -> list[Finding]:
    """Probes each bootstrap peer, and explains why it cannot be reached.

    Args:
        members: the peer ids of the running node and of the members that it sees alive.
        swarm_key: that of the user's private swarm, for sources that have no link.
    """
    peers = read_all(sources, optional="all")
    if link := peers.swarm_link():
        swarm_key = link.key()
    found = [Finding("bootstrap", problem, "correct or remove it") for problem in peers.problems]
    has_joined = len(members) > 1
    if not (peers.addrs or peers.hivemind_swarms or peers.problems):
        advice = "join by a link, unless this is the first node of a swarm"
        return [Finding("bootstrap", "no bootstrap peers are given", "" if has_joined else advice)]
    results: dict[str, Finding] = {}

    async def test(addr: str, turns: trio.CapacityLimiter) -> None:
        end = parse(addr)
        result = Finding("bootstrap", f"{short(end.peer_id)} answers at {end.where}")
        try:
            async with turns:
                if hole := await probe(addr, swarm_key=swarm_key):
                    result = Finding("bootstrap", hole.problem, hole.advice)
        except RemoteError as error:
            is_refusal = isinstance(error, NotAdmittedError)
            advice = "do what it says" if is_refusal else _advice_for(end)
            result = Finding("bootstrap", str(error), advice)
            # A closed swarm admits the node, but not this probe.
            if end.peer_id in members and await accepts(end.host, end.port):
                result = Finding("bootstrap", f"{short(end.peer_id)} is a member")
        results[addr] = result

    async def test_all() -> None:
        turns = trio.CapacityLimiter(PROBES_AT_ONCE)
        async with trio.open_nursery() as nursery:
            for addr in peers.addrs:
                nursery.start_soon(test, addr, turns)

    trio.run(test_all)
    found += [results[addr] for addr in peers.addrs]
    if not (has_joined or peers.hivemind_swarms) and all(finding.advice for finding in found):
        advice = "see above, or name others with --bootstrap"
        found.append(Finding("bootstrap", "none of them can be joined", advice, fatal=True))
    return found


def _advice_for(end: Endpoint) -> str:
    """Returns advice for a peer that does not answer."""
    version = {"ip4": 4, "ip6": 6}.get(end.kind)
    ours = {ip.version for ip in machine_ips()}
    if version is None or version in ours or is_loopback(end.host):
        advice = "check that it runs, its address, and the firewalls between you"
        if is_private(end.host) and not is_loopback(end.host):
            return _with_local_network_advice(advice)
        return advice
    return (
        f"this machine has no IPv{version}: name an address of IPv{10 - version}, which that peer "
        "prints if it has one, or a peer that has both"
    )


def _with_local_network_advice(advice: str) -> str:
    """Adds that from macOS 15 on, a program needs permission to reach the local network."""
    if system.NAME != "Darwin":
        return advice
    return (
        f'{advice}; "No route to host" may mean that macOS denies access to the local network: '
        "allow it for your terminal, or for Python if launchd starts the node, in System "
        "Settings > Privacy & Security > Local Network"
    )


def of_program(node: InfoReply) -> list[Finding]:
    """Checks whether a running node needs a restart, and reports its internal errors."""
    found = []
    if why := why_restart(node):
        found.append(Finding("program", why, RESTART, fatal=bool(node.needs_restart)))
    if node.internal_errors:
        detail = f"{node.internal_errors} since its start; the last: {node.last_internal_error}"
        found.append(Finding("errors", detail, "see the tracebacks in the node's output"))
    return found


def of_swarm(
    me: str, members: Sequence[dict[str, Any]], *, announces: bool = False
) -> list[Finding]:
    """Checks how members reach the node and each other. `announces`: it runs with --announce."""
    mine = next((row for row in members if row["peer_id"] == me), None)
    others = [row for row in members if row["peer_id"] != me and row["state"] == "alive"]
    if not others:
        # A node that launchd has started may be denied what this command is allowed.
        advice = _with_local_network_advice("check the bootstrap peers")
        return [Finding("members", "this node knows no other member", advice)]
    found = [Finding("members", f"{len(others)} others are online")]
    offered = {} if mine is None else mine["capabilities"]
    relays = " and ".join(map(short, offered.get("relays", ())))
    match offered.get("reach"):
        case "direct":
            found.append(Finding("reach", "others reach this machine directly"))
        case "relayed" if relays:
            found.append(Finding("reach", f"others reach this machine through {relays}"))
        case "relayed":
            advice = (
                "open or forward its two ports (see --announce), or wait for a member that relays"
            )
            found.append(Finding("reach", "others cannot dial this machine", advice, fatal=True))
        case _ if announces:
            found.append(Finding("reach", "others dial the address of --announce"))
        case _:
            found.append(Finding("reach", "not known yet: ask again in a few seconds"))
    kinds = Counter(_reach_of(row["capabilities"]) for row in others)
    advice = "they need a member that can be dialled and relays" if kinds[_NO_RELAY] else ""
    detail = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    return [*found, Finding("others", detail, advice)]


_NO_RELAY = "unreachable (no relay)"


def _reach_of(capabilities: dict[str, Any]) -> str:
    reach = str(capabilities["reach"] or "unknown")
    return _NO_RELAY if reach == "relayed" and not capabilities["relays"] else reach


def of_reach(checked: CheckReachReply) -> Iterator[Finding]:
    """Reports the results of the running node's test connections, direct and relayed."""
    tried = [port for port in checked.ports if port.tried]
    closed = [port.port for port in tried if 2 * port.reached < port.tried]
    if closed and checked.public:
        detail = f"members cannot dial TCP {_ports(closed)} of this machine"
        advice = (
            "allow incoming connections in this machine's firewall and any upstream; --listen "
            "and --grpc-port fix the ports"
        )
        yield Finding("firewall", detail, ". ".join(filter(None, (advice, firewall_advice()))))
    elif tried and not closed:
        yield Finding("firewall", f"members can dial TCP {_ports([port.port for port in tried])}")
    for route in checked.relays:
        if not route.works:
            detail = f"a test connection through {short(route.peer_id)} does not reach this machine"
            yield Finding("relay", detail, "ask that member's operator to run `p2pnet doctor`")
        else:
            yield Finding("relay", f"a test connection came through {short(route.peer_id)}")
    if lost := [short(route.peer_id) for route in checked.relayed if not route.works]:
        detail = f"a test connection through this node does not reach {' and '.join(lost)}"
        yield Finding("relaying", detail, "if this persists, have them run `p2pnet doctor`")
    elif checked.relayed:
        members = counted(len(checked.relayed), "member")
        yield Finding("relaying", f"for {members}; a test connection reached each")
    elif checked.not_relaying:
        yield Finding("relaying", f"for nobody: {checked.not_relaying}")
    else:
        yield Finding("relaying", "for nobody at present")


def _ports(ports: Sequence[int]) -> str:
    return f"port{'s' if len(ports) > 1 else ''} {' and '.join(map(str, ports))}"


def unreachable(error: P2PNetError) -> Finding:
    """Returns the finding for a local node that runs but does not answer."""
    return Finding("node", str(error), "restart it with `p2pnet join`", fatal=True)
