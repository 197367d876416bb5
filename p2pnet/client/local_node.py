"""Gives a client the control socket of a node: the local one, or a temporary one.

With `--bootstrap`, the client starts a node in its own process. That node does not listen, hosts
nothing and is not a member, but the client uses it like any other.
"""

from __future__ import annotations

import logging
import os
import random
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pnet.base.datadir import DataDir
from p2pnet.base.waits import waiting
from p2pnet.bootstrap.link import Link, SwarmLink
from p2pnet.bootstrap.sources import BOOTSTRAP_LOOKUP, HivemindSource, read_all
from p2pnet.errors import LocalError, RemoteError, UnreachableError, UsageError, root_of

logger = logging.getLogger(__name__)

START_TIMEOUT_S = 20.0
JOIN_THREAD_S = 10.0


@contextmanager
def control_socket(
    data_dir: Path, bootstrap: tuple[str, ...], kad_protocol: str | None = None
) -> Iterator[Path]:
    """Yields the control socket of a node that stays up while the block runs.

    Raises:
        UsageError: no node runs in `data_dir`, or the bootstrap list is empty.
        UnreachableError: no member is reached through `bootstrap`; the message has the cause.
    """
    if not bootstrap:
        yield DataDir(data_dir).socket()
        return
    peers = read_all(bootstrap)
    addrs, link = peers.addrs, peers.link()
    if peers.hivemind_swarms:
        addrs += _introduced(peers.hivemind_swarms, kad_protocol, alone=not addrs)
    if not addrs:
        problem = f" ({peers.problems[0]})" if peers.problems else ""
        raise UsageError(f"there is no usable bootstrap peer in {', '.join(bootstrap)}{problem}")
    for problem in peers.problems:
        logger.warning("%s", problem)
    for flag in peers.flags:
        if flag != "--kad-protocol" or not kad_protocol:
            logger.warning("%s has no effect inside of --bootstrap", flag)
    with (
        tempfile.TemporaryDirectory(prefix="p2pnet-client-") as directory,
        _temporary_node(Path(directory), addrs, link or peers.swarm_link(), kad_protocol) as socket,
    ):
        yield socket


def _introduced(
    hivemind_swarms: tuple[HivemindSource, ...], kad_protocol: str | None, *, alone: bool
) -> tuple[str, ...]:
    """Returns the addresses of p2pnet nodes that announce themselves in hivemind swarms.

    Each swarm is asked only once, so that the client starts or fails quickly. `alone` means that
    there are no other bootstrap peers.
    """
    import trio

    from p2pnet.dht.wire import KAD_PROTOCOL

    addrs: list[str] = []
    failed: list[RemoteError] = []
    rng = random.Random(os.urandom(32))
    for source in hivemind_swarms:
        try:
            with waiting("the hivemind swarm"):
                found = trio.run(BOOTSTRAP_LOOKUP.load(), source, kad_protocol or KAD_PROTOCOL, rng)
        except RemoteError as error:
            failed.append(error)
        else:
            addrs += [addr for one in found for addr in one.addrs]
    if failed and alone and not addrs:
        raise failed[0]
    for problem in failed:
        logger.warning("%s", problem)
    return tuple(addrs)


@contextmanager
def _temporary_node(
    data_dir: Path, addrs: tuple[str, ...], link: Link | SwarmLink | None, kad_protocol: str | None
) -> Iterator[Path]:
    import trio

    from p2pnet.dht.wire import KAD_PROTOCOL
    from p2pnet.node.node_config import NodeConfig, NodeInfo, NodeListener
    from p2pnet.node.pnode import run_node
    from p2pnet.node.private_swarm import write_key

    if isinstance(link, SwarmLink):
        write_key(data_dir, link.key())
    started: Future[NodeInfo] = Future()
    token: Future[trio.lowlevel.TrioToken] = Future()
    stop = trio.Event()

    class Ready(NodeListener):
        def ready(self, info: NodeInfo) -> None:
            started.set_result(info)

    async def main() -> None:
        token.set_result(trio.lowlevel.current_trio_token())
        config = NodeConfig(
            data_dir=data_dir,
            listen=(),
            bootstrap=addrs,
            kad_protocol=kad_protocol or KAD_PROTOCOL,
            community=link if isinstance(link, Link) else None,
            public=link is None,
        )
        await run_node(config, Ready(), stop)

    def run() -> None:
        try:
            trio.run(main)
        except BaseException as error:
            if not started.done():
                started.set_exception(root_of(error))

    thread = threading.Thread(target=run, name="p2pnet-client", daemon=True)
    thread.start()
    try:
        with waiting("a temporary node to join the swarm"):
            wait([started], START_TIMEOUT_S)
        error = started.exception() if started.done() else f"not ready in {START_TIMEOUT_S:g} s"
        if isinstance(error, UsageError | UnreachableError):
            raise error  # it says what is wrong with the link or the addresses
        if error is not None:
            raise LocalError(f"the client could not start: {error}")
        yield started.result().socket
    finally:
        if token.done() and thread.is_alive():
            with suppress(trio.RunFinishedError):
                trio.from_thread.run_sync(stop.set, trio_token=token.result())
            thread.join(JOIN_THREAD_S)
