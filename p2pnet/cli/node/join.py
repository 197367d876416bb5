"""`p2pnet join`: runs a PNode."""

from __future__ import annotations

import gc
import logging
import math
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from p2pnet.base.datadir import DataDirInUseError
from p2pnet.base.units import parse_device, parse_hours, parse_rate, parse_size
from p2pnet.cli import still_working
from p2pnet.cli.log import begin_log, log_options
from p2pnet.cli.node import saved_flags
from p2pnet.cli.node.config_file import (
    ConfigurableCommand,
    chooses_community,
    config_option,
    last_run_of,
    settings_of,
)
from p2pnet.cli.options import (
    AnyPath,
    FiniteFloat,
    Integer,
    Parsed,
    allow_origin_option,
    data_dir_option,
    option,
    traces_option,
)
from p2pnet.cli.output import print_result
from p2pnet.cli.terminal import print_last, stop_requested
from p2pnet.errors import MalformedError, UsageError, reraised, root_of
from p2pnet.platforms.files import raise_open_files_limit
from p2pnet.platforms.processes import stop_signals, wait_for_end_of_input
from p2pnet.platforms.system import disable_power_throttling, share_heap

if TYPE_CHECKING:
    from p2pnet.bootstrap.link import Link
    from p2pnet.cli.node.join_flags import JoinFlags
    from p2pnet.cli.node.join_output import JoinOutput
    from p2pnet.net.allowlist import Allowlist
    from p2pnet.node.node_config import NodeConfig

logger = logging.getLogger(__name__)

_SIZE, _RATE = Parsed("size", parse_size), Parsed("rate", parse_rate)

_DETAILS = """
The node also leaves at SIGTERM, at `p2pnet leave`, and when its terminal closes (except under
`nohup`). A second Ctrl-C stops it at once. In a terminal it shows live status rows; with --json, in
a pipe, or with TERM=dumb or CI set, it prints only lines.

A bootstrap SOURCE is a LINK, a multiaddr, /dnsaddr/NAME, a list in a file or at an HTTP(S) URL, or
a quoted join command. A new node that gets only addresses becomes public once a public swarm there
accepts it; a private swarm's refusal is an error. hivemind:MULTIADDR[#NAME] finds peers through a
hivemind swarm. The default is $P2PNET_BOOTSTRAP (comma-separated), else bootstrap_peers.txt of the
clone or the package. Peers from the last run are always tried too.

The node remembers the flags that select its name, its swarm, whom it serves and its resource
limits, but not --dedicated, --allow-sleep, --api, --dashboard or the output flags. `p2pnet config
show` lists the values in effect. After `p2pnet community leave`, it starts only with a link or
`--forget community`, or with --dashboard to take a link there; otherwise `join` says so, and exits
with 0.

Behind port forwarding or in a container, fix the ports and announce the public address:

\b
p2pnet join --listen /ip4/0.0.0.0/tcp/4001 --grpc-port 4002 \\
    --announce /ip4/PUBLIC_IP/tcp/4001

\b
JSON, one object per line:
{"event": "ready", "peer_id", "name", "link", "addrs", "grpc", "data_dir", "new_network", "device",
 "public", "service", "community", "api", "dashboard", "metrics", "remembered"}
{"event": "community", "link", ...}: it has its charter; the other keys are as in `community show`
{"event": "seat", "state", "text"}: whether it has a seat of its invitation ("seated"), or why not
{"event": "joined", "peer_id"}: it joined this peer on the local network
{"event": "link", "link"}: the swarm's link was replaced
{"event": "moved", "addrs", "link"}: the machine's addresses changed
{"event": "relayed", "relays", "invitation", "link"}: it is reachable only through these relays
{"event": "paused", "reason"}, {"event": "resumed"}
{"event": "left"}

`link` is what others join by: a private swarm's link, which has its secret, a public swarm's
address, or a public community's link; null in a private community, or if it was replaced.
`new_network` is true if it started a new swarm. `service` and the URLs `api`, `dashboard` and
`metrics` are null without their flags. `remembered` has the flags taken from the last run.
`invitation` has public multiaddrs through which others can join. `community` is {"charter", "name"}
for a member, with a null name until it has found the charter. Joining, leaving or changing a
limit in the dashboard restarts the node, which is then `ready` again. So does becoming public.
"""


def _parse_name(text: str) -> str:
    from p2pnet.gossip.statements import NODE_NAME_CHARS_MAX

    if len(text) > NODE_NAME_CHARS_MAX or not text.isprintable():
        raise UsageError(f"a name has at most {NODE_NAME_CHARS_MAX} printable characters")
    return text.strip()


def _parse_link(text: str) -> Link:
    from p2pnet.bootstrap.link import parse_link

    with reraised(MalformedError, as_=UsageError):
        return parse_link(text)


def _check_link(context: click.Context, param: click.Parameter, text: str | None) -> None:
    """Checks the argument before the flag that it is short for, so that the error names no flag."""
    if text is not None:
        from p2pnet.bootstrap.link import parse_any_link

        with reraised(MalformedError, as_=UsageError):
            parse_any_link(text)


_SECTIONS = {
    "What to join": (
        "--community --bootstrap --public --service --members --credential --kad-protocol"
    ),
    "What this machine contributes": (
        "--memory --cpus --threads --device --disk --bandwidth-up --bandwidth-down "
        "--monthly-traffic --relay --hours --dedicated --allow-sleep"
    ),
    "How peers reach this machine": "--listen --announce --grpc-port --no-lan --no-port-mapping",
    "HTTP servers": "--api --allow-origin --dashboard",
    "Settings and storage": "--name --config --forget --data-dir --state",
    "Output": "--json --log-level --log-format --traces",
}


@click.command(
    cls=ConfigurableCommand, sections=_SECTIONS, epilog=_DETAILS, example="join LINK --memory 4GiB"
)
@click.argument("link", required=False, expose_value=False, is_eager=True, callback=_check_link)
@config_option
@option(
    "--community", type=Parsed("link", _parse_link), metavar="LINK", advanced=True,
    help="Work only for the community of this link, which may also be given as the argument. "
    "Implies --no-lan.",
)  # fmt: skip
@option(
    "--bootstrap", multiple=True, metavar="SOURCE",
    help="A link, a public swarm's multiaddr, or a file or URL with a list of them.",
)  # fmt: skip
@option(
    "--public", is_flag=True,
    help="Let strangers join by an address, host the swarm's networks, and so see their weights.",
)  # fmt: skip
@option(
    "--name", type=Parsed("name", _parse_name), default="",
    help="This machine's name, which all members see.",
)  # fmt: skip
@option(
    "--listen", multiple=True, metavar="MULTIADDR", advanced=True,
    show_default="all IPv4 and IPv6 addresses, on a free port",
    help="Address to listen on; repeatable. Port 0 picks a free port and reuses it after a "
    "restart. gRPC listens on the same IP address.",
)  # fmt: skip
@option(
    "--announce", multiple=True, metavar="MULTIADDR", advanced=True,
    help="Public address of this node, if it differs from --listen, as behind port forwarding or "
    "in a container; repeatable. /dns4/NAME/tcp/4001 also works. The gRPC port must be the same "
    "inside and outside.",
)  # fmt: skip
@option(
    "--grpc-port", type=Integer(0, 65535), default=0, advanced=True,
    help="Port for gRPC. Default: a free port, reused after a restart.",
)  # fmt: skip
@data_dir_option
@option(
    "--memory", type=_SIZE,
    help="Memory to contribute, such as 4GiB; 0 hosts nothing. Default: half of the free memory, "
    "and what is free on a graphics card.",
)  # fmt: skip
@option("--cpus", type=FiniteFloat(0.1), help="CPUs for computing. Default: all.")
@option(
    "--threads", type=Integer(1, 256), default=1, show_default=True, advanced=True,
    help="Threads per operation, at most --cpus. Use the same number on all nodes, or results "
    "differ in their last bits.",
)  # fmt: skip
@option(
    "--disk", "disk_bytes", type=_SIZE, default="64GiB", show_default=True, advanced=True,
    help="Disk space for other peers' states and training data, such as 10GiB.",
)  # fmt: skip
@option(
    "--bandwidth-up", type=_RATE, metavar="RATE", advanced=True,
    help="Upload limit, such as 20Mbit; at least 1Mbit. Default: no limit.",
)  # fmt: skip
@option(
    "--bandwidth-down", type=_RATE, metavar="RATE", advanced=True,
    help="Download limit; at least 1Mbit. Default: no limit.",
)  # fmt: skip
@option(
    "--monthly-traffic", "monthly_traffic_bytes", type=_SIZE, default="0", advanced=True,
    help="Pause until the next month after this much traffic in both directions together, such as "
    "50GB. Default: no limit.",
)  # fmt: skip
@option(
    "--hours", type=Parsed("hours", parse_hours), metavar="FROM-TO",
    help="Host only at these hours, such as 22:00-07:00.",
)  # fmt: skip
@option(
    "--dedicated", is_flag=True, envvar="P2PNET_DEDICATED", show_envvar=True, advanced=True,
    help="For a machine that nobody works on: run at normal priority, as a trusted node does, "
    "and also host on battery, on a metered connection and while other programs are busy.",
)  # fmt: skip
@option(
    "--allow-sleep", is_flag=True, envvar="P2PNET_ALLOW_SLEEP", show_envvar=True, advanced=True,
    help="Let this machine go to sleep as usual. By default, unless it is on battery, it is kept "
    "awake while it has work, and always with --hours, with --dedicated or as a trusted node.",
)  # fmt: skip
@option(
    "--device", type=Parsed("device", parse_device), default="auto", advanced=True,
    show_default="a GPU or the CPU, chosen for each network",
    help="Compute device: auto, cpu, mps (Apple), cuda or cuda:N (NVIDIA, AMD).",
)  # fmt: skip
@option(
    "--state", "state_url", default="", metavar="URL", advanced=True,
    help="Where networks submitted through this node store their logs and states: a directory "
    "that all hosts share, such as file:///mnt/shared, or s3://bucket/prefix. For S3 each host "
    "needs keys, a region and, for MinIO and similar stores, AWS_ENDPOINT_URL, from environment "
    "variables or a profile in ~/.aws. The store must honour `If-None-Match: *`; the node tests "
    "that with the object p2pnet-probe. Default: on other peers.",
)  # fmt: skip
@option(
    "--service", default="", metavar="FILE|ID", advanced=True,
    help="Host and orchestrate only the networks of this service. Default: any network.",
)  # fmt: skip
@option(
    "--members", metavar="FILE|AUTHORITY", multiple=True, advanced=True,
    help="Run a closed swarm: connect only to the peers listed in this file (one peer id per line; "
    "# starts a comment), or to peers with a credential from this authority. Repeatable. Give all "
    "nodes the same values; changes to the file apply within seconds. Default: the holders of "
    "the swarm's link.",
)  # fmt: skip
@option(
    "--credential", "credentials", type=AnyPath(dir_okay=False, path_type=Path), multiple=True,
    metavar="FILE", advanced=True,
    help="A credential that `p2pnet trust issue` printed for this node; up to 4. It admits the "
    "node to closed swarms, and networks verify its results less often.",
)  # fmt: skip
@option(
    "--relay", "relay_bytes_per_s", type=_RATE, default="10Mbit", metavar="RATE",
    show_default=True, advanced=True,
    help="Bandwidth for relaying to peers behind NAT; 0 disables relaying.",
)  # fmt: skip
@option(
    "--no-lan", is_flag=True, advanced=True,
    help="Neither discover peers on the local network nor be discoverable there. A node joins only "
    "members of its own private swarm there; a public node without bootstrap peers, other public "
    "ones.",
)  # fmt: skip
@option(
    "--no-port-mapping", is_flag=True, advanced=True,
    help="Do not request port mappings (UPnP) from the router. By default a node does if it cannot "
    "be dialled, and a trusted or --public one at once.",
)  # fmt: skip
@option(
    "--api", is_flag=False, flag_value="127.0.0.1:8000", default="", metavar="[HOST:PORT]",
    help="Also serve language models over HTTP (default 127.0.0.1:8000; key: $P2PNET_API_TOKEN).",
)  # fmt: skip
@allow_origin_option(advanced=True)
@option(
    "--dashboard", is_flag=False, flag_value="127.0.0.1:8010", default="", metavar="[HOST:PORT]",
    help="Also serve the dashboard, metrics and health checks (default 127.0.0.1:8010).",
)  # fmt: skip
@log_options
@partial(traces_option, advanced=True)
@option(
    "--kad-protocol", envvar="P2PNET_KAD_PROTOCOL", show_envvar=True, metavar="ID", advanced=True,
    help="Protocol id of the DHT, the same on all nodes of a swarm. Default: /p2pnet/kad/1.0.0.",
)  # fmt: skip
@option("--faults", is_flag=True, hidden=True, help="Allow fault injection, for tests.")
@option(
    "--false-updates", type=click.Choice(["always", "with-standing"]), hidden=True,
    help="Return false updates in rounds, to show that they are caught.",
)  # fmt: skip
@option("--until-eof", is_flag=True, hidden=True, help="Stop when standard input ends.")
@option("--json", "as_json", is_flag=True, help="Print events as JSON.")
def join(
    community: Link | None,
    bootstrap: tuple[str, ...],
    listen: tuple[str, ...],
    data_dir: Path,
    memory: int | None,
    bandwidth_up: float | None,
    bandwidth_down: float | None,
    members: tuple[str, ...],
    credentials: tuple[Path, ...],
    no_lan: bool,
    no_port_mapping: bool,
    origins: tuple[str, ...],
    log_level: str | None,
    log_format: str | None,
    traces: str,
    kad_protocol: str | None,
    until_eof: bool,
    as_json: bool,
    **config_fields: Any,  # the options that are named after fields of `NodeConfig`
) -> None:
    """Add this machine to a community or swarm, until Ctrl-C.

    With a LINK, it works only for that community or swarm. Without it or bootstrap peers, it starts
    a private swarm, and prints its link. A later plain `p2pnet join` runs it as before.
    """
    context, awaits_link = click.get_current_context(), False
    if saved_flags.has_left(data_dir):
        from p2pnet.cli.node.membership import finish_leaving

        how_to_return = finish_leaving(data_dir.absolute())
        awaits_link = not chooses_community(context)
        if awaits_link and context.get_parameter_source("dashboard") != ParameterSource.COMMANDLINE:
            # Not a failure, which systemd and launchd would answer with endless restarts.
            print_result({"event": "left"}, as_json, how_to_return)
            return

    share_heap()  # before the first thread
    if not as_json and log_format != "json":
        context.with_resource(still_working.watching("starting the node"))
    with _gc_paused():
        import trio

        from p2pnet.cli.node.join_flags import JoinFlags, is_authority
        from p2pnet.cli.node.join_output import JoinOutput
        from p2pnet.cli.node.limits import limit_flags
        from p2pnet.cli.node.swarm_choice import SwarmKind, choose_swarm
        from p2pnet.dht.wire import KAD_PROTOCOL
        from p2pnet.net.interfaces import wildcard_addrs
        from p2pnet.node.node_config import NodeConfig
        from p2pnet.records.credentials import read_credential

    log_event = begin_log(log_level, log_format)
    if traces or any(name.startswith("OTEL_") for name in os.environ):
        from p2pnet.hops.otlp import begin_tracing

        begin_tracing(traces)
    disable_power_throttling()
    raise_open_files_limit()
    flags = JoinFlags(settings_of(context), last_run_of(context), bootstrap, community, data_dir)
    config = NodeConfig(
        data_dir,
        memory_bytes=memory,
        up_bytes_per_s=math.inf if bandwidth_up is None else bandwidth_up,
        down_bytes_per_s=math.inf if bandwidth_down is None else bandwidth_down,
        limit_flags=limit_flags(settings_of(context)),
        api_origins=origins,
        **config_fields,
    )
    if awaits_link:
        flags.await_link()
        config = replace(config, service="", public=False)
    _check(config)
    peers = flags.read_peers()
    if flags.link is not None:
        from p2pnet.cli.node.flag_checks import check_member

        check_member(config, flags.link)
        if flags.asks_for_public:
            logger.warning("--public has no effect: the charter decides who joins a community")
    authorities = tuple(filter(is_authority, members))
    config = replace(
        config,
        listen=listen or wildcard_addrs(),
        bootstrap=peers.addrs,
        bootstrap_sources=None if awaits_link else tuple(flags.durable_sources()),
        bootstrap_unread=bool(peers.remote),
        hivemind_swarms=peers.hivemind_swarms,
        community=flags.link,
        kad_protocol=kad_protocol or KAD_PROTOCOL,
        members=tuple(_member_list(path) for path in members if path not in authorities),
        authorities=authorities,
        credentials=tuple(map(read_credential, credentials)),
        tickets=lambda: _tickets(data_dir),
        # A neighbour that joined a member by discovery would be open to the community's strangers.
        lan=not (no_lan or awaits_link) and flags.link is None,
        maps_ports=not no_port_mapping,
        joins_lan=not flags.sources,
    )
    if flags.link is not None and flags.link.secret:
        from p2pnet.cli.node.invitation import accept_invitation

        if accept_invitation(data_dir, flags.link, may_be_running=not flags.needs_restart):
            text = "The running node now claims a seat of this invitation, and prints the outcome."
            print_result({"event": "seat", "state": "undecided", "text": text}, as_json, text)
            return
    if flags.link is not None and flags.changes_community:
        from p2pnet.cli.node.former_swarm import leave_former_swarm

        leave_former_swarm(config)
    try:
        kind = choose_swarm(config, flags) if flags.link is None else SwarmKind.PRIVATE
    except DataDirInUseError:
        if flags.swarm_link is None or flags.needs_restart:
            raise
        from p2pnet.cli.node.invitation import tell_running_node

        tell_running_node(data_dir, flags.swarm_link)
        row = {"event": "link", "link": flags.swarm_link.written()}
        print_result(row, as_json, "The running node now uses this link.")
        return
    flags.set_public(kind is SwarmKind.PUBLIC)
    flags.is_undecided = kind is SwarmKind.UNDECIDED
    config = replace(config, public=flags.is_public)
    new_output = partial(JoinOutput, flags=flags, as_json=as_json, log_event=log_event)
    try:
        trio.run(_run, config, flags, new_output, as_json, until_eof)
    except BaseExceptionGroup as group:
        logger.debug("the node stopped", exc_info=group)
        raise root_of(group) from None
    print_last('{"event": "left"}' if as_json else "Left.")


@contextmanager
def _gc_paused() -> Iterator[None]:
    """Pauses the cycle collector for imports, which create many objects and little garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _check(config: NodeConfig) -> None:
    """Rejects combinations of flags that would only fail later."""
    from p2pnet.cli.node.limits import check_limits

    check_limits(config)
    if config.announce or config.state_url or config.api_origins:
        from p2pnet.cli.node.flag_checks import check_combinations

        check_combinations(config)


def _tickets(data_dir: Path) -> tuple[bytes, ...]:
    if not (data_dir / "tickets").exists():  # most nodes have none, and do not load their code
        return ()
    from p2pnet.base.clock import wall_ms
    from p2pnet.client import tickets

    return tuple(tickets.kept(data_dir, wall_ms()))


async def _run(
    config: NodeConfig,
    flags: JoinFlags,
    new_output: Callable[[NodeConfig], JoinOutput],
    as_json: bool,
    until_eof: bool,
) -> None:
    """Runs the node until a signal, or the end of standard input, stops it."""
    import trio

    with _gc_paused():
        from p2pnet.cli.node.swarm_choice import enter_found_swarm, wait_for_public_swarm
        from p2pnet.node.pnode import run_node

        gc.freeze()  # full collections stop the node, and need not scan the modules

    stop, output = trio.Event(), new_output(config)  # of the current run
    ended = trio.Event()

    async def stop_at_signal() -> None:
        with trio.open_signal_receiver(*stop_signals()) as signals:
            async for number in signals:
                ended.set()
                output.live.end()
                stop_requested(stop, number, as_json)

    async def stop_at_eof() -> None:
        await wait_for_end_of_input()
        ended.set()
        stop.set()

    async def stop_for_public_swarm(found: trio.Event) -> None:
        if await wait_for_public_swarm(config, flags) and not stop.is_set():
            found.set()
            stop.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal)
        if until_eof:
            nursery.start_soon(stop_at_eof)
        while True:
            found = trio.Event()
            async with trio.open_nursery() as beside:
                if flags.is_undecided:
                    beside.start_soon(stop_for_public_swarm, found)
                with closing(output):
                    following = await run_node(config, output, stop)
                beside.cancel_scope.cancel()
            if ended.is_set() or not (following or found.is_set()):
                break
            if following is None:
                config = enter_found_swarm(config, flags)
            else:
                from p2pnet.cli.node.rejoin import prepare_restart

                config = prepare_restart(config, following, flags)
            stop, output = trio.Event(), new_output(config)
        nursery.cancel_scope.cancel()


def _member_list(path: str) -> Allowlist:
    from p2pnet.net.allowlist import Allowlist

    if not os.path.exists(path):
        raise UsageError(
            f"--members: {path[:200]!r} is neither a file nor an authority's key from `p2pnet "
            "trust keygen`"
        )
    return Allowlist(Path(path))
