"""Logs in a shared directory or an object store, for networks whose manifest names one."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from p2pnet.base.datadir import create_whole
from p2pnet.errors import LocalError, ResourceError, UnreachableError
from p2pnet.log.entries import SLOT_MAX, STORED_BYTES_MAX, name_of, open_stored, parse_entry
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.log.restrictions import check_new_entry
from p2pnet.net.object_store import open_bucket, path_of
from p2pnet.platforms.files import sync_folder
from p2pnet.records.manifest import check_network_id, is_network_id
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)

_AT_ONCE = 32


def open_store(state_url: str) -> StoredLogs:
    """Opens the logs under a state URL; raises UsageError if this node cannot use it."""
    is_bucket = state_url.startswith("s3://")
    return StoredLogs(open_bucket(state_url) if is_bucket else Folder(path_of(state_url)))


class LogInStore(Log):
    """A log in a store. Every stored entry is decided, though some may be void."""

    def __init__(self, store: StoredLogs, network_id: str) -> None:
        super().__init__(network_id)
        self._store = store

    async def append(self, history: History, entry: common_pb2.Signed) -> common_pb2.Signed:
        slot = int(check_new_entry(entry, history).slot)
        try:
            decided = await asyncio.to_thread(self._store.append, entry, slot)
        except LocalError as error:  # the store does not answer, or the slot's entry is damaged
            raise UnreachableError(str(error)) from error
        first = parse_entry(history.entries[0]) if history.entries else None
        if parse_entry(decided).HasField("checkpoint") and first and first.slot > 1:
            # Two checkpoints are retained, so that a slow reader does not run into a gap.
            try:
                await asyncio.to_thread(self._store.forget, history.network_id, first.slot)
            except LocalError as error:
                logger.warning("cannot delete compacted log entries: %s", error)
        return decided

    async def _sync(self, *, at_least: int = 0) -> None:
        known = self._known
        try:
            entries = await asyncio.to_thread(self._store.read, known.network_id, known.next_slot)
        except LocalError as error:
            raise UnreachableError(str(error)) from error
        for first in range(0, len(entries), _AT_ONCE):
            known.extend(entries[first : first + _AT_ONCE])
            await asyncio.sleep(0)  # each entry takes a signature check, so let other tasks run

    async def close(self) -> None:
        """Does nothing: a log in a store has no background tasks."""


# Entry n is `log/<network id>/<n as 8 digits>.entry`, a serialized Signed. It is created only if it
# does not exist, which acts as a compare-and-set. Methods block: call them in a worker thread.

STORE_TRIES = 3
_READ_AT_ONCE = 8
_NAME = re.compile(r"(\d{8})\.entry")


class Backend(Protocol):
    """A key-value backend for logs: a `Folder` or a `Bucket`. Methods raise ResourceError."""

    url: str  # for messages

    def create(self, key: str, data: bytes) -> bool:
        """Durably creates an object; returns False if it already exists."""

    def get(self, key: str, size_bytes_max: int) -> bytes | None:
        """The object's content, or None."""

    def size(self, key: str) -> int | None:
        """The object's size in bytes, or None."""

    def delete(self, key: str) -> None:
        """Deletes the object if it exists."""

    def folders(self, prefix: str) -> list[str]:
        """The names of the folders directly under a prefix, sorted."""

    def list(self, prefix: str, after: str = "") -> list[str]:
        """The keys under a prefix, optionally only those after `after`, sorted."""


class StoredLogs:
    """The logs of any number of networks in one backend."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def append(self, signed: common_pb2.Signed, slot: int) -> common_pb2.Signed:
        """Writes an entry to its slot; returns the slot's entry, which may be another writer's.

        `History` decides whether it is valid.

        Raises:
            MalformedError: not an entry.
            LocalError: the previous slot is empty, or the winner's entry is damaged.
            ResourceError: the backend failed. The entry may have been written anyway.
        """
        entry = parse_entry(signed)
        if entry.slot != slot or slot > SLOT_MAX:
            raise LocalError(f"a log entry for slot {entry.slot} was to be put into slot {slot}")
        where = f"{self._backend.url}/log/{entry.network_id}"
        key, before = (_key(entry.network_id, number) for number in (slot, slot - 1))
        if slot > 1 and self._backend.size(before) is None:
            raise LocalError(
                f"cannot write slot {slot} of the log in {where}: the one before is empty"
            )
        for _ in range(STORE_TRIES):
            if self._backend.create(key, signed.SerializeToString(deterministic=True)):
                if slot > 1 and self._backend.size(before) is None:
                    self._backend.delete(key)  # the slot was just compacted away
                    raise LocalError(f"slot {slot} of the log in {where} was compacted")
                return signed
            data = self._backend.get(key, STORED_BYTES_MAX)
            if data is not None:  # may be ours, if a reply was lost and the request retried
                return open_stored(data, entry.network_id, slot, f"{self._backend.url}/{key}")
            # Two concurrent writers may both get a conflict before any object exists.
        raise ResourceError(f"the store neither created nor found {self._backend.url}/{key}")

    def networks(self) -> list[str]:
        """The ids of the networks that have a log here, sorted; raises ResourceError."""
        return [name for name in self._backend.folders("log") if is_network_id(name)]

    def read(self, network_id: str, from_slot: int = 1) -> list[common_pb2.Signed]:
        """The entries from a slot on, in order; empty if there are none.

        Raises:
            MalformedError: not a network id.
            LocalError: names an entry that is missing or damaged.
            ResourceError: the backend cannot be read.
        """
        check_network_id(network_id)
        slots = self._slots(network_id, _key(network_id, from_slot - 1) if from_slot > 1 else "")

        def load(slot: int) -> common_pb2.Signed:
            key = _key(network_id, slot)
            where = f"{self._backend.url}/{key}"
            data = self._backend.get(key, STORED_BYTES_MAX)
            if data is None:
                raise LocalError(f"the log is damaged: {where} is missing")
            return open_stored(data, network_id, slot, where)

        with ThreadPoolExecutor(_READ_AT_ONCE) as pool:
            entries = list(pool.map(load, _contiguous_tail(slots)))
        first = parse_entry(entries[0]) if entries else None
        if first and first.slot > max(1, from_slot) and not first.HasField("checkpoint"):
            where = f"{self._backend.url}/{_key(network_id, first.slot - 1)}"
            raise LocalError(f"the log is damaged: {where} is missing")
        return entries

    def forget(self, network_id: str, before_slot: int) -> None:
        """Deletes a log's entries before a slot, oldest first; raises ResourceError."""
        for slot in self._slots(network_id):
            if slot < before_slot:
                self._backend.delete(_key(network_id, slot))

    def _slots(self, network_id: str, after: str = "") -> list[int]:
        names = (key.rpartition("/")[2] for key in self._backend.list(f"log/{network_id}", after))
        return sorted(int(match[1]) for name in names if (match := _NAME.fullmatch(name)))


def _key(network_id: str, slot: int) -> str:
    return f"log/{network_id}/{name_of(slot)}"


def _contiguous_tail(slots: Sequence[int]) -> Sequence[int]:
    """The final gap-free run of sorted slots; earlier ones are being deleted by compaction."""
    first = len(slots)
    while first and slots[first - 1] == slots[-1] - (len(slots) - first):
        first -= 1
    return slots[first:]


class Folder:
    """A directory as a `Backend`, created if missing.

    Works on any file system with hard links, including shared ones.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.url = str(root)

    def create(self, key: str, data: bytes) -> bool:
        """Creates a file and syncs it to disk; returns False if it already exists."""
        path = self._root / key
        with self._translating_errors("write", key):
            if not path.parent.is_dir():
                path.parent.mkdir(parents=True, exist_ok=True)
                sync_folder(path.parent.parent)
            return create_whole(path, data, 0o644)  # not secret, and other users' nodes read it

    def get(self, key: str, size_bytes_max: int) -> bytes | None:
        """Reads at most one byte more than the limit; None if the file does not exist."""
        errors = self._translating_errors("read", key)
        with errors, suppress(FileNotFoundError), (self._root / key).open("rb") as file:
            return file.read(size_bytes_max + 1)
        return None

    def size(self, key: str) -> int | None:
        """The file's size in bytes, or None."""
        with self._translating_errors("read", key), suppress(FileNotFoundError):
            return (self._root / key).stat().st_size
        return None

    def delete(self, key: str) -> None:
        """Deletes the file if it exists."""
        with self._translating_errors("write", key):
            (self._root / key).unlink(missing_ok=True)

    def folders(self, prefix: str) -> list[str]:
        """The sorted names in a folder, including those of files."""
        with self._translating_errors("read", prefix), suppress(FileNotFoundError):
            return sorted(os.listdir(self._root / prefix))
        return []

    def list(self, prefix: str, after: str = "") -> list[str]:
        """The sorted keys in a folder that come after `after`."""
        return [key for name in self.folders(prefix) if (key := f"{prefix}/{name}") > after]

    @contextmanager
    def _translating_errors(self, verb: str, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            hint = ""
            if error.errno in (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP):
                hint = ": its file system may lack hard links"
            why = f"{error.strerror}{hint}"
            raise ResourceError(f"cannot {verb} the log at {self._root / key}: {why}") from error
