"""The gateway process, which connects the local node to a hivemind swarm.

Its tasks (see `_parts`) run concurrently, and one that fails is restarted with backoff.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from p2pnet.api.async_client import AsyncClient
from p2pnet.base.datadir import DataDir
from p2pnet.base.keys import KeyPair
from p2pnet.client.session import Session
from p2pnet.errors import UsageError, root_of
from p2pnet.hivemind.experts.incoming_calls import COMPRESSIONS
from p2pnet.hivemind.experts.offering_shell import Offering
from p2pnet.hivemind.experts.outbound_shell import run_outbound
from p2pnet.hivemind.experts.server_shell import ConnectionHandler
from p2pnet.hivemind.supervision import NodeMonitor, supervise
from p2pnet.hivemind.swarm.daemon_shell import Daemon, DaemonSettings
from p2pnet.hivemind.swarm.introduction_shell import run_introducing
from p2pnet.hivemind.swarm.p2pd_shell import redirect_logs

logger = logging.getLogger(__name__)

GOODBYE_S = 3.0  # time for the tasks to shut down gracefully


@dataclass(frozen=True, slots=True)
class GatewayOptions:
    """The options of `p2pnet gateway hivemind`.

    Args:
        swarm: which hivemind swarm to join, and how; its `data_dir` is the node's.
        networks: those to offer; see `NetworkFinder`.
        compression: the tensor compression that hivemind's clients are asked to use.
        name: the name of this p2pnet swarm in the hivemind swarm.
        patience_s: the gateway ends when its node has been gone for this long.
    """

    swarm: DaemonSettings
    networks: tuple[str, ...]
    compression: str
    name: str
    patience_s: float


@dataclass(frozen=True, slots=True)
class GatewayInfo:
    """A running gateway. `node` is the peer id of its node, and `is_private` is of that swarm."""

    addrs: tuple[str, ...]
    peer_id: str
    node: str
    is_private: bool


class _GatewayClient(AsyncClient):
    """Acts for callers whom it does not know, so it never shows the key that owns networks."""

    def _keys(self) -> list[KeyPair]:
        return [key for key in super()._keys() if key.peer_id != self.owner().peer_id]


async def run_gateway(
    options: GatewayOptions, on_ready: Callable[[GatewayInfo], None], stop: asyncio.Event
) -> None:
    """Runs a gateway until `stop`.

    Args:
        on_ready: called once, when the gateway has joined the hivemind swarm.

    Raises:
        UsageError: no node runs in the data dir, or an option is invalid.
        ResourceError: a gateway already runs there, or a port is taken.
        LocalError: the node is gone.
    """
    redirect_logs(asyncio.get_running_loop())
    data_dir = options.swarm.data_dir
    try:
        DataDir(data_dir).socket()
    except UsageError:
        raise UsageError(
            f"no node is running in {data_dir}: start one with `p2pnet join`, or choose another "
            "with --data-dir"
        ) from None
    try:
        async with _GatewayClient(data_dir=data_dir) as client:
            node = NodeMonitor(client.session, data_dir, options.patience_s)
            await node.check()
            is_private = (await client.session.policy()).is_private
            handler = ConnectionHandler(COMPRESSIONS[options.compression])
            async with Daemon(options.swarm, handler) as daemon, asyncio.TaskGroup() as group:
                monitors = [group.create_task(daemon.run()), group.create_task(node.watch())]
                parts = [group.create_task(_report_ready(node, daemon, is_private, on_ready))]
                for name, begin in _parts(options, client.session, daemon, handler):
                    parts.append(group.create_task(supervise(name, begin, node, daemon)))
                await stop.wait()
                for task in parts:
                    task.cancel()
                await asyncio.wait(parts, timeout=GOODBYE_S)
                for task in monitors:  # last, since the other tasks commit through the node
                    task.cancel()
    except BaseExceptionGroup as group:
        logger.debug("the gateway stopped", exc_info=group)
        raise root_of(group) from None


def _parts(
    options: GatewayOptions, session: Session, daemon: Daemon, handler: ConnectionHandler
) -> list[tuple[str, Callable[[], Coroutine[Any, Any, None]]]]:
    """The gateway's tasks, each with its name for log messages."""
    return [
        ("offering networks", lambda: Offering(session, daemon, options.networks, handler).run()),
        ("calling experts", lambda: run_outbound(session, daemon)),
        ("announcing the node", lambda: run_introducing(session, daemon, options.name)),
    ]


async def _report_ready(
    node: NodeMonitor, daemon: Daemon, is_private: bool, on_ready: Callable[[GatewayInfo], None]
) -> None:
    await daemon.up()
    on_ready(GatewayInfo(daemon.addrs, daemon.peer_id, node.peer_id, is_private))
