"""The Paxos learner: a quorum read of all decided entries of a replicated log. Sans-I/O.

One replica's reply proves that an entry is decided, because it includes the acceptors' votes
(`quorum`). A faulty replica therefore cannot extend the log, but could truncate it by withholding
entries. So a read ends only when a majority of the newest slot's replicas have sent all their
entries: at least one of them has voted for each earlier entry.

A read may miss an entry that was just decided, if none of the replying replicas has learned it: its
proposer is still notifying them, or has crashed. This is harmless. The next proposer finds the
votes, and a caller that needs a certain slot passes `at_least` and waits briefly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.errors import ForgedError, NewerError, RemoteError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import add_decided, describe_failures, majority
from p2pnet.log.replication.replica_store import LOGS_BYTES_MAX
from p2pnet.log.timings import ROUND_TIMEOUT_S
from p2pnet.records.manifest import check_log_replicas
from p2pnet.v1 import common_pb2, log_pb2

QUORUM_GRACE_S = 0.3  # how long to wait for further replies after a quorum
READ_ROUNDS_MAX = 4
PAUSE_S = 0.1  # before the second round; doubles each round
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
        self._rounds_left = rounds_max
        self._pause_s = PAUSE_S
        self._asked: dict[str, int] = {}  # pending replicas -> first requested slot
        self._complete: dict[str, None] = {}  # replicas that have sent everything in this round
        self._no: dict[str, str] = {}
        self._fastest = ""  # the last replica that sent new entries
        # replicas that sent only known entries, but may have more
        self._later: dict[str, None] = {}
        self._grace: float | None = None  # after a quorum: when to stop waiting for the others
        self._round_ends = 0.0
        self._resumes: float | None = None  # between two rounds
        self._named = 0
        self._newer = ""  # the error for an entry from a newer version
        self._done = False

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handles a reply or a tick; does nothing after `Done` or `Failed`."""
        if self._done:
            return []
        if isinstance(event, Begin):
            return self._start_round(now)
        if isinstance(event, Tick):
            if self._resumes is not None:
                return self._start_round(now) if now >= self._resumes else []
            if now < self._round_ends:
                return self._check_done(now)
            self._no |= dict.fromkeys(self._asked, "no answer")
            self._asked = {}
            return [*self._ask_later(now), *self._check_done(now)]
        if event.log_replica not in self._asked:
            return []  # late or unsolicited
        from_slot = self._asked.pop(event.log_replica)
        if isinstance(event, Missed):
            self._no[event.log_replica] = event.reason
            return [*self._ask_later(now), *self._check_done(now)]
        effects = self._entries_received(event.log_replica, from_slot, event.reply, now)
        return [*effects, *self._ask_later(now), *self._check_done(now)]

    def deadline(self) -> float | None:
        """When the grace period, the round, or the wait before the next ends."""
        if self._done:
            return None
        if self._resumes is not None:
            return self._resumes
        return self._round_ends if self._grace is None else min(self._grace, self._round_ends)

    def check(self) -> None:
        assert self._rounds_left >= 0
        assert not any(replica in self._complete for replica in self._asked)

    def _replicas(self) -> tuple[str, ...]:
        """The replicas of the next slot."""
        return self._history.log_replicas or self._first

    def _start_round(self, now: float) -> list[Effect]:
        self._rounds_left -= 1
        self._asked, self._complete, self._no, self._later = {}, {}, {}, {}
        self._grace = self._resumes = None
        self._round_ends = now + ROUND_TIMEOUT_S
        return self._ask(dict.fromkeys((*self._replicas(), *self._hints)))

    def _ask(self, replicas: dict[str, None]) -> list[Effect]:
        slot = self._history.next_slot
        self._asked |= dict.fromkeys(replicas, slot)
        request = log_pb2.ReadLogRequest(network_id=self._history.network_id, from_slot=slot)
        return [Ask(replica, request) for replica in replicas]

    def _entries_received(
        self, replica: str, from_slot: int, reply: log_pb2.ReadLogReply, now: float
    ) -> list[Effect]:
        if reply.keepers:
            return self._hint_received(replica, reply.keepers)
        if not reply.entries:
            self._complete[replica] = None
            return []
        history = self._history
        found: list[Effect] = []
        try:
            if len(reply.proofs) != len(reply.entries):
                raise ForgedError("it sent entries without proofs")
            for signed, proof in zip(reply.entries, reply.proofs, strict=True):
                slot = parse_entry(signed).slot
                if slot < from_slot:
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
            return found
        if not found:
            self._later[replica] = None
            return []
        # This replica may have more entries, and an entry may have named new replicas.
        self._fastest = replica
        self._round_ends = now + ROUND_TIMEOUT_S
        new = [other for other in self._replicas() if not self._is_contacted(other)]
        return [*found, *self._ask(dict.fromkeys((replica, *new)))]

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
        return self._ask(dict.fromkeys(new))

    def _ask_later(self, now: float) -> list[Effect]:
        """Asks slower replicas again once the fastest is done, so a long log is sent only once."""
        if not self._later or self._fastest in self._asked:
            return []
        later, self._later = self._later, {}
        self._round_ends = now + ROUND_TIMEOUT_S
        return self._ask(later)

    def _is_contacted(self, replica: str) -> bool:
        return replica in {*self._asked, *self._complete, *self._no, *self._later}

    def _check_done(self, now: float) -> list[Effect]:
        replicas = self._replicas()
        complete = sum(1 for replica in replicas if replica in self._complete)
        reached = self._history.next_slot > self._at_least
        if complete >= majority(replicas) and reached:
            if self._grace is None:
                self._grace = now + QUORUM_GRACE_S
            if now < self._grace and self._asked and not self._at_least:
                return []
            self._done = True
            return [Done()]
        self._grace = None  # a reconfiguration has changed the quorum
        if reached and self._at_least:  # the requested slot is proven, which suffices
            self._done = True
            return [Done()]
        if self._asked:
            return []
        if self._rounds_left:
            self._resumes = now + self._pause_s
            self._pause_s *= 2
            return []
        self._done = True
        if complete >= majority(replicas):
            return [Failed(f"slot {self._at_least} of the log is not decided")]
        if self._newer:
            return [Failed(f"the log cannot be read: {self._newer}")]
        answered = f"{complete} of {len(replicas)} replicas answer"
        needed = f"it takes {majority(replicas)} ({describe_failures(self._no)})"
        return [Failed(f"the log cannot be read: {answered}, and {needed}")]
