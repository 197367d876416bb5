"""What a node keeps over a restart: its ports, other members, and DHT records.

Members are stored as their own signed adverts. All of this is only hints: if a file is
damaged or the disk is full, the node logs a warning and continues without.
"""

from __future__ import annotations

import json
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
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
from p2pnet.gossip.snapshot import Known
from p2pnet.gossip.statements import MemberRecord
from p2pnet.net.multiaddr import parse

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

# A starting node learns much within seconds, so it writes often at first.
SAVE_EVERY_S_MIN = 2.0
SAVE_EVERY_S = 30.0
QUIET_S = 1.0  # wait for related changes, to write them together
# Writing a full store every 30 s would wear out a flash disk.
SAVED_BYTES_PER_S_MAX = 128 << 10
PEERS_EVERY_S = 3600.0  # also without changes, to update when members were last seen
RESTORED_AT_ONCE = 512
_CHOSEN_FROM_MAX = 4096

logger = logging.getLogger(__name__)


class Ports:
    """The free ports that a node picked, in a file. It uses them again if it can.

    Otherwise machines that were all off would not find each other, and join commands that were
    printed before would lead nowhere.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._taken: dict[str, None] = {}  # by us, in this run: a port of IPv4 and IPv6 is two
        try:
            self._known = read_ports(file)
        except ResourceError as error:
            logger.warning("%s; the node picks new ports", error)
            self._known = {}

    async def reuse(self, what: str, addr: str) -> str:
        """A multiaddr to listen on. Port 0 becomes that which the node had for `what`, if free."""
        known = self._known.get(what, "")
        try:
            end = parse(addr)
        except MalformedError:  # whoever listens says so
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
                "port %s, on which this node was before, is taken now, so it picks another one: "
                "join commands that it printed before do not lead here any more", known,
            )  # fmt: skip
            return addr
        self._taken[wanted] = None
        return wanted

    async def save(self, ports: Mapping[str, int]) -> None:
        """Writes down which ports the node has now, by what for."""
        now = {what: str(port) for what, port in ports.items()}
        if now == self._known:
            return
        try:
            await trio.to_thread.run_sync(write_whole, self._file, json.dumps(now).encode())
        except ResourceError as error:
            logger.warning("%s; after a restart the node may have other ports", error)


class _Pace:
    """Decides when to write changes."""

    def __init__(self, now: float) -> None:
        self.pause_s = SAVE_EVERY_S_MIN
        self._written = 0
        self._written_at = now
        self._seen = 0
        self._seen_at = now
        self._first_at: float | None = None  # time of the oldest unwritten change

    def due(self, changes: int, now: float) -> bool:
        """Whether to write now. `changes`: the number of changes so far."""
        if changes != self._seen:
            self._seen, self._seen_at = changes, now
        if changes == self._written:
            return False
        if self._first_at is None:
            self._first_at = now
        quiet = now >= self._seen_at + QUIET_S or now >= self._first_at + self.pause_s
        return quiet and now >= self._written_at + self.pause_s

    def written(self, changes: int, now: float, size_bytes: int, *, done: bool) -> None:
        """Records an attempt to write the state after `changes` changes; `done`: it succeeded."""
        self._written_at = now
        self._first_at = None
        pause_s = min(2 * self.pause_s, SAVE_EVERY_S)
        self.pause_s = max(pause_s, size_bytes / SAVED_BYTES_PER_S_MAX)
        if done:
            self._written = changes

    def is_written(self, changes: int) -> bool:
        """Whether all changes are written."""
        return changes == self._written


class SavedState:
    """One node's stored members and records, in a directory that only it writes to."""

    def __init__(
        self,
        directory: Path,
        peer_id: str,
        gossip: Gossip,
        dht: Dht,
        *,
        rng: random.Random,
        now: Callable[[], float] = clock.now,
        wall_ms: Callable[[], int] = clock.wall_ms,
    ) -> None:
        self._peers_file = directory / "peers"
        self._records_file = directory / "records"
        self._peer_id = peer_id
        self._gossip = gossip
        self._dht = dht
        self._rng = rng
        self._now = now
        self._wall_ms = wall_ms
        self._restored = trio.Event()
        self._records = _Pace(now())
        self._peers = _Pace(now())
        self._member_records: list[MemberRecord] = []  # as last written
        self._known: list[Known] = []  # as last read or chosen
        self._member_records_at = now() - PEERS_EVERY_S
        self._member_changes = 0
        gossip.watch(self._member_changed)
        self._said: dict[Path, str] = {}

    # At the start

    async def read_members(self) -> list[Known]:
        """The members of the last run, best first."""
        try:
            data = await trio.to_thread.run_sync(read_whole, self._peers_file, known.FILE_BYTES_MAX)
            if data is None:
                return []
            found, dropped = await trio.to_thread.run_sync(known.parse, data)
        except LocalError as error:
            self._warn(
                self._peers_file, f"{self._peers_file} is ignored, known members are lost: {error}"
            )
            return []
        if dropped:
            self._warn(self._peers_file, f"{self._peers_file} has {dropped} invalid adverts")
        self._known = found
        return found

    async def restore_records(
        self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Restores the DHT's records; calls `started()` once it has those nearest to us.

        Verifying a record takes about a millisecond, and there may be many thousands.
        """
        dropped: Counter[str] = Counter()
        records = 0
        try:
            parts = await trio.to_thread.run_sync(self._parts)
            while (part := await trio.to_thread.run_sync(next, parts, None)) is not None:
                self._dht.restore(part)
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

    def _parts(self) -> Iterator[snapshot.Held]:
        data = read_whole(self._records_file, snapshot.FILE_BYTES_MAX)
        if data is None:
            return iter(())
        return snapshot.parse(
            data, self._wall_ms, self._dht.validate, records_at_once=RESTORED_AT_ONCE
        )

    # While running

    async def run(self) -> None:
        """Writes changes from time to time, until cancelled."""
        while True:
            await trio.sleep(QUIET_S)
            now = self._now()
            if now >= self._member_records_at + PEERS_EVERY_S:
                self._member_changes += 1
            if self._peers.due(self._member_changes, now):
                await self._save_members()
            if self._records.due(self._dht.changes, now):
                await self._save_records()

    async def save(self) -> None:
        """Writes all changes now."""
        await self._save_members()
        if not self._records.is_written(self._dht.changes):
            await self._save_records()

    def _member_changed(self, change: MemberChanged) -> None:
        self._member_changes += change.peer_id != self._peer_id

    async def _save_members(self) -> None:
        members, changes, now = self._gossip.members(), self._member_changes, self._now()
        if len(members) > _CHOSEN_FROM_MAX:
            members = self._rng.sample(members, _CHOSEN_FROM_MAX)
        chosen = known.choose(members, self._peer_id, now, self._wall_ms(), self._known)
        self._known = chosen
        member_records = [peer.member_record for peer in chosen]
        data, done = b"", True
        # Never overwritten by an empty list: this node may only be cut off for a moment.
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
        held, changes, wall_ms = self._dht.held(), self._dht.changes, self._wall_ms()
        data = await trio.to_thread.run_sync(snapshot.serialise, held, wall_ms)
        done = await self._write(self._records_file, data)
        self._records.written(changes, self._now(), len(data), done=done)

    async def _write(self, file: Path, data: bytes) -> bool:
        try:
            await trio.to_thread.run_sync(write_whole, file, data)
        except ResourceError as error:
            self._warn(file, f"{error}; the node continues and retries")
            return False
        self._said.pop(file, None)
        return True

    def _warn(self, file: Path, what: str) -> None:
        """Logs a warning, but not again before a write has succeeded."""
        if self._said.get(file) != what:
            self._said[file] = what
            logger.warning("%s", what)
