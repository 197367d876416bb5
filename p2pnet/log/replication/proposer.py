"""The Paxos proposer: gets one entry decided in one slot of a replicated log. Sans-I/O.

In each round it asks the slot's acceptors to promise a ballot (phase 1). With promises from a
quorum, it proposes the entry accepted under the highest ballot that they report, or its own if
there is none (phase 2). Once a quorum accepts, that entry is decided and sent to all replicas as
learners. A round fails on a higher ballot, timeouts or refusals, and is retried after a randomized
backoff, a limited number of times.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.errors import RemoteError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History, check_entry, log_replicas_of_next
from p2pnet.log.replication.quorum import (
    BallotKey,
    check_decided,
    check_vote,
    describe_failures,
    majority,
    prove,
    with_handovers,
)
from p2pnet.log.replication.replica import BATCH_ENTRIES, ROUND_MAX
from p2pnet.log.replication.replica_store import to_ballot, to_key
from p2pnet.log.restrictions import check_new_entry, why_refused
from p2pnet.log.timings import ROUND_TIMEOUT_S, transfer_s
from p2pnet.v1 import common_pb2, log_pb2

BACKOFF_S = 0.05  # the mean wait after the first round; doubles each round
PAXOS_BACKOFF_MAX_S = 2.0
WRITE_ROUNDS_MAX = 12
LEARN_BYTES_MAX = 2 << 20

PhaseRequest = log_pb2.PrepareRequest | log_pb2.AcceptRequest
PhaseReply = log_pb2.PrepareReply | log_pb2.AcceptReply


@dataclass(frozen=True, slots=True)
class Begin:
    """Starts the first round."""


@dataclass(frozen=True, slots=True)
class Answered:
    """A replica's reply to the last request of a `Send`."""

    log_replica: str
    request: PhaseRequest
    reply: PhaseReply


@dataclass(frozen=True, slots=True)
class Missed:
    """A replica did not reply to the last request of a `Send`, or refused it."""

    log_replica: str
    request: PhaseRequest
    reason: str


@dataclass(frozen=True, slots=True)
class Send:
    """Requests to one replica, each sent after the reply to the previous one.

    The outcome of a final Prepare or Accept comes back as `Answered` or `Missed`; replies to Learn
    requests are ignored. `reply_bytes` is the size of an entry that a promise may bring back.
    """

    log_replica: str
    requests: tuple[PhaseRequest | log_pb2.LearnRequest, ...]
    reply_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Decided:
    """The slot's entry. It is another proposer's if that one won the slot."""

    entry: common_pb2.Signed
    proof: log_pb2.Proof


@dataclass(frozen=True, slots=True)
class Failed:
    """No quorum in any round. A later proposer may still get the entry decided."""

    reason: str


Event = Begin | Answered | Missed | Tick
Effect = Send | Decided | Failed


class Proposer:
    """Proposes for the next slot of `history` until it is decided or the rounds are used up.

    `proofs` has the proofs of the history's entries by slot, for catching up lagging replicas. The
    history is only read, and must not change in the meantime.
    """

    def __init__(
        self,
        me: str,
        history: History,
        entry: common_pb2.Signed,
        *,
        rng: random.Random,
        proofs: Mapping[int, log_pb2.Proof],
        rounds_max: int = WRITE_ROUNDS_MAX,
    ) -> None:
        """Raises MalformedError or ForgedError if the entry may not be added."""
        self._me = me
        self._history = history
        self._entry = entry
        check_new_entry(entry, history)
        self._network_id = history.network_id
        self._slot = history.next_slot
        self._replicas = log_replicas_of_next(history, entry)
        if not self._replicas:
            raise ValueError("this network's log is in a store, not on peers")
        self._majority = majority(self._replicas)
        self._proofs = dict(proofs)
        self._rng = rng
        self._rounds_max = rounds_max
        self._rounds = 0
        self._ballot: BallotKey = (0, me)
        # the highest round that each acceptor has reported
        self._seen = dict.fromkeys(self._replicas, 0)
        self._value: common_pb2.Signed | None = None  # proposed in this round; None: in phase 1
        self._accepted_bytes = 0  # of the largest entry that acceptors are known to have been sent
        self._yes: dict[str, PhaseReply] = {}
        self._no: dict[str, str] = {}
        self._caught_up: dict[str, None] = {}
        self._waiting = False  # between two rounds
        self._deadline: float | None = None
        self._done = False

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handles a reply or a tick; does nothing after `Decided` or `Failed`."""
        if self._done:
            return []
        if isinstance(event, Begin):
            return self._start_round(now) if self._rounds == 0 else []
        if isinstance(event, Tick):
            if self._deadline is None or now < self._deadline:
                return []
            return self._start_round(now) if self._waiting else self._end_round(now)
        if event.log_replica not in self._replicas:
            return []
        if isinstance(event, Answered) and isinstance(event.reply, log_pb2.PrepareReply):
            return self._on_prepare(event.log_replica, event.request, event.reply, now)
        preparing = isinstance(event.request, log_pb2.PrepareRequest)
        if to_key(event.request.ballot) != self._ballot or preparing != (self._value is None):
            return []  # late: that round or phase is over
        if isinstance(event, Missed):
            return self._on_rejection(event.log_replica, event.reason, now)
        return self._on_accept(event.log_replica, event.reply, now)

    def deadline(self) -> float | None:
        """When the round, or the wait before the next, ends."""
        return None if self._done else self._deadline

    def check(self) -> None:
        assert all(replica in self._replicas for replica in (*self._yes, *self._no))
        assert not any(replica in self._no for replica in self._yes)
        assert self._rounds <= self._rounds_max

    # --- rounds ---

    def _start_round(self, now: float) -> list[Effect]:
        if self._rounds == self._rounds_max:
            return self._fail()
        self._rounds += 1
        self._ballot = (max(self._ballot[0], self._round_of_a_majority()) + 1, self._me)
        self._value = None
        self._yes, self._no, self._caught_up = {}, {}, {}
        self._waiting = False
        self._deadline = now + ROUND_TIMEOUT_S + transfer_s(self._accepted_bytes)
        return [
            Send(replica, (self._prepare(),), self._accepted_bytes) for replica in self._replicas
        ]

    def _end_round(self, now: float) -> list[Effect]:
        silent = (replica for replica in self._replicas if replica not in self._yes)
        self._no = dict.fromkeys(silent, "no answer") | self._no
        if self._rounds == self._rounds_max:
            return self._fail()
        # Randomized exponential backoff lets one of several duelling proposers through.
        mean_s = min(BACKOFF_S * 2 ** (self._rounds - 1), PAXOS_BACKOFF_MAX_S)
        self._waiting = True
        self._deadline = now + mean_s * self._rng.uniform(0.5, 1.5)
        return []

    def _fail(self) -> list[Effect]:
        self._done = True
        reason = (
            f"slot {self._slot} of the log was not decided in {self._rounds} rounds: it takes "
            f"{self._majority} of {len(self._replicas)} replicas ({describe_failures(self._no)})"
        )
        return [Failed(reason)]

    def _prepare(self) -> log_pb2.PrepareRequest:
        request = log_pb2.PrepareRequest(
            network_id=self._network_id, slot=self._slot, ballot=to_ballot(self._ballot)
        )
        if self._slot == 1:
            request.manifest.CopyFrom(parse_entry(self._entry).claim.manifest)
        return request

    # --- replies ---

    def _on_prepare(
        self, replica: str, request: PhaseRequest, reply: log_pb2.PrepareReply, now: float
    ) -> list[Effect]:
        if reply.decided:  # valid for a reply from any round
            try:
                check_decided(reply.entry, reply.proof, self._history)
            except RemoteError as error:
                return self._on_rejection(replica, f"its decided entry is invalid: {error}", now)
            return self._decided(reply.entry, reply.proof)
        self._see(replica, reply.ballot)
        if to_key(request.ballot) != self._ballot or self._value is not None or self._waiting:
            return []
        if not reply.HasField("ballot"):
            # The replica lacks earlier entries: send them and retry, once per round.
            if replica in self._caught_up:
                return self._on_rejection(replica, "does not know the log", now)
            self._caught_up[replica] = None
            unknown = self._history.since(reply.next_slot)
            catch_up = learn_requests(self._network_id, unknown, self._proofs)
            return [Send(replica, (*catch_up, self._prepare()))]
        if not reply.promised:
            return self._on_rejection(replica, "has promised a higher ballot", now)
        if reply.HasField("accepted") and not self._is_valid(reply.entry):
            return self._on_rejection(replica, "its accepted entry is invalid", now)
        if reply.HasField("accepted"):
            self._accepted_bytes = max(self._accepted_bytes, len(reply.entry.payload))
        self._no.pop(replica, None)
        self._yes[replica] = reply
        if not (quorum := self._quorum()):
            return []
        accepted = (promise for promise in quorum if promise.HasField("accepted"))
        highest = max(accepted, key=lambda promise: to_key(promise.accepted), default=None)
        self._value = self._entry if highest is None else highest.entry
        self._accepted_bytes = max(self._accepted_bytes, len(self._value.payload))
        self._yes, self._no = {}, {}
        if self._deadline is not None:
            self._deadline += transfer_s(self._value.ByteSize())
        proposal = log_pb2.AcceptRequest(
            network_id=self._network_id,
            slot=self._slot,
            ballot=to_ballot(self._ballot),
            entry=self._value,
        )
        return [Send(other, (proposal,)) for other in self._replicas]

    def _quorum(self) -> list[log_pb2.PrepareReply]:
        """A quorum of promises from which to choose the entry; empty until there is one.

        Any quorum is safe. A replica may have stored its acceptance of an entry that is refused
        today. Proposing that again would block the slot, unless a majority has accepted it.
        """
        by_refusal: dict[bool, list[log_pb2.PrepareReply]] = {False: [], True: []}
        for promise in self._yes.values():
            assert isinstance(promise, log_pb2.PrepareReply)
            is_refused = promise.HasField("accepted") and bool(
                why_refused(parse_entry(promise.entry), self._history)
            )
            by_refusal[is_refused].append(promise)
        return next((found for found in by_refusal.values() if len(found) >= self._majority), [])

    def _on_accept(self, replica: str, reply: PhaseReply, now: float) -> list[Effect]:
        assert isinstance(reply, log_pb2.AcceptReply)
        assert self._value is not None
        self._see(replica, reply.ballot)
        if not reply.accepted:
            return self._on_rejection(replica, "has promised a higher ballot", now)
        ballot = to_ballot(self._ballot)
        try:
            check_vote(replica, reply.vote, ballot, self._value)
        except RemoteError as error:
            return self._on_rejection(replica, str(error), now)
        self._no.pop(replica, None)
        self._yes[replica] = reply
        if len(self._yes) < self._majority:
            return []
        votes = {
            voter: given.vote
            for voter, given in self._yes.items()
            if isinstance(given, log_pb2.AcceptReply)
        }
        proof = with_handovers(prove(ballot, votes), self._value, self._history, self._proofs)
        return self._decided(self._value, proof)

    def _on_rejection(self, replica: str, why: str, now: float) -> list[Effect]:
        if self._waiting or replica in self._yes:
            return []
        self._no[replica] = why
        if len(self._replicas) - len(self._no) >= self._majority:
            return []
        return self._end_round(now)

    def _decided(self, entry: common_pb2.Signed, proof: log_pb2.Proof) -> list[Effect]:
        self._done = True
        old = self._replicas
        new = [replica for replica in parse_entry(entry).log_replicas if replica not in old]
        proofs = {**self._proofs, parse_entry(entry).slot: proof}
        tail = learn_requests(self._network_id, [entry], proofs)
        everything = learn_requests(self._network_id, [*self._history.entries, entry], proofs)
        # Former replicas learn that the log has moved, and may then evict it.
        former = [replica for replica in self._history.deciders if replica not in old]
        return [
            Decided(entry, proof),
            *(Send(replica, tail) for replica in (*old, *former) if replica not in new),
            *(Send(replica, everything) for replica in new),
        ]

    def _see(self, replica: str, ballot: log_pb2.Ballot) -> None:
        if ballot.round < ROUND_MAX:
            self._seen[replica] = max(self._seen[replica], ballot.round)

    def _round_of_a_majority(self) -> int:
        """The lowest round that a majority of acceptors reports not having exceeded.

        Using the highest reported round would let one faulty acceptor drive all proposers to the
        last possible round, so that the slot could never be decided.
        """
        return sorted(self._seen.values())[self._majority - 1]

    def _is_valid(self, entry: common_pb2.Signed) -> bool:
        """Whether an entry reported by an untrusted acceptor is valid."""
        try:
            check_entry(entry, self._history)
        except RemoteError:
            return False
        return True


def learn_requests(
    network_id: str,
    entries: Sequence[common_pb2.Signed],
    proofs: Mapping[int, log_pb2.Proof],
) -> tuple[log_pb2.LearnRequest, ...]:
    """Batches decided entries, in order, into messages of bounded size (or of a single entry).

    Stops before an entry without a proof, since no replica would accept it.
    """
    requests: list[log_pb2.LearnRequest] = []
    size = 0
    for entry in entries:
        proof = proofs.get(parse_entry(entry).slot)
        if proof is None:
            break
        size += len(entry.payload)
        if not requests or len(requests[-1].entries) == BATCH_ENTRIES or size > LEARN_BYTES_MAX:
            requests.append(log_pb2.LearnRequest(network_id=network_id))
            size = len(entry.payload)
        requests[-1].entries.append(entry)
        requests[-1].proofs.append(proof)
    return tuple(requests)
