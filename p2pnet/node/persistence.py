"""State that a node keeps across restarts: its ports, the members it knew, and DHT records.

Members are stored as their signed member records. All of this is only a hint: if a file is damaged
or the disk is full, the node logs a warning and continues without it.
"""

from __future__ import annotations

import json
import logging
import random
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import read_ports, read_whole, write_whole
from p2pnet.dht import snapshot
from p2pnet.dht.dht_shell import Dht
from p2pnet.errors import LocalError, MalformedError, ResourceError
from p2pnet.gossip import snapshot as known
from p2pnet.gossip.gossip_events import MemberChanged
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.snapshot import KnownMember
from p2pnet.gossip.statements import MemberRecord
from p2pnet.net.multiaddr import parse

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

# A starting node learns a lot within seconds, so it saves often at first.
SAVE_EVERY_S_MIN = 2.0
SAVE_EVERY_S = 30.0
DEBOUNCE_S = 1.0  # wait for related changes, to write them together
# Writing a full store every 30 s would wear out a flash disk.
SAVED_BYTES_PER_S_MAX = 128 << 10
PEERS_EVERY_S = 3600.0  # even without changes, to update when members were last seen
RESTORED_AT_ONCE = 512
_CHOSEN_FROM_MAX = 4096

logger = logging.getLogger(__name__)


def known_members(directory: Path) -> list[MemberRecord]:
    """The members that a data dir remembers. A starting node reports a damaged file itself."""
    with suppress(LocalError):
        if data := read_whole(directory / "peers", known.PEERS_FILE_BYTES_MAX):
            return [member.member_record for member in known.parse(data)[0]]
    return []


class Ports:
    """Saves the ports that a node picked, so that it can reuse them.

    Otherwise machines that were all offline could not find each other again, and join commands
    printed earlier would stop working.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        # multiaddrs reused in this run; IPv4 and IPv6 ports are distinct
        self._taken: dict[str, None] = {}
        try:
            self._known = read_ports(file)
        except ResourceError as error:
            logger.warning("%s; the node picks new ports", error)
            self._known = {}

    async def reuse(self, what: str, addr: str) -> str:
        """Returns `addr` with port 0 replaced by the saved port for `what`, if that is free."""
        known = self._known.get(what, "")
        try:
            end = parse(addr)
        except MalformedError:  # the listener reports it
            return addr
        if end.port or not known.isdecimal() or not 0 < int(known) < 1 << 16:
            return addr
        wanted = replace(end, port=int(known)).where
        try:
            if wanted in self._taken:
                raise OSError
            for listener in await trio.open_tcp_listeners(int(known), host=end.host):
                await listener.aclose()
        except OSError:
            logger.warning(
                "this node's previous port %s is in use, so it picks another one: "
                "join commands that it printed earlier no longer work", known,
            )  # fmt: skip
            return addr
        self._taken[wanted] = None
        return wanted

    async def save(self, ports: Mapping[str, int]) -> None:
        """Saves the current ports, by purpose."""
        now = {what: str(port) for what, port in ports.items()}
        if now == self._known:
            return
        try:
            await trio.to_thread.run_sync(write_whole, self._file, json.dumps(now).encode())
        except ResourceError as error:
            logger.warning("%s; after a restart the node may have other ports", error)


class _WriteSchedule:
    """Debounces and rate-limits writes."""

    def __init__(self, now: float) -> None:
        self.pause_s = SAVE_EVERY_S_MIN
        self._written = 0
        self._written_at = now
        self._seen = 0
        self._seen_at = now
        self._first_at: float | None = None  # time of the oldest unwritten change

    def due(self, changes: int, now: float) -> bool:
        """Whether to write now, given the number of changes so far."""
        if changes != self._seen:
            self._seen, self._seen_at = changes, now
        if changes == self._written:
            return False
        if self._first_at is None:
            self._first_at = now
        quiet = now >= self._seen_at + DEBOUNCE_S or now >= self._first_at + self.pause_s
        return quiet and now >= self._written_at + self.pause_s

    def written(self, changes: int, now: float, size_bytes: int, *, done: bool) -> None:
        """Records an attempt to write the state after `changes` changes; `done` is whether it
        succeeded.
        """
        self._written_at = now
        self._first_at = None
        pause_s = min(2 * self.pause_s, SAVE_EVERY_S)
        self.pause_s = max(pause_s, size_bytes / SAVED_BYTES_PER_S_MAX)
        if done:
            self._written = changes

    def is_written(self, changes: int) -> bool:
        return changes == self._written


@dataclass(eq=False)
class SavedState:
    """Saves and restores a node's members and DHT records, in a directory that it alone writes.

    `trusted` returns the members that are remembered in any case.
    """

    directory: Path
    peer_id: str
    gossip: Gossip
    dht: Dht
    _: KW_ONLY
    rng: random.Random
    trusted: Callable[[], Container[str]] = tuple
    now: Callable[[], float] = clock.now
    wall_ms: Callable[[], int] = clock.wall_ms

    def __post_init__(self) -> None:
        self._peers_file = self.directory / "peers"
        self._records_file = self.directory / "records"
        self._restored = trio.Event()
        self._records = _WriteSchedule(self.now())
        self._peers = _WriteSchedule(self.now())
        self._member_records: list[MemberRecord] = []  # as last written
        self._known: list[KnownMember] = []  # as last read or chosen
        self._member_records_at = self.now() - PEERS_EVERY_S
        self._member_changes = 0
        self.gossip.watch(self._member_changed)
        self._warned: dict[Path, str] = {}

    @property
    def known(self) -> Sequence[KnownMember]:
        """The members that this node remembers, also those that are off. Thread-safe."""
        return self._known

    # At the start

    async def read_members(self) -> list[KnownMember]:
        """The members of the last run, best first."""
        try:
            data = await trio.to_thread.run_sync(
                read_whole, self._peers_file, known.PEERS_FILE_BYTES_MAX
            )
            if data is None:
                return []
            found, dropped = await trio.to_thread.run_sync(known.parse, data)
        except LocalError as error:
            self._warn(
                self._peers_file, f"{self._peers_file} is ignored, known members are lost: {error}"
            )
            return []
        if dropped:
            self._warn(self._peers_file, f"{self._peers_file} has {dropped} invalid member records")
        self._known = found
        return found

    async def restore_records(
        self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Restores the DHT's records, and calls `started()` once those closest to this node are in.

        Verifying a record takes about a millisecond, and there may be many thousands.
        """
        dropped: Counter[str] = Counter()
        records = 0
        try:
            parts = await trio.to_thread.run_sync(self._parts)
            while (part := await trio.to_thread.run_sync(next, parts, None)) is not None:
                self.dht.restore(part)
                records += len(part.records)
                dropped += part.dropped
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
        except LocalError as error:
            self._warn(
                self._records_file,
                f"{self._records_file} is ignored, stored DHT records are lost: {error}",
            )
        if records or dropped:
            left_out = ", ".join(f"{count} x {what}" for what, count in dropped.items())
            logger.info("restored %d DHT records; dropped: %s", records, left_out or "none")
        self._restored.set()
        task_status.started()

    def _parts(self) -> Iterator[snapshot.StoreSnapshot]:
        data = read_whole(self._records_file, snapshot.STORE_FILE.bytes_max)
        if data is None:
            return iter(())
        return snapshot.parse(
            data, self.wall_ms, self.dht.validate, records_at_once=RESTORED_AT_ONCE
        )

    # While running

    async def run(self) -> None:
        """Saves changes periodically, until cancelled."""
        while True:
            await trio.sleep(DEBOUNCE_S)
            now = self.now()
            if now >= self._member_records_at + PEERS_EVERY_S:
                self._member_changes += 1
            if self._peers.due(self._member_changes, now):
                await self._save_members()
            if self._records.due(self.dht.changes, now):
                await self._save_records()

    async def save(self) -> None:
        """Writes all changes now."""
        await self._save_members()
        if not self._records.is_written(self.dht.changes):
            await self._save_records()

    def _member_changed(self, change: MemberChanged) -> None:
        self._member_changes += change.peer_id != self.peer_id

    async def _save_members(self) -> None:
        members, changes, now = self.gossip.members(), self._member_changes, self.now()
        trusted = self.trusted()
        if len(members) > _CHOSEN_FROM_MAX:
            sample = self.rng.sample(members, _CHOSEN_FROM_MAX)
            members = [*sample, *(member for member in members if member.peer_id in trusted)]
        chosen = known.choose(members, self.peer_id, now, self.wall_ms(), self._known, trusted)
        self._known = chosen
        member_records = [peer.member_record for peer in chosen]
        data, done = b"", True
        # Never overwrite with an empty list: this node may be only briefly disconnected.
        if chosen and (
            member_records != self._member_records or now >= self._member_records_at + PEERS_EVERY_S
        ):
            data = known.serialise(chosen)
            done = await self._write(self._peers_file, data)
            if done:
                self._member_records = member_records
        self._member_records_at = now
        self._peers.written(changes, now, len(data), done=done)

    async def _save_records(self) -> None:
        if not self._restored.is_set():
            return
        held, changes, wall_ms = self.dht.held(), self.dht.changes, self.wall_ms()
        data = await trio.to_thread.run_sync(snapshot.serialise, held, wall_ms)
        done = await self._write(self._records_file, data)
        self._records.written(changes, self.now(), len(data), done=done)

    async def _write(self, file: Path, data: bytes) -> bool:
        try:
            await trio.to_thread.run_sync(write_whole, file, data)
        except ResourceError as error:
            self._warn(file, f"{error}; the node continues and retries")
            return False
        self._warned.pop(file, None)
        return True

    def _warn(self, file: Path, what: str) -> None:
        """Logs a warning, but does not repeat it until a write has succeeded."""
        if self._warned.get(file) != what:
            self._warned[file] = what
            logger.warning("%s", what)
