"""`p2pnet gateway`: connects a running node to other systems, such as hivemind."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pnet.base import source_code
from p2pnet.cli.options import CommandGroup, FiniteFloat, data_dir_option, json_option, option
from p2pnet.cli.output import print_result
from p2pnet.cli.terminal import print_last, stop_event
from p2pnet.platforms.terminal import command_line

if TYPE_CHECKING:
    import asyncio

    from p2pnet.hivemind.gateway_process import GatewayInfo

# hivemind's names, without the 8-bit types that need an extra package.
COMPRESSION_NAMES = ("NONE", "FLOAT16", "MEANSTD_16BIT", "QUANTILE_8BIT", "UNIFORM_8BIT")


@click.group(cls=CommandGroup, example="gateway hivemind --network digits")
def gateway() -> None:
    """Connect the local node to another system, such as hivemind."""


@gateway.command(example="gateway hivemind --network digits")
@option(
    "--initial-peers", multiple=True, metavar="MULTIADDR",
    help="A peer of the hivemind swarm to join; repeatable. Default: start a new swarm.",
)  # fmt: skip
@option(
    "--network", "networks", multiple=True, metavar="NAME",
    help="A network to offer, by name or id; repeatable. '*' offers all, up to 256 with 10,000 "
    "VNodes. Default: all in a public swarm, and none in a private one.",
)  # fmt: skip
@option(
    "--listen", default="/ip4/0.0.0.0/tcp/0", show_default=True, metavar="MULTIADDR",
    help="Address for hivemind's peers; port 0 picks a free one, which is kept over restarts.",
)  # fmt: skip
@option(
    "--announce", multiple=True, metavar="MULTIADDR",
    help="Public address, if different from --listen; repeatable.",
)  # fmt: skip
@option("--nat", is_flag=True, help="Let hivemind probe for NAT, map ports and use relays.")
@option(
    "--compression", type=click.Choice(COMPRESSION_NAMES, case_sensitive=False), default="NONE",
    show_default=True, help="Lossy tensor compression requested from clients, for slow links.",
)  # fmt: skip
@option(
    "--name", default="main", show_default=True,  # bootstrap.introduction.MAIN
    help="Name of this p2pnet swarm, for machines that join through the hivemind swarm.",
)  # fmt: skip
@data_dir_option
@json_option
@click.option("--patience", type=FiniteFloat(0.1), default=60.0, hidden=True, metavar="S")
@click.option("--until-eof", is_flag=True, hidden=True, help="Stop when standard input ends.")
def hivemind(
    initial_peers: tuple[str, ...],
    networks: tuple[str, ...],
    listen: str,
    announce: tuple[str, ...],
    nat: bool,
    compression: str,
    name: str,
    data_dir: Path,
    as_json: bool,
    patience: float,
    until_eof: bool,
) -> None:
    """Serve networks as hivemind experts, and let networks call hivemind experts.

    Anybody who reaches it gets what an offered network's access lists give to `anyone`: by default
    its outputs, and in a private swarm also those of single layers, which reveal the weights.

    Runs next to the node of --data-dir until Ctrl-C; each node can have one gateway. Exits with 1
    if there is no node, it already has a gateway, a port is in use, or the node has been down for a
    minute.

    JSON: {"gateway": "hivemind", "addrs", "peer_id", "node"} when it is ready, and {"event":
    "left"} at the end.
    """
    from p2pnet.bootstrap.sources import check_installed

    check_installed()
    import asyncio

    import uvloop

    from p2pnet.hivemind.gateway_process import GatewayOptions, run_gateway
    from p2pnet.hivemind.swarm.daemon_shell import DaemonSettings

    source_code.pin()
    swarm = DaemonSettings(data_dir, (listen,), announce, initial_peers, nat)
    options = GatewayOptions(swarm, networks, compression.upper(), name, patience)

    def ready(info: GatewayInfo) -> None:
        row = {"gateway": "hivemind", "addrs": list(info.addrs), "peer_id": info.peer_id}
        print_result(row | {"node": info.node}, as_json, _introduction(info, name, networks))

    async def main() -> None:
        stop = stop_event(as_json)
        if until_eof:
            loop = asyncio.get_running_loop()
            reader = threading.Thread(target=_wait_for_eof, args=(loop, stop), daemon=True)
            reader.start()
        await run_gateway(options, ready, stop)

    uvloop.run(main())
    print_last('{"event": "left"}' if as_json else "Left.")


def _introduction(info: GatewayInfo, name: str, networks: Sequence[str]) -> Iterator[str]:
    from p2pnet.bootstrap.introduction import MAIN

    yield f"The gateway of PNode {info.node} is peer {info.peer_id} of a hivemind swarm."
    yield "hivemind programs reach it, and join the swarm, with any of these initial_peers:"
    yield from (f"    {addr}" for addr in info.addrs)
    if info.addrs and not info.is_private:
        named = "" if name == MAIN else f"#{name}"
        yield "Other machines join this p2pnet swarm through the gateway with:"
        source = command_line(f"hivemind:{info.addrs[-1]}{named}")
        yield f"    p2pnet join --bootstrap {source}"
    if info.is_private and not networks:
        yield "This swarm is private, so it offers only the networks that you name with --network."
    else:
        yield "It offers networks as experts to anybody who reaches it."
    yield "Ctrl-C stops it."


def _wait_for_eof(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    while os.read(0, 1024):
        pass
    try:
        loop.call_soon_threadsafe(stop.set)
    except RuntimeError:  # the loop is already closed
        logging.getLogger(__name__).debug("standard input ended after the gateway")
