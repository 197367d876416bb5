"""Stores hosts' reputations, so that a restarted orchestrator need not verify all again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import public_key_of
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, MalformedError, reraised
from p2pnet.v1 import stored_pb2
from p2pnet.verification.reputation import CONTRADICTED_KEPT, HOSTS_MAX, Reputation

logger = logging.getLogger(__name__)

SAVE_EVERY_S = 30.0
_FORMAT = MessageFormat(stored_pb2.StoredReputations, b"seen", version=1, bytes_max=8 << 20)


class SavedFile:
    """A file that is rewritten when its content has changed. A failure is only logged.

    Args:
        loss: what a failure means, for the warning.
    """

    def __init__(self, path: Path | None, content: Callable[[], bytes], loss: str) -> None:
        self.written = b""
        self._path, self._content, self._loss = path, content, loss
        self._lock = asyncio.Lock()

    async def save(self) -> None:
        # A cancelled caller must not release the lock while a thread is still writing.
        await asyncio.shield(asyncio.ensure_future(self._save()))

    async def _save(self) -> None:
        async with self._lock:
            if self._path is not None and (data := self._content()) != self.written:
                try:
                    await asyncio.to_thread(write_whole, self._path, data)
                    self.written = data
                except LocalError as error:
                    logger.warning("%s: %s", self._loss, error)


class PersistentReputation(Reputation):
    """A `Reputation` backed by a file. Runs on the gRPC thread.

    Losing it only costs some extra verification, so a damaged file or full disk is just a warning.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        loss = "after a restart, all hosts will be verified as if new"
        self._file = SavedFile(path, self._sealed, loss)
        try:
            if (kept := _FORMAT.read(path)) is not None:
                self._load(kept)
                self._file.written = _FORMAT.seal(kept)
        except LocalError as error:
            logger.warning("ignoring %s, so all hosts are verified as if new: %s", path, error)

    async def run(self) -> None:
        """Saves changes periodically, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_EVERY_S)
            await self.save()

    async def save(self) -> None:
        await self._file.save()

    def _sealed(self) -> bytes:
        """Encodes the file. Faulty hosts come last, so that truncation keeps them."""
        hosts = dict.fromkeys((*self._contradicted, *self._valid, *self._faulty))
        kept = stored_pb2.StoredReputations(
            hosts=(
                stored_pb2.StoredReputation(
                    peer_id=host,
                    valid=self._valid.get(host, 0),
                    is_faulty=host in self._faulty,
                    contradicted=self._contradicted.get(host, ())[:CONTRADICTED_KEPT],
                )
                for host in hosts
            )
        )
        return _FORMAT.seal(kept)

    def _load(self, kept: stored_pb2.StoredReputations) -> None:
        hosts = kept.hosts[-HOSTS_MAX:]
        with reraised(MalformedError, as_=LocalError):
            for host in hosts:
                public_key_of(host.peer_id)
        for host in hosts:
            if host.valid:
                self._valid[host.peer_id] = host.valid
            if host.is_faulty:
                self._faulty[host.peer_id] = None
            if host.contradicted:
                self._contradicted[host.peer_id] = tuple(host.contradicted)
