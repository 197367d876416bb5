"""Logs in a directory or an object store, for networks whose manifest names a store."""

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

from p2pnet.base.datadir import create_whole, sync_folder
from p2pnet.errors import LocalError, ResourceError, UnreachableError
from p2pnet.log.entries import SLOT_MAX, STORED_BYTES_MAX, name_of, open_stored, parse_entry
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.log.restrictions import check_new_entry
from p2pnet.net.object_store import open_bucket, path_of
from p2pnet.records.manifest import check_network_id, is_network_id
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)

_AT_ONCE = 32


def open_store(state_url: str) -> StoredLogs:
    """The store of logs below a state URL; raises UsageError if this node cannot use it."""
    is_bucket = state_url.startswith("s3://")
    return StoredLogs(open_bucket(state_url) if is_bucket else Folder(path_of(state_url)))


class LogInStore(Log):
    """The log in a store. Every entry there is decided, though some may be void."""

    def __init__(self, store: StoredLogs, network_id: str) -> None:
        super().__init__(network_id)
        self._store = store

    async def append(self, history: History, entry: common_pb2.Signed) -> common_pb2.Signed:
        """See `Log`."""
        slot = int(check_new_entry(entry, history).slot)
        decided = await asyncio.to_thread(self._append, entry, slot)
        first = parse_entry(history.entries[0]) if history.entries else None
        if parse_entry(decided).HasField("checkpoint") and first and first.slot > 1:
            # Two checkpoints stay, so that nobody who reads slowly meets a gap.
            await asyncio.to_thread(self._forget, history.network_id, first.slot)
        return decided

    def _forget(self, network_id: str, before_slot: int) -> None:
        try:
            self._store.forget(network_id, before_slot)
        except LocalError as error:
            logger.warning("cannot delete what a log has forgotten: %s", error)

    def _append(self, entry: common_pb2.Signed, slot: int) -> common_pb2.Signed:
        try:
            return self._store.append(entry, slot)
        except LocalError as error:  # the store does not answer, or the slot's entry is damaged
            raise UnreachableError(str(error)) from error

    async def _sync(self, *, at_least: int = 0) -> None:
        known = self._known
        try:
            entries = await asyncio.to_thread(self._store.read, known.network_id, known.next_slot)
        except LocalError as error:
            raise UnreachableError(str(error)) from error
        for first in range(0, len(entries), _AT_ONCE):
            known.extend(entries[first : first + _AT_ONCE])
            await asyncio.sleep(0)  # each takes a signature check, so let other tasks run

    async def close(self) -> None:
        """See `Log`."""


# Entry n is `log/<network id>/<n as 8 digits>.entry`, a serialized Signed, created on condition
# that it does not exist: that is the compare-and-set (DESIGN D6). Methods block: call them in a
# worker thread.

TRIES = 3
_READ_AT_ONCE = 8
_NAME = re.compile(r"(\d{8})\.entry")


class Place(Protocol):
    """Where logs are: a `Folder` or a `Bucket`. Its errors are ResourceErrors."""

    url: str  # for messages

    def create(self, key: str, data: bytes) -> bool:
        """Writes something for good; returns False if it is there already."""

    def get(self, key: str, size_bytes_max: int) -> bytes | None:
        """What is there, or None."""

    def size(self, key: str) -> int | None:
        """Its size in bytes, or None."""

    def delete(self, key: str) -> None:
        """Deletes it if it is there."""

    def folders(self, prefix: str) -> list[str]:
        """The names of the folders in a folder, sorted."""

    def list(self, prefix: str, after: str = "") -> list[str]:
        """The keys below a folder, optionally after one of them, sorted."""


class StoredLogs:
    """The logs of any number of networks in one place."""

    def __init__(self, place: Place) -> None:
        self._place = place

    def append(self, signed: common_pb2.Signed, slot: int) -> common_pb2.Signed:
        """Puts an entry into its slot; returns the entry that is there now, ours or another's.

        `History` decides whether it counts.

        Raises:
            MalformedError: not an entry.
            LocalError: the slot before is empty, or the winner's entry is damaged.
            ResourceError: the place cannot be used. The entry may have been written anyway.
        """
        entry = parse_entry(signed)
        if entry.slot != slot or slot > SLOT_MAX:
            raise LocalError(f"a log entry for slot {entry.slot} was to be put into slot {slot}")
        where = f"{self._place.url}/log/{entry.network_id}"
        key, before = (_key(entry.network_id, it) for it in (slot, slot - 1))
        if slot > 1 and self._place.size(before) is None:
            raise LocalError(
                f"cannot write slot {slot} of the log in {where}: the one before is empty"
            )
        for _ in range(TRIES):
            if self._place.create(key, signed.SerializeToString(deterministic=True)):
                if slot > 1 and self._place.size(before) is None:
                    self._place.delete(key)  # the log is far beyond, and has just forgotten it
                    raise LocalError(
                        f"slot {slot} of the log in {where} is forgotten: it has gone on"
                    )
                return signed
            data = self._place.get(key, STORED_BYTES_MAX)
            if data is not None:  # may be ours, if an answer was lost and the request repeated
                return open_stored(data, entry.network_id, slot, f"{self._place.url}/{key}")
            # Of two simultaneous writers, both may get a conflict before any object exists.
        raise ResourceError(f"the store neither created nor found {self._place.url}/{key}")

    def networks(self) -> list[str]:
        """The ids of the networks that have a log here, sorted; raises ResourceError."""
        return [name for name in self._place.folders("log") if is_network_id(name)]

    def read(self, network_id: str, from_slot: int = 1) -> list[common_pb2.Signed]:
        """The entries from a slot on, in order; empty if there are none.

        Raises:
            MalformedError: not a network id.
            LocalError: names an entry that is missing or damaged.
            ResourceError: the place cannot be read.
        """
        check_network_id(network_id)
        slots = self._slots(network_id, _key(network_id, from_slot - 1) if from_slot > 1 else "")

        def load(slot: int) -> common_pb2.Signed:
            key = _key(network_id, slot)
            where = f"{self._place.url}/{key}"
            data = self._place.get(key, STORED_BYTES_MAX)
            if data is None:
                raise LocalError(f"the log is damaged: {where} is missing")
            return open_stored(data, network_id, slot, where)

        with ThreadPoolExecutor(_READ_AT_ONCE) as pool:
            entries = list(pool.map(load, _whole(slots)))
        first = parse_entry(entries[0]) if entries else None
        if first and first.slot > max(1, from_slot) and not first.HasField("checkpoint"):
            where = f"{self._place.url}/{_key(network_id, first.slot - 1)}"
            raise LocalError(f"the log is damaged: {where} is missing")
        return entries

    def forget(self, network_id: str, before_slot: int) -> None:
        """Deletes a log's entries before a slot, the first ones first; raises ResourceError."""
        for slot in self._slots(network_id):
            if slot < before_slot:
                self._place.delete(_key(network_id, slot))

    def _slots(self, network_id: str, after: str = "") -> list[int]:
        names = (it.rpartition("/")[2] for it in self._place.list(f"log/{network_id}", after))
        return sorted(int(match[1]) for name in names if (match := _NAME.fullmatch(name)))


def _key(network_id: str, slot: int) -> str:
    return f"log/{network_id}/{name_of(slot)}"


def _whole(slots: Sequence[int]) -> Sequence[int]:
    """The last of these sorted slots, without a gap; others were about to be deleted."""
    first = len(slots)
    while first and slots[first - 1] == slots[-1] - (len(slots) - first):
        first -= 1
    return slots[first:]


class Folder:
    """A directory as a `Place`, created if missing.

    Works on any file system with hard links, shared ones too.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.url = str(root)

    def create(self, key: str, data: bytes) -> bool:
        """See `Place`; it is on disk when this returns."""
        path = self._root / key
        with self._said("write", key):
            if not path.parent.is_dir():
                path.parent.mkdir(parents=True, exist_ok=True)
                sync_folder(path.parent.parent)
            return create_whole(path, data, 0o644)  # signed, not secret: others read it, too

    def get(self, key: str, size_bytes_max: int) -> bytes | None:
        """See `Place`."""
        with self._said("read", key):
            try:
                file = (self._root / key).open("rb")
            except FileNotFoundError:
                return None
            with file:
                return file.read(size_bytes_max + 1)

    def size(self, key: str) -> int | None:
        """See `Place`."""
        with self._said("read", key), suppress(FileNotFoundError):
            return (self._root / key).stat().st_size
        return None

    def delete(self, key: str) -> None:
        """See `Place`."""
        with self._said("write", key):
            (self._root / key).unlink(missing_ok=True)

    def folders(self, prefix: str) -> list[str]:
        """See `Place`; files, too."""
        with self._said("read", prefix), suppress(FileNotFoundError):
            return sorted(os.listdir(self._root / prefix))
        return []

    def list(self, prefix: str, after: str = "") -> list[str]:
        """See `Place`."""
        return [key for name in self.folders(prefix) if (key := f"{prefix}/{name}") > after]

    @contextmanager
    def _said(self, verb: str, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            hint = ""
            if error.errno in (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP):
                hint = ": its file system may lack hard links"
            why = f"{error.strerror}{hint}"
            raise ResourceError(f"cannot {verb} the log at {self._root / key}: {why}") from error
