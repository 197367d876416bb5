"""The Paxos learner: a quorum read of all decided entries of a replicated log. Sans-I/O.

One replica's reply proves that an entry is decided, because it includes the acceptors' votes
(`quorum`). A faulty replica therefore cannot extend the log, but could truncate it by withholding
entries. So a read ends only when a majority of the newest slot's replicas have sent all their
entries: at least one of them has voted for each earlier entry.

A read may miss an entry that was just decided, if none of the replying replicas has learned it: its
proposer is still notifying them, or has crashed. This is harmless. The next proposer finds the
votes, and a caller that needs a certain slot passes `at_least` and waits briefly.

All replicas are asked whether they have more, but `pages` come from one source at a time. If that
is late, the next replica is asked too, and the first to answer becomes the source (hedged requests:
Dean and Barroso 2013, "The tail at scale"). Only rounds without new entries count towards failing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.errors import ForgedError, NewerError, RemoteError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.replication.pages import Pager
from p2pnet.log.replication.quorum import add_decided, describe_failures, majority
from p2pnet.log.replication.replica_store import LOGS_BYTES_MAX
from p2pnet.log.timings import REPLICA_TIMEOUT_S, ROUND_TIMEOUT_S, transfer_s
from p2pnet.records.manifest import check_log_replicas
from p2pnet.v1 import common_pb2, log_pb2

QUORUM_GRACE_S = 0.3  # how long to wait for further replies after a quorum
READ_ROUNDS_MAX = 4
PAUSE_S = 0.1  # before the second round; doubles each round
HEDGE_FACTOR = 2  # a page is late after this many times as long as the last one took
FOLLOWED_MAX = 32  # how many hinted replicas are followed up


@dataclass(frozen=True, slots=True)
class Begin:
    """Starts reading."""


@dataclass(frozen=True, slots=True)
class Answered:
    """A replica's reply to an `Ask`."""

    log_replica: str
    reply: log_pb2.ReadLogReply


@dataclass(frozen=True, slots=True)
class Missed:
    """A replica did not reply to an `Ask`, or refused it."""

    log_replica: str
    reason: str


@dataclass(frozen=True, slots=True)
class Ask:
    """A request to one replica; its outcome is `Answered` or `Missed`."""

    log_replica: str
    request: log_pb2.ReadLogRequest
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Found:
    """The next decided entry, verified and already added to the history."""

    slot: int
    entry: common_pb2.Signed
    proof: log_pb2.Proof


@dataclass(frozen=True, slots=True)
class Done:
    """A quorum of the newest replicas has sent all its entries."""


@dataclass(frozen=True, slots=True)
class Failed:
    """No quorum replied, or the requested slot is not known to be decided."""

    reason: str


Event = Begin | Answered | Missed | Tick
Effect = Ask | Found | Done | Failed


@dataclass(slots=True)
class _Pending:
    """An `Ask` without an outcome yet. Once it is late, nothing else waits for it."""

    from_slot: int
    is_page: bool
    sent_at: float
    late_at: float
    expires_at: float
    is_late: bool = False


class LogReader:
    """Extends `history` with the entries for which replicas supply proofs.

    Args:
        history: the known entries; extended in place, and valid even after `Failed`.
        first: the replicas of slot 1, from the manifest.
        hints: other peers that may know more, such as newer replicas from DHT records.
        at_least: the slot that must be read; 0: read to the end.
    """

    def __init__(
        self,
        history: History,
        *,
        first: Sequence[str],
        hints: Sequence[str] = (),
        at_least: int = 0,
        rounds_max: int = READ_ROUNDS_MAX,
    ) -> None:
        if not first:
            raise ValueError("this network's log is in a store, not on peers")
        self._history = history
        self._first = tuple(first)
        self._hints = tuple(hints)
        self._at_least = at_least
        self._rounds_max = self._rounds_left = rounds_max
        self._pause_s = PAUSE_S
        self._asked: dict[str, _Pending] = {}
        self._pagers: dict[str, Pager] = {}
        self._complete: dict[str, None] = {}  # replicas that have sent everything in this round
        self._no: dict[str, str] = {}
        self._source = ""  # the last replica that sent new entries, or was asked for a page
        self._later: dict[str, None] = {}  # replicas that may have more, and wait for their turn
        self._last_page_s = 0.0
        self._grace: float | None = None  # after a quorum: when to stop waiting for the others
        self._now = 0.0
        self._resumes: float | None = None  # between two rounds
        self._named = 0
        self._newer = ""  # the error for an entry from a newer version
        self._done = False

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handles a reply or a tick; does nothing after `Done` or `Failed`."""
        if self._done:
            return []
        self._now = now
        effects: list[Effect] = []
        if isinstance(event, Begin):
            effects = self._start_round()
        elif isinstance(event, Tick):
            for replica, pending in list(self._asked.items()):
                pending.is_late = now >= pending.late_at
                if now >= pending.expires_at:
                    self._missed(replica, "no answer")
            if self._resumes is not None and now >= self._resumes:
                effects = self._start_round()
        elif event.log_replica not in self._asked:
            return []  # late or unsolicited
        elif isinstance(event, Missed):
            self._missed(event.log_replica, event.reason)
        else:
            effects = self._answered(event.log_replica, event.reply)
        return [*effects, *self._ask_later(), *self._check_done()]

    def deadline(self) -> float | None:
        """When a reply is late or expires, or the grace period or the wait between rounds ends."""
        if self._done:
            return None
        times = [] if self._resumes is None else [self._resumes]
        if self._grace is not None and self._grace > self._now:
            times.append(self._grace)
        for pending in self._asked.values():
            times.append(pending.expires_at if pending.is_late else pending.late_at)
        return min(times, default=self._now)

    def check(self) -> None:
        assert self._rounds_left >= 0
        assert not any(replica in self._complete for replica in self._asked)

    def _replicas(self) -> tuple[str, ...]:
        """The replicas of the next slot."""
        return self._history.log_replicas or self._first

    def _is_awaited(self, replica: str) -> bool:
        """Whether a replica has been asked, and is not late yet."""
        return replica in self._asked and not self._asked[replica].is_late

    def _start_round(self) -> list[Effect]:
        """Asks all replicas again, except those whose pages may still be arriving."""
        self._rounds_left -= 1
        self._complete, self._no, self._later = {}, {}, {}
        self._grace = self._resumes = None
        return self._ask(
            peer for peer in (*self._replicas(), *self._hints) if peer not in self._asked
        )

    def _ask(self, replicas: Iterable[str]) -> list[Effect]:
        """Asks replicas for the next slot. One that would send a page waits for its turn."""
        asks: list[Effect] = []
        slot, now = self._history.next_slot, self._now
        for replica in dict.fromkeys(replicas):
            pager = self._pagers.setdefault(replica, Pager(self._history.network_id))
            if pager.expects_page:
                if self._is_awaited(self._source):
                    self._later[replica] = None
                    continue
                self._source = replica
            expires_at = now + ROUND_TIMEOUT_S + pager.transfer_s
            hedge_s = max(ROUND_TIMEOUT_S, HEDGE_FACTOR * self._last_page_s)
            late_at = min(now + hedge_s, expires_at)
            self._asked[replica] = _Pending(slot, pager.expects_page, now, late_at, expires_at)
            asks.append(Ask(replica, pager.request(slot), REPLICA_TIMEOUT_S + pager.transfer_s))
        return asks

    def _missed(self, replica: str, reason: str) -> None:
        pending = self._asked.pop(replica)
        self._no[replica] = reason
        # An early failure is a refusal or a closed port, and has nothing to do with sizes.
        if self._now - pending.sent_at > REPLICA_TIMEOUT_S / 2:
            self._pagers[replica].timed_out()

    def _answered(self, replica: str, reply: log_pb2.ReadLogReply) -> list[Effect]:
        pending = self._asked.pop(replica)
        is_at_end = self._pagers[replica].answered(reply)
        if reply.log_replicas:
            return self._hint_received(replica, reply.log_replicas)
        if is_at_end:
            self._complete[replica] = None
            return []
        if reply.entries:
            return self._entries_received(replica, pending, reply)
        if pending.is_page:
            self._no[replica] = "does not send the entries that it announces"
            return []
        if pending.from_slot < self._history.next_slot:
            self._pagers[replica].overtaken()
        self._later[replica] = None
        return []

    def _entries_received(
        self, replica: str, pending: _Pending, reply: log_pb2.ReadLogReply
    ) -> list[Effect]:
        history = self._history
        found: list[Found] = []
        try:
            if len(reply.proofs) != len(reply.entries):
                raise ForgedError("it sent entries without proofs")
            for signed, proof in zip(reply.entries, reply.proofs, strict=True):
                slot = parse_entry(signed).slot
                if slot < pending.from_slot:
                    raise ForgedError("it sent entries that were not requested")
                if slot < history.next_slot:
                    continue  # another replica sent it in the meantime
                if history.size_bytes + len(signed.payload) > LOGS_BYTES_MAX:
                    raise ForgedError("the log exceeds the size limit")
                add_decided(signed, proof, history)
                found.append(Found(slot, signed, proof))
        except RemoteError as error:
            self._no[replica] = str(error)
            if isinstance(error, NewerError):
                self._newer = str(error)
            return [*found]
        if not found:
            self._pagers[replica].overtaken()
            self._later[replica] = None
            return []
        self._rounds_left, self._pause_s = self._rounds_max - 1, PAUSE_S
        self._resumes = None
        for other in self._later:
            self._pagers[other].overtaken()
        if pending.is_page:
            # A source must not gain patience by trickling.
            allowed_s = transfer_s(sum(len(each.entry.payload) for each in found))
            self._last_page_s = min(self._now - pending.sent_at, allowed_s)
        # This replica may have more entries, and an entry may have named new replicas.
        self._source = replica
        new = [other for other in self._replicas() if not self._is_contacted(other)]
        return [*found, *self._ask((replica, *new))]

    def _hint_received(self, replica: str, named: Sequence[str]) -> list[Effect]:
        """Follows a former replica's redirect, which is only an unverified hint."""
        self._no[replica] = "is no longer a replica"
        try:
            check_log_replicas(named)
        except RemoteError as error:
            self._no[replica] = str(error)
            return []
        new = [peer for peer in named if not self._is_contacted(peer)][: FOLLOWED_MAX - self._named]
        self._named += len(new)
        return self._ask(new)

    def _ask_later(self) -> list[Effect]:
        """Asks the others once the source is done or late, so a long log is sent only once."""
        if not self._later or self._is_awaited(self._source):
            return []
        later, self._later = self._later, {}
        return self._ask(later)

    def _is_contacted(self, replica: str) -> bool:
        return replica in {*self._asked, *self._complete, *self._no, *self._later}

    def _check_done(self) -> list[Effect]:
        replicas, now = self._replicas(), self._now
        complete = sum(1 for replica in replicas if replica in self._complete)
        reached = self._history.next_slot > self._at_least
        if complete >= majority(replicas) and reached:
            if self._grace is None:
                self._grace = now + QUORUM_GRACE_S
            is_in_grace = now < self._grace and any(map(self._is_awaited, self._asked))
            has_page_coming = self._is_awaited(self._source) and self._asked[self._source].is_page
            if (is_in_grace or has_page_coming) and not self._at_least:
                return []
            self._done = True
            return [Done()]
        self._grace = None  # a reconfiguration has changed the quorum
        if reached and self._at_least:  # the requested slot is proven, which suffices
            self._done = True
            return [Done()]
        if self._resumes is not None or any(map(self._is_awaited, self._asked)):
            return []
        if self._rounds_left:
            self._resumes = now + self._pause_s
            self._pause_s *= 2
            return []
        if self._asked and complete < majority(replicas):
            return []  # only late pages are left, and each has its own deadline
        self._done = True
        if complete >= majority(replicas):
            return [Failed(f"slot {self._at_least} of the log is not decided")]
        if self._newer:
            return [Failed(f"the log cannot be read: {self._newer}")]
        answered = f"{complete} of {len(replicas)} replicas answer"
        needed = f"it takes {majority(replicas)} ({describe_failures(self._no)})"
        return [Failed(f"the log cannot be read: {answered}, and {needed}")]
