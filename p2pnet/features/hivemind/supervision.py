"""Supervises the gateway's parts: restarts them, watches the node, and bounds the shutdown.

Does not import hivemind.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, Protocol

from p2pnet.base.backoff import Backoff
from p2pnet.client.session import Session
from p2pnet.errors import LocalError, P2PNetError, UsageError, root_of
from p2pnet.v1 import control_pb2

logger = logging.getLogger(__name__)

LOOK_S = 2.0
ANSWER_S = 5.0


class Reachable(Protocol):
    """The part of `Daemon` that is used here."""

    @property
    def is_up(self) -> bool:
        """Whether the swarm can be reached."""

    async def up(self) -> None:
        """Waits until it can be reached."""


class Node:
    """Watches whether the node of the data dir answers."""

    def __init__(self, session: Session, data_dir: Path, patience_s: float) -> None:
        self.peer_id = ""
        self._session = session
        self._data_dir = data_dir
        self._patience_s = patience_s
        self._there = asyncio.Event()

    async def check(self) -> None:
        """Asks the node once; raises UsageError if it does not answer."""
        try:
            reply = await self._session.ask_node(control_pb2.InfoRequest(), timeout_s=ANSWER_S)
        except P2PNetError as error:
            self._there.clear()
            raise UsageError(f"the node in {self._data_dir} does not answer: {error}") from None
        self.peer_id = reply.peer_id
        self._there.set()

    async def watch(self) -> None:
        """Asks the node until cancelled; raises LocalError when it has been gone too long."""
        seen_at = asyncio.get_running_loop().time()
        said = False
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
                if not said:
                    said = True
                    logger.warning(
                        "the node in %s does not answer; waiting for up to %g s",
                        self._data_dir,
                        self._patience_s,
                    )
            else:
                seen_at = asyncio.get_running_loop().time()
                if said:
                    said = False
                    logger.warning("the node in %s is back", self._data_dir)
            await asyncio.sleep(LOOK_S)

    async def there(self) -> None:
        """Waits until the node answers."""
        await self._there.wait()


async def keep(
    name: str, begin: Callable[[], Coroutine[Any, Any, None]], node: Node, swarm: Reachable
) -> None:
    """Runs a part and restarts it with backoff; waits while node or swarm are down."""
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
                logger.warning("%s failed during shutdown: %s", name, _in_words(problem))
                raise asyncio.CancelledError from None
        wait_s = backoff.failed(asyncio.get_running_loop().time() - began)
        try:
            await node.check()
        except UsageError:
            continue
        if swarm.is_up:
            logger.warning(
                "%s failed: %s; retrying in %.0f s", name, _in_words(problem), wait_s,
                exc_info=problem if logger.isEnabledFor(logging.DEBUG) else None,
            )  # fmt: skip
            await asyncio.sleep(wait_s)


def _in_words(error: BaseException) -> str:
    if isinstance(error, P2PNetError):
        return str(error)
    return f"internal error ({type(error).__name__}: {error})"


# Shutdown

CLOSE_S = 10.0  # a commit takes a second or two; service managers wait for about a minute
CANCEL_S = 2.0


async def close_all(closings: Iterable[tuple[str, Awaitable[None]]]) -> None:
    """Waits until training is committed; warns about each network for which that fails.

    Args:
        closings: pairs of a network's name and its closing.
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
    await give_up(late)


async def give_up(tasks: Iterable[asyncio.Future[None]]) -> None:
    """Cancels tasks, and waits only briefly for those that do not react."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_S)
