"""`p2pnet join`: runs a PNode."""

from __future__ import annotations

import logging
import math
import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from p2pnet.base.units import Hours, format_size, parse_device, parse_hours, parse_rate, parse_size
from p2pnet.cli.log import begin_log, log_options
from p2pnet.cli.node.config_file import ConfigurableCommand, config_option, settings_of
from p2pnet.cli.options import AnyPath, FiniteFloat, Integer, Parsed, data_dir_option, traces_option
from p2pnet.cli.terminal import print_last, stop_requested, stop_signals
from p2pnet.errors import UsageError, root_of
from p2pnet.features.language.commands.api import allow_origin_option

if TYPE_CHECKING:
    from p2pnet.cli.node.join_output import JoinOutput
    from p2pnet.net.allowlist import MemberList
    from p2pnet.node.node_config import NodeConfig

MEMORY_BYTES_MIN = 64 << 10
RATE_MIN = 1e6 / 8  # bytes a second


@click.command(cls=ConfigurableCommand)
@config_option
@click.option(
    "--bootstrap",
    multiple=True,
    metavar="SOURCE",
    help="Peers to start from: a multiaddr, /dnsaddr/NAME, a list in a file or at an HTTP(S) URL, "
    "or a join command in quotes; repeatable. hivemind:MULTIADDR[#NAME] finds them through a "
    "hivemind swarm. Default: $P2PNET_BOOTSTRAP (comma-separated), else bootstrap_peers.txt of "
    "the clone or the package. Peers known from the last run are always tried too.",
)
@click.option(
    "--listen",
    multiple=True,
    metavar="MULTIADDR",
    show_default="all addresses, of IPv4 and IPv6, at a free port",
    help="Address to listen on; port 0 picks a free one, and takes it again after a restart. "
    "Repeatable. gRPC has the same IP address.",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="MULTIADDR",
    help="Where others reach this node, if not where it listens: the address of a router that "
    "forwards ports, or of a container's machine; /dns4/NAME/tcp/4001 works, too. gRPC's port must "
    "be the same outside. Repeatable.",
)
@click.option(
    "--grpc-port", type=Integer(0, 65535), default=0,
    help="Port for gRPC. Default: a free one, the same after a restart.",
)  # fmt: skip
@data_dir_option
@click.option(
    "--memory",
    type=Parsed("size", parse_size),
    help="Memory to lend, such as 4GiB; 0: host nothing. At most what the machine or the container "
    "has. Default: half of what is free.",
)
@click.option(
    "--cpus",
    type=FiniteFloat(0.1),
    help="CPUs to lend for computing; encryption and communication come on top. Default: all, or "
    "a container's share.",
)
@click.option(
    "--threads",
    type=Integer(1, 256),
    default=1,
    show_default=True,
    help="Threads per operation, at most --cpus. Use the same number on all nodes, or results "
    "differ in last bits.",
)
@click.option(
    "--disk", type=Parsed("size", parse_size), default="64GiB", show_default=True,
    help="Disk space to lend for states and training data, such as 10GiB.",
)  # fmt: skip
@click.option(
    "--bandwidth-up", type=Parsed("rate", parse_rate), metavar="RATE",
    help="What to send at most, such as 20Mbit; at least 1Mbit. Default: no limit.",
)  # fmt: skip
@click.option(
    "--bandwidth-down", type=Parsed("rate", parse_rate), metavar="RATE",
    help="What to receive at most; at least 1Mbit. Default: no limit.",
)  # fmt: skip
@click.option(
    "--hours", type=Parsed("hours", parse_hours), metavar="FROM-TO",
    help="When to lend, in local time, such as 22:00-07:00. Default: all day.",
)  # fmt: skip
@click.option(
    "--dedicated", is_flag=True, envvar="P2PNET_DEDICATED", show_envvar=True,
    help="Nobody works on this machine: lend also on battery, by a metered connection and while "
    "other programs are busy, and at normal priority.",
)  # fmt: skip
@click.option(
    "--device",
    type=Parsed("device", parse_device),
    default="auto",
    show_default="a GPU if torch can use one",
    help="Where to compute: auto, cpu, cuda or cuda:N.",
)
@click.option(
    "--state",
    "state_url",
    default="",
    metavar="URL",
    help="Where networks submitted through this node store their log and states, such as "
    "file:///mnt/shared, a directory that all hosts see, or s3://bucket/prefix. For S3 each host "
    "needs keys, region and, for MinIO and others, AWS_ENDPOINT_URL: as variables, or as a profile "
    "in ~/.aws. The store must honour `If-None-Match: *`; the object p2pnet-probe in it is for "
    "finding that out. Default: on other peers.",
)
@click.option(
    "--service",
    default="",
    metavar="FILE|ID",
    help="Host and orchestrate only the networks of this service. Default: any network.",
)
@click.option(
    "--members", metavar="FILE|AUTHORITY", multiple=True,
    help="A closed swarm: connect only to the peers whose ids, as `join` prints them, are in this "
    "file, one a line; # starts a comment; or to those with a credential of this authority, who "
    "else hear why not. Repeatable. Give every node the same; changes count within seconds. "
    "Default: anybody.",
)  # fmt: skip
@click.option(
    "--credential", "credentials", type=AnyPath(dir_okay=False, path_type=Path), multiple=True,
    metavar="FILE",
    help="What `p2pnet trust issue` printed for this node: closed swarms let it in, and networks "
    "check it less; up to 4.",
)  # fmt: skip
@click.option(
    "--relay", "relay_rate", type=Parsed("rate", parse_rate), default="10Mbit", metavar="RATE",
    show_default=True,
    help="What to lend to peers that nobody can dial, as behind a home router; 0: nothing.",
)  # fmt: skip
@click.option(
    "--no-lan", is_flag=True,
    help="Neither look for machines on the local network, nor be found there. With --bootstrap or "
    "$P2PNET_BOOTSTRAP a node is found, but joins nobody there.",
)  # fmt: skip
@click.option(
    "--no-port-mapping", is_flag=True,
    help="Do not ask the router to let others in (UPnP), if nobody can dial this machine.",
)  # fmt: skip
@click.option(
    "--api", "api_address", is_flag=False, flag_value="127.0.0.1:8000", default="",
    metavar="[HOST:PORT]",
    help="Also serve language models over HTTP, as `p2pnet api` does; without a value at "
    "127.0.0.1:8000. $P2PNET_API_TOKEN is the key.",
)  # fmt: skip
@allow_origin_option
@click.option(
    "--dashboard", "dashboard_address", is_flag=False, flag_value="127.0.0.1:8010", default="",
    metavar="[HOST:PORT]",
    help="Also serve a dashboard, metrics and health to this machine; without a value at "
    "127.0.0.1:8010.",
)  # fmt: skip
@log_options
@traces_option
@click.option(
    "--kad-protocol",
    envvar="P2PNET_KAD_PROTOCOL",
    show_envvar=True,
    metavar="ID",
    help="Protocol id of the DHT, the same on all nodes of a swarm. Default: /p2pnet/kad/1.0.0.",
)
@click.option("--faults", is_flag=True, hidden=True, help="Allow fault injection, for tests.")
@click.option("--until-eof", is_flag=True, hidden=True, help="Stop when standard input ends.")
@click.option("--json", "as_json", is_flag=True, help="Print events as JSON.")
def join(
    bootstrap: tuple[str, ...],
    listen: tuple[str, ...],
    announce: tuple[str, ...],
    grpc_port: int,
    data_dir: Path,
    memory: int | None,
    cpus: float | None,
    threads: int,
    disk: int,
    bandwidth_up: float | None,
    bandwidth_down: float | None,
    hours: Hours | None,
    dedicated: bool,
    device: str,
    state_url: str,
    service: str,
    members: tuple[str, ...],
    credentials: tuple[Path, ...],
    relay_rate: float,
    no_lan: bool,
    no_port_mapping: bool,
    api_address: str,
    origins: tuple[str, ...],
    dashboard_address: str,
    log_level: str | None,
    log_format: str | None,
    traces: str,
    kad_protocol: str | None,
    faults: bool,
    until_eof: bool,
    as_json: bool,
) -> None:
    """Run a node on this machine until Ctrl-C, then leave the swarm gracefully.

    It also leaves at SIGTERM, at the end of its terminal (but for `nohup`) and at `p2pnet leave`.
    A second Ctrl-C ends it at once. Without anybody to start from, it looks on the local network,
    and begins a new swarm if nobody is there.

    A plain `join` runs the node as before: it remembers the flags that say which swarm it joins,
    whom it serves and what it contributes, but not --dedicated, --api, --dashboard and those for
    output. `p2pnet config show` says what applies.

    In a terminal it also shows what this machine does; with --json, in a pipe, or with TERM=dumb or
    CI set, it only prints lines.

    Behind a port forward, or in a container, fix the ports and say where others reach them:

    \b
    p2pnet join --listen /ip4/0.0.0.0/tcp/4001 --grpc-port 4002 \\
        --announce /ip4/PUBLIC_IP/tcp/4001

    \b
    JSON, one line each:
    {"event": "ready", "peer_id", "addrs", "grpc", "data_dir", "new_network", "device",
     "service", "api", "dashboard", "metrics", "remembered"}
    {"event": "joined", "peer_id"}: whom it has met on the local network
    {"event": "moved", "addrs"}: the machine has other addresses, as when its network is there
    {"event": "relayed", "relays", "invitation"}: nobody can dial it, but by these members
    {"event": "paused", "reason"}, {"event": "resumed"}
    {"event": "left"}

    `new_network`: it began a new swarm. `service`, `api`, `dashboard` and `metrics` (URLs) are null
    without these flags. `remembered`: the flags of the last run that apply, by name. `invitation`:
    multiaddrs through which others can join from anywhere.
    """
    import trio

    from p2pnet.base.clock import wall_ms
    from p2pnet.cli.node.join_flags import JoinFlags, is_authority
    from p2pnet.cli.node.join_output import JoinOutput
    from p2pnet.client import tickets
    from p2pnet.dht.wire import KAD_PROTOCOL
    from p2pnet.features.demo.faults import Faults
    from p2pnet.features.governance.service_file import read_pin
    from p2pnet.hops.otlp import begin_tracing
    from p2pnet.net.interfaces import everywhere
    from p2pnet.node.node_config import NodeConfig
    from p2pnet.node.system_load import lower_priority
    from p2pnet.records.credentials import read_credential
    from p2pnet.vnode.executor import share_heap

    log_event = begin_log(log_level, log_format)
    begin_tracing(traces)
    share_heap()
    context = click.get_current_context()
    flags = JoinFlags(settings_of(context), bootstrap, data_dir)
    _check(announce, grpc_port, memory, state_url)
    in_environment = context.get_parameter_source("origins") is ParameterSource.ENVIRONMENT
    if origins and not (api_address or in_environment):
        raise UsageError("--allow-origin is for the HTTP API: add --api")
    peers = flags.read_peers()
    authorities = tuple(filter(is_authority, members))
    config = NodeConfig(
        data_dir=data_dir,
        listen=listen or everywhere(),
        announce=announce,
        grpc_port=grpc_port,
        bootstrap=peers.addrs,
        bootstrap_sources=tuple(flags.durable_sources()),
        bootstrap_unread=bool(peers.remote),
        ways_in=peers.ways_in,
        cpus=cpus,
        threads=threads,
        disk_bytes=disk,
        up_bytes_per_s=_lent_rate("--bandwidth-up", bandwidth_up),
        down_bytes_per_s=_lent_rate("--bandwidth-down", bandwidth_down),
        hours=hours,
        dedicated=dedicated,
        device=device,
        memory_bytes=memory,
        kad_protocol=kad_protocol or KAD_PROTOCOL,
        state_url=state_url,
        service=read_pin(service) if service else None,
        members=tuple(_member_list(it) for it in members if it not in authorities),
        authorities=authorities,
        credentials=tuple(map(read_credential, credentials)),
        tickets=lambda: tuple(tickets.kept(data_dir, wall_ms())),
        relay_bytes_per_s=relay_rate,
        lan=not no_lan,
        maps_ports=not no_port_mapping,
        joins_lan=not flags.sources,
        faults=Faults if faults else None,
    )
    output = JoinOutput(
        config,
        flags,
        as_json=as_json,
        api_address=api_address,
        api_origins=origins,
        dashboard_address=dashboard_address,
        log_event=log_event,
    )
    if not dedicated:
        lower_priority()
    try:
        trio.run(_run, config, output, as_json, until_eof)
    except BaseExceptionGroup as group:
        logging.getLogger(__name__).debug("the node stopped", exc_info=group)
        raise root_of(group) from None
    finally:
        output.close()
    print_last('{"event": "left"}' if as_json else "Left.")


def _check(
    announce: tuple[str, ...], grpc_port: int, memory_bytes: int | None, state_url: str
) -> None:
    """Refuses now what would fail later."""
    from p2pnet.storage.blob_store import check_state

    if announce and not grpc_port:
        raise UsageError(
            "--announce needs --grpc-port, the port at which the same address reaches gRPC"
        )
    if memory_bytes and memory_bytes < MEMORY_BYTES_MIN:
        raise UsageError(
            f"no VNode fits into {format_size(memory_bytes)}: lend more with --memory, such as "
            "4GiB, or 0 to host nothing"
        )
    if state_url:
        check_state(state_url)


async def _run(config: NodeConfig, output: JoinOutput, as_json: bool, until_eof: bool) -> None:
    """Runs the node until a signal, or the end of standard input, stops it."""
    import trio

    from p2pnet.node.pnode import run_node

    stop = trio.Event()

    async def stop_at_signal() -> None:
        with trio.open_signal_receiver(*stop_signals()) as signals:
            async for number in signals:
                output.leaving()
                stop_requested(stop, number, as_json)

    async def stop_at_eof() -> None:
        async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
            while await stdin.receive_some(1024):
                pass
        stop.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal)
        if until_eof:
            nursery.start_soon(stop_at_eof)
        await run_node(config, output, stop)
        nursery.cancel_scope.cancel()


def _lent_rate(flag: str, bytes_per_s: float | None) -> float:
    if bytes_per_s is None:
        return math.inf
    if bytes_per_s < RATE_MIN:
        raise UsageError(
            f"{flag}: a node needs at least 1Mbit; `p2pnet pause` stops it for a while"
        )
    return bytes_per_s


def _member_list(path: str) -> MemberList:
    from p2pnet.net.allowlist import MemberList

    if not os.path.exists(path):
        raise UsageError(
            f"--members: {path[:200]!r} is neither a file nor an authority as `p2pnet trust "
            "keygen` prints it"
        )
    return MemberList(Path(path))
