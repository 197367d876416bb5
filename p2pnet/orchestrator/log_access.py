"""The controller's access to its log: at most one read and one append at a time. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto

from p2pnet.errors import RemoteError
from p2pnet.log import compaction
from p2pnet.log.history import check_entry
from p2pnet.log.new_entries import new_checkpoint, new_verdict
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.v1 import common_pb2, log_pb2

APPEND_PATIENCE_S = 60.0  # how long the orchestrator's lease lasts while appends fail


class Entry(Enum):
    """The kind of entry that is being appended."""

    CLAIM = auto()
    COMMIT = auto()
    CLOSING = auto()
    STATEMENT = auto()
    VERDICT = auto()
    CHECKPOINT = auto()


class LogAccess:
    """Tracks the pending read and append of a network's log."""

    def __init__(self, network: ControllerState, wall_ms: Callable[[], int]) -> None:
        self._network, self._wall_ms = network, wall_ms
        self._reading = False
        self._waits_since: float | None = None  # when appends began to fail
        self._appending: tuple[Entry, common_pb2.Signed] | None = None
        self._tried = -1, 0, 0  # the log's first slot, length and bytes at the last checkpoint

    @property
    def writing(self) -> bool:
        """Whether an append is in progress."""
        return self._appending is not None

    def holds(self, now: float) -> bool:
        """Whether appends succeed, or have been failing for less than `APPEND_PATIENCE_S`."""
        return self._waits_since is None or now < self._waits_since + APPEND_PATIENCE_S

    def taken_after(self, term: int) -> bool:
        """Whether another orchestrator has claimed the network after that term."""
        network, history = self._network, self._network.history
        return history.term > term and history.orchestrator != network.key.peer_id

    def committed_after(self, commit: log_pb2.Commit | None) -> bool:
        """Whether the last commit is ours and newer than `commit`."""
        network, last = self._network, self._network.history.commit
        is_new = last is not None and (commit is None or last.step > commit.step)
        return is_new and network.history.orchestrator == network.key.peer_id

    def checkpoint(self) -> common_pb2.Signed | None:
        """An entry that compacts the log, if the log is long."""
        network, history = self._network, self._network.history
        if not history.is_long:
            network.uncompacted = ""
            return None
        first_slot, length, size_bytes = self._tried
        has_failed = first_slot == history.next_slot - len(history.entries)
        has_grown = (
            len(history.entries) >= length + compaction.ENTRIES_MAX // 2
            or history.size_bytes >= size_bytes + compaction.TAIL_BYTES_MAX // 2
        )
        if has_failed and not has_grown:
            return None
        length = len(history.entries)
        self._tried = history.next_slot - length, length, history.size_bytes
        now_ms = self._wall_ms()
        if entry := new_checkpoint(history, network.key, now_ms):
            return entry
        is_too_large = history.checkpoint(now_ms) is not None
        if is_too_large or has_failed:  # otherwise a commit was just undone, for example
            what = "is too large" if is_too_large else "cannot be built"
            copy = f"`p2pnet state copy {network.graph.name} peers` continues it with a new log"
            self._uncompacted(f"its checkpoint {what}; {copy}")
        return None

    def _uncompacted(self, reason: str) -> None:
        network = self._network
        network.uncompacted = reason
        network.emit("uncompacted", size_bytes=network.history.size_bytes, reason=reason)

    def verdict(self) -> common_pb2.Signed | None:
        """The entry for the next verdict that is not in the log yet, if any."""
        network, history = self._network, self._network.history
        while network.verdicts and history.orchestrator == network.key.peer_id:
            entry = new_verdict(history, network.key, network.verdicts[0])
            try:
                check_entry(entry, history)
                return entry
            except RemoteError as error:
                step = network.verdicts.pop(0).step
                network.emit("cut_dropped", step=step, reason=str(error))
        return None

    def read(self) -> None:
        """Requests the log's new entries."""
        if not self._reading:
            self._reading = True
            self._network.out.append(m.ReadLog(self._network.history.next_slot))

    def was_read(self, entries: Sequence[common_pb2.Signed]) -> str:
        """Applies entries, unless an append is in progress; returns an error message or ""."""
        self._reading = False
        self._waits_since = None
        if self._appending is None:
            try:
                self._network.history.extend(entries)
            except RemoteError as error:
                return str(error)
        return ""

    def read_failed(self) -> None:
        self._reading = False

    def waits(self) -> None:
        """Records that the log is unavailable."""
        if self._waits_since is None:
            self._waits_since = self._network.now

    def append(self, what: Entry, entry: common_pb2.Signed) -> None:
        """Proposes an entry for the next slot."""
        self._appending = what, entry
        self._network.out.append(m.Append(entry))

    def was_appended(self, winner: common_pb2.Signed) -> tuple[Entry | None, str]:
        """Applies the slot's entry; returns its kind if it is ours, and why it is void, or "".

        Raises:
            RemoteError: the entry is invalid.
        """
        assert self._appending is not None
        what, sent = self._appending
        void = self._network.history.add(winner)
        self._appending = self._waits_since = None
        return (what if winner.payload == sent.payload else None), void

    def was_not_appended(self, reason: str) -> Entry | None:
        """Ends a failed append, whose entry may still be in the log; returns its kind."""
        what = None if self._appending is None else self._appending[0]
        self._appending = None
        if what is Entry.CHECKPOINT:
            self._uncompacted(f"its checkpoint was not written: {reason}")
        if what in (Entry.CLOSING, Entry.STATEMENT, Entry.VERDICT, Entry.CHECKPOINT):
            self._waits_since = None  # these are not retried
        else:
            self.waits()
        return what

    def forget(self) -> None:
        """Ignores the result of the pending append."""
        self._appending = None
