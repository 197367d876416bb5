"""Detects that p2pnet was updated under a running node, and counts internal errors for `doctor`.

The node keeps running the code that it started with (`p2pnet.base.source_code`). Libraries cannot
be pinned like that: if one fails to import, the node stops hosting until it is restarted.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable

from p2pnet.base import source_code
from p2pnet.base.driver import TaskSet
from p2pnet.errors import P2PNetError

logger = logging.getLogger(__name__)

HEALTH_EVERY_S, HEALTH_EVERY_S_MAX = 10.0, 60.0  # at first, and after some minutes
ERROR_CHARS_MAX = 300


class Health:
    """Tracks whether this node's program works. Runs on the gRPC thread.

    Args:
        broken: called with `needs_restart` whenever an import fails.

    Attributes:
        build: the digest of the running code; "" before `pin_source`.
        errors, last_error: the number of unexpected exceptions since the start, and the latest.
        needs_restart: why the node can no longer host, or "".
    """

    def __init__(self, broken: Callable[[str], None]) -> None:
        self.build = ""
        self.errors, self.last_error, self.needs_restart = 0, "", ""
        self._broken = broken
        self._stamp: object = None
        self._handler: logging.Handler | None = None
        self._tasks = TaskSet("watching for updates")

    def pin_source(self) -> None:
        """Reads all source files, before `start`. A virus scanner can make that slow."""
        self._stamp = source_code.installed_stamp()
        self.build = source_code.pin()

    async def start(self) -> None:
        """Starts watching for errors and updates."""
        loop = asyncio.get_running_loop()
        self._handler = _Tracebacks(lambda error: loop.call_soon_threadsafe(self._failed, error))
        logging.getLogger().addHandler(self._handler)
        self._tasks.spawn(self._watch(self._stamp))

    async def close(self) -> None:
        """Stops watching."""
        if self._handler is not None:
            logging.getLogger().removeHandler(self._handler)
        await self._tasks.close()

    async def _watch(self, stamp: object) -> None:
        for checks in itertools.count():
            await asyncio.sleep(min(HEALTH_EVERY_S * (1 + checks // 6), HEALTH_EVERY_S_MAX))
            before, stamp = stamp, await asyncio.to_thread(source_code.installed_stamp)
            if stamp == before:
                continue
            if await asyncio.to_thread(source_code.installed_build) != self.build:
                logger.warning(
                    "p2pnet was updated; this node keeps running the earlier version until you "
                    "restart it (`p2pnet leave`, then `p2pnet join`)"
                )
                return

    def _failed(self, error: BaseException) -> None:
        self.errors += 1
        self.last_error = " ".join(f"{type(error).__name__}: {error}".split())[:ERROR_CHARS_MAX]
        if isinstance(error, ImportError):
            self.needs_restart = self.needs_restart or (
                f"a library fails to load, as after an upgrade, so it needs a restart "
                f"({self.last_error})"
            )
            self._broken(self.needs_restart)


class _Tracebacks(logging.Handler):
    """Reports unexpected exceptions, which all components log with a traceback."""

    def __init__(self, failed: Callable[[BaseException], object]) -> None:
        super().__init__(logging.ERROR)
        self._failed = failed

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not isinstance(error, P2PNetError):
            self._failed(error)
