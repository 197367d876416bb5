"""Supervises the gateway's tasks: restarts them, monitors the node, and bounds the shutdown time.

Does not import hivemind.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pnet.base.backoff import Backoff
from p2pnet.client.session import Session
from p2pnet.errors import LocalError, P2PNetError, UsageError, root_of
from p2pnet.v1 import control_pb2

if TYPE_CHECKING:
    from p2pnet.hivemind.swarm.daemon_shell import Daemon

logger = logging.getLogger(__name__)

SUPERVISE_EVERY_S = 2.0
NODE_INFO_S = 5.0


class NodeMonitor:
    """Health checks of the local node."""

    def __init__(self, session: Session, data_dir: Path, patience_s: float) -> None:
        self.peer_id = ""
        self._session = session
        self._data_dir = data_dir
        self._patience_s = patience_s
        self._up = asyncio.Event()

    async def check(self) -> None:
        """Pings the node once. Raises UsageError if it does not answer."""
        try:
            reply = await self._session.ask_node(control_pb2.InfoRequest(), timeout_s=NODE_INFO_S)
        except P2PNetError as error:
            self._up.clear()
            raise UsageError(f"the node in {self._data_dir} does not answer: {error}") from None
        self.peer_id = reply.peer_id
        self._up.set()

    async def watch(self) -> None:
        """Pings the node until cancelled. Raises LocalError if it stays down too long."""
        seen_at = asyncio.get_running_loop().time()
        warned = False
        while True:
            try:
                await self.check()
            except UsageError:
                gone_s = asyncio.get_running_loop().time() - seen_at
                if gone_s >= self._patience_s:
                    raise LocalError(
                        f"the node in {self._data_dir} has been gone for {gone_s:.0f} s, so the "
                        "gateway stops: start the node with `p2pnet join`, then the gateway"
                    ) from None
                if not warned:
                    warned = True
                    logger.warning(
                        "the node in %s does not answer; waiting for up to %g s",
                        self._data_dir,
                        self._patience_s,
                    )
            else:
                seen_at = asyncio.get_running_loop().time()
                if warned:
                    warned = False
                    logger.warning("the node in %s is back", self._data_dir)
            await asyncio.sleep(SUPERVISE_EVERY_S)

    async def there(self) -> None:
        """Waits until the node answers."""
        await self._up.wait()


async def supervise(
    name: str, begin: Callable[[], Coroutine[Any, Any, None]], node: NodeMonitor, swarm: Daemon
) -> None:
    """Runs a task and restarts it with backoff, waiting while the node or the swarm is down."""
    backoff = Backoff(rng=random.Random(os.urandom(8)))
    while True:
        await node.there()
        await swarm.up()
        began = asyncio.get_running_loop().time()
        try:
            return await begin()
        except Exception as error:
            problem = root_of(error)
            task = asyncio.current_task()
            if task is not None and task.cancelling():  # it failed while shutting down
                logger.warning("%s failed during shutdown: %s", name, _describe(problem))
                raise asyncio.CancelledError from None
        wait_s = backoff.failed(asyncio.get_running_loop().time() - began)
        try:
            await node.check()
        except UsageError:
            continue
        if swarm.is_up:
            logger.warning(
                "%s failed: %s; retrying in %.0f s", name, _describe(problem), wait_s,
                exc_info=problem if logger.isEnabledFor(logging.DEBUG) else None,
            )  # fmt: skip
            await asyncio.sleep(wait_s)


def _describe(error: BaseException) -> str:
    if isinstance(error, P2PNetError):
        return str(error)
    return f"internal error ({type(error).__name__}: {error})"


# Shutdown

CLOSE_S = 10.0  # a commit takes a second or two; service managers wait for about a minute
UNWIND_S = 2.0


async def close_all(closings: Iterable[tuple[str, Awaitable[None]]]) -> None:
    """Waits for the networks' final commits, and warns about each one that fails.

    Args:
        closings: pairs of a network's name and the awaitable that closes it.
    """
    tasks = {asyncio.ensure_future(closing): name for name, closing in closings}
    if not tasks:
        return
    _, late = await asyncio.wait(tasks, timeout=CLOSE_S)
    for task, name in tasks.items():
        if task in late:
            logger.warning(
                "network %s: its hosts have not answered for %g s, so training since its last "
                "commit is not committed",
                name,
                CLOSE_S,
            )
        elif not task.cancelled() and (error := task.exception()) is not None:
            logger.warning("network %s was not closed cleanly: %s", name, error)
    for task in late:
        task.cancel()
    if late:  # wait only briefly, since a task may ignore its cancellation
        await asyncio.wait(late, timeout=UNWIND_S)
