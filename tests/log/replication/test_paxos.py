"""Paxos: the rules of one acceptor, and how one proposer handles replies."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import log_helpers as given
import pytest
from log_helpers import dump

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, LocalError, MalformedError, RefusedError, RemoteError
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_commit
from p2pnet.log.replication import replica as log_replica_module
from p2pnet.log.replication.proposer import (
    Answered,
    Begin,
    Decided,
    Failed,
    Missed,
    Proposer,
    Send,
    learn_requests,
)
from p2pnet.log.replication.quorum import check_proof
from p2pnet.log.replication.replica import Event, LogReplica, Persist, Reply, Requested
from p2pnet.log.replication.replica_store import to_key
from p2pnet.v1 import common_pb2, log_pb2

A, B = given.key(1), given.key(2)
PAIRS = {given.key(number).peer_id: given.key(number) for number in range(11, 16)}
K1, K2, K3 = list(PAIRS)[:3]


def open_to_all(*log_replicas: str) -> common_pb2.Signed:
    return given.manifest(anybody=True, log_replicas=log_replicas or (K1, K2, K3))


OPEN = open_to_all()
NETWORK = given.network_of(OPEN)


def log_replica_of(name: str) -> LogReplica:
    return LogReplica(PAIRS[name])


def log_of(pair: KeyPair, *log_replicas: str, commits: int = 0) -> History:
    """A history with the given replicas, by default all three."""
    return given.claimed(pair, open_to_all(*log_replicas), commits=commits)


def prepare(pair: KeyPair, round_: int, slot: int = 1, network: str = NETWORK) -> Requested:
    ballot = log_pb2.Ballot(round=round_, proposer=pair.peer_id)
    request = log_pb2.PrepareRequest(network_id=network, slot=slot, ballot=ballot)
    if slot == 1:
        request.manifest.CopyFrom(OPEN)
    return Requested(pair.peer_id, request)


def accept(pair: KeyPair, round_: int, entry: common_pb2.Signed) -> Requested:
    ballot = log_pb2.Ballot(round=round_, proposer=pair.peer_id)
    slot = log_pb2.LogEntry.FromString(entry.payload).slot
    request = log_pb2.AcceptRequest(network_id=NETWORK, slot=slot, ballot=ballot, entry=entry)
    return Requested(pair.peer_id, request)


def learn(pair: KeyPair, history: History, first: int = 1) -> Requested:
    """A Learn request with the history's entries from a slot on."""
    proofs = given.proofs_of(history, PAIRS)
    request = log_pb2.LearnRequest(
        network_id=history.network_id,
        entries=history.entries[first - 1 :],
        proofs=[proofs[slot] for slot in range(first, history.next_slot)],
    )
    return Requested(pair.peer_id, request)


def ask(log_replica: LogReplica, event: Event) -> tuple[object, list[Persist]]:
    """Returns the reply, and the effects that must be persisted before it."""
    *persists, reply = log_replica.handle(event, 0.0)
    log_replica.check()
    assert isinstance(reply, Reply)
    assert all(isinstance(effect, Persist) for effect in persists)
    return reply.message, persists  # type: ignore[return-value]


def first_claim(pair: KeyPair, **more: Any) -> common_pb2.Signed:
    entry: common_pb2.Signed = given.claim(History(NETWORK), pair, OPEN, **more)
    return entry


# --- one acceptor ---


def test_promise_and_acceptance_are_persisted_before_the_reply() -> None:
    log_replica = log_replica_of(K1)
    reply, kept = ask(log_replica, prepare(A, 1))
    assert reply.promised
    assert len(kept) == 1
    reply, kept = ask(log_replica, accept(A, 1, first_claim(A)))
    assert reply.accepted
    assert len(kept) == 1
    reply, kept = ask(log_replica, accept(A, 1, first_claim(A)))  # the same message twice
    assert reply.accepted
    assert kept == []


def test_promise_is_binding_and_reports_the_accepted_entry() -> None:
    log_replica = log_replica_of(K1)
    ask(log_replica, prepare(A, 1))
    ask(log_replica, accept(A, 1, first_claim(A)))
    reply, _ = ask(log_replica, prepare(B, 2))
    assert (reply.promised, to_key(reply.accepted)) == (True, (1, A.peer_id))
    assert reply.entry == first_claim(A)
    reply, kept = ask(log_replica, accept(A, 1, first_claim(A)))
    assert (reply.accepted, to_key(reply.ballot), kept) == (False, (2, B.peer_id), [])
    assert not ask(log_replica, prepare(A, 1))[0].promised
    assert not ask(log_replica, prepare(B, 2))[0].promised  # never the same ballot twice


def test_decided_entry_is_reported_and_the_next_slot_opens() -> None:
    log_replica, history = log_replica_of(K1), log_of(A, commits=3)
    assert ask(log_replica, learn(A, history))[1] == [
        Persist(NETWORK, slot, dump(log_replica)[NETWORK, slot]) for slot in range(1, 5)
    ]
    reply, _ = ask(log_replica, prepare(B, 9, slot=2))
    assert (reply.decided, reply.entry) == (True, history.entries[1])
    assert ask(log_replica, prepare(B, 1, slot=5))[0].promised
    behind, kept = ask(log_replica, prepare(B, 1, slot=7))
    assert (behind, kept) == (log_pb2.PrepareReply(next_slot=5), [])
    read, _ = ask(
        log_replica, Requested("", log_pb2.ReadLogRequest(network_id=NETWORK, from_slot=3))
    )
    assert list(read.entries) == history.entries[2:]


def test_learning_stops_at_a_gap() -> None:
    log_replica, history = log_replica_of(K1), log_of(A, commits=2)
    ask(log_replica, learn(A, log_of(A)))
    assert ask(log_replica, learn(A, history, first=3))[1] == []
    assert len(ask(log_replica, learn(A, history))[1]) == 2


def test_replica_state_survives_a_restart() -> None:
    history = log_of(A, commits=2)
    log_replica, disk = log_replica_of(K1), {}
    for event in (
        learn(A, history),
        prepare(A, 3, slot=4),
        accept(A, 3, new_commit(history, A, 60, given.states())),
        prepare(B, 4, slot=4),
    ):
        for kept in ask(log_replica, event)[1]:
            disk[kept.network_id, kept.slot] = kept.data
    assert disk == dump(log_replica)
    again = LogReplica.load(PAIRS[K1], disk)
    assert dump(again) == disk
    reply, _ = ask(again, prepare(A, 3, slot=4))
    assert (reply.promised, to_key(reply.ballot)) == (False, (4, B.peer_id))
    assert to_key(reply.accepted) == (3, A.peer_id)


@pytest.mark.parametrize("damage", ["bytes", "gap", "entry"])
def test_error_names_the_damaged_record(damage: str) -> None:
    log_replica = log_replica_of(K1)
    ask(log_replica, learn(A, log_of(A, commits=2)))
    disk = dump(log_replica)
    if damage == "bytes":
        disk[NETWORK, 2] = b"\xff" + disk[NETWORK, 2]
    elif damage == "gap":
        del disk[NETWORK, 2]
    else:
        disk[NETWORK, 2] = disk[NETWORK, 3]
    with pytest.raises(LocalError, match=f"slot [23] of network {NETWORK} is damaged"):
        LogReplica.load(PAIRS[K1], disk)


def test_replica_refuses_invalid_requests() -> None:
    history = log_of(A, commits=1)
    log_replica = log_replica_of(K1)
    ask(log_replica, learn(A, history))
    later = log_of(A, commits=1)
    later.term = 5
    before = dump(log_replica)
    for event, kind, words in [
        (accept(A, 1, new_commit(later, A, 40, given.states())), ForgedError, "the last is 1"),
        (accept(B, 1, new_commit(history, B, 40, given.states())), ForgedError, "holds the claim"),
        (
            accept(A, 1, given.claim(later, A, OPEN, log_replicas=[K1])),
            ForgedError,
            "the next is 2",
        ),
        (prepare(A, 0, slot=3), MalformedError, "invalid round"),
        (prepare(A, 2**62 + 1, slot=3), MalformedError, "invalid round"),
        (prepare(A, 2**32, slot=3), MalformedError, "too far in the future"),
        (Requested(B.peer_id, prepare(A, 1, slot=3).request), MalformedError, "its sender's own"),
        (prepare(A, 1, network="x"), MalformedError, "not a network id"),
        (learn(A, log_of(B)), ForgedError, "two different entries"),
    ]:
        with pytest.raises(kind, match=words):
            log_replica.handle(event, 0.0)
        log_replica.check()
        assert dump(log_replica) == before


def test_only_granted_peers_may_write() -> None:
    closed = given.manifest(A, log_replicas=[K1])
    network = given.network_of(closed)
    log_replica = log_replica_of(K1)
    lesson = learn(A, given.claimed(A, closed)).request
    with pytest.raises(RefusedError, match="does not let"):
        log_replica.handle(Requested(B.peer_id, lesson), 0.0)
    ask(log_replica, Requested(A.peer_id, lesson))
    with pytest.raises(RefusedError, match="does not let") as refused:
        log_replica.handle(prepare(B, 1, slot=2, network=network), 0.0)
    assert refused.value.code == common_pb2.REFUSAL_CODE_NOT_GRANTED


def test_peer_that_the_log_does_not_name_refuses_to_replicate_it() -> None:
    other = open_to_all(K2, K3)
    claim = given.claim(History(given.network_of(other)), A, other, log_replicas=[K1])
    request = accept(A, 1, claim).request
    request.network_id = given.network_of(other)
    with pytest.raises(RefusedError, match="manifest names other replicas"):
        log_replica_of(K1).handle(Requested(A.peer_id, request), 0.0)
    stranger = log_replica_of(K1)
    ask(stranger, learn(A, log_of(A, K2, K3)))
    with pytest.raises(RefusedError, match="not a replica for that slot"):
        stranger.handle(prepare(A, 1, slot=2, network=given.network_of(other)), 0.0)


def forged_proofs() -> list[object]:
    history = log_of(A)
    fake = given.claim(history, A, OPEN, reason="fake")
    honest = given.proof_of(history, fake, PAIRS)
    cases: list[tuple[str, log_pb2.Proof | None]] = [("no proof", None)]
    alone = log_pb2.Proof()
    alone.CopyFrom(honest)
    del alone.votes[sorted(alone.votes)[0]]
    cases.append(("has 1 votes, but 3 replicas decide", alone))
    padded = log_pb2.Proof()
    padded.CopyFrom(alone)
    padded.votes[A.peer_id] = bytes(64)
    cases.append(("is not a replica", padded))
    forged = log_pb2.Proof()
    forged.CopyFrom(honest)
    forged.votes[sorted(forged.votes)[0]] = bytes(64)
    cases.append(("has an invalid signature of", forged))
    short = log_pb2.Proof()
    short.CopyFrom(honest)
    short.votes[sorted(short.votes)[0]] = b""
    cases.append(("has an invalid signature", short))
    moved = log_pb2.Proof()
    moved.CopyFrom(honest)
    moved.ballot.round = 2
    cases.append(("has an invalid signature of", moved))
    other = given.proof_of(history, given.claim(history, B, OPEN), PAIRS)
    cases.append(("has an invalid signature of", other))
    return [
        pytest.param(fake, proof, words, id=f"{n}-{words}")
        for n, (words, proof) in enumerate(cases)
    ]


@pytest.mark.parametrize(("fake", "proof", "words"), forged_proofs())
def test_log_cannot_be_extended_without_a_quorum(
    fake: common_pb2.Signed, proof: log_pb2.Proof | None, words: str
) -> None:
    """An orchestrator with the owner's grant signs arbitrary claims for itself."""
    history, log_replica = log_of(A), log_replica_of(K1)
    ask(log_replica, learn(A, history))
    before = dump(log_replica)
    request = log_pb2.LearnRequest(network_id=NETWORK, entries=[fake])
    if proof is None:
        words = "one proof each"
    else:
        request.proofs.append(proof)
    with pytest.raises(RemoteError, match=words):
        log_replica.handle(Requested(A.peer_id, request), 0.0)
    assert dump(log_replica) == before
    # A replica that reports it as decided does not mislead a proposer either.
    proposer = Proposer(
        B.peer_id,
        history,
        given.claim(history, B, OPEN),
        rng=random.Random(1),
        proofs={},
    )
    [send, *_] = proposer.handle(Begin(), 0.0)
    assert isinstance(send, Send)
    reply = log_pb2.PrepareReply(decided=True, entry=fake, proof=proof)
    assert proposer.handle(Answered(K1, send.requests[0], reply), 0.0) == []  # type: ignore[arg-type]


def test_refused_learn_request_uses_no_space() -> None:
    log_replica, lesson = log_replica_of(K1), learn(A, log_of(A))
    lesson.request.proofs[0].ballot.round = 7
    with pytest.raises(ForgedError, match="has an invalid signature of"):
        log_replica.handle(lesson, 0.0)
    assert log_replica.history(NETWORK) is None
    lesson.request.entries.extend([lesson.request.entries[0]] * log_replica_module.BATCH_ENTRIES)
    lesson.request.proofs.extend([lesson.request.proofs[0]] * log_replica_module.BATCH_ENTRIES)
    with pytest.raises(MalformedError, match="at most 32 entries"):
        log_replica.handle(lesson, 0.0)


def test_lagging_replica_is_caught_up_from_its_own_position() -> None:
    history = log_of(A, commits=99)
    proofs = given.proofs_of(history, PAIRS)
    entry = new_commit(history, A, 5000, given.states())
    proposer = Proposer(A.peer_id, history, entry, rng=random.Random(1), proofs=proofs)
    request = proposer.handle(Begin(), 0.0)[0].requests[0]  # type: ignore[union-attr]
    behind = log_pb2.PrepareReply(next_slot=90)
    [send] = proposer.handle(Answered(K1, request, behind), 0.0)  # type: ignore[arg-type]
    assert isinstance(send, Send)
    lesson, again = send.requests
    assert isinstance(lesson, log_pb2.LearnRequest)
    assert list(lesson.entries) == history.entries[89:]
    assert again == request


def test_vote_with_an_invalid_signature_is_ignored() -> None:
    history = log_of(A)
    entry = given.claim(history, B, OPEN)
    proposer = Proposer(B.peer_id, history, entry, rng=random.Random(1), proofs={})
    sends = proposer.handle(Begin(), 0.0)
    request = sends[0].requests[0]  # type: ignore[union-attr]
    promise = log_pb2.PrepareReply(promised=True, ballot=request.ballot)  # type: ignore[union-attr]
    accepts: Sequence[object] = ()
    for name in (K1, K2):
        accepts = proposer.handle(Answered(name, request, promise), 0.0)  # type: ignore[arg-type]
    proposal = accepts[0].requests[0]  # type: ignore[attr-defined]
    false = log_pb2.AcceptReply(accepted=True, ballot=request.ballot, vote=bytes(64))  # type: ignore[union-attr]
    for name in (K1, K2, K3):
        assert proposer.handle(Answered(name, proposal, false), 0.0) == []


# --- one proposer -------------------------------------------------------------


def run_quietly(
    proposer: Proposer, log_replicas: dict[str, LogReplica], dead: Sequence[str] = ()
) -> object:
    """Delivers every message immediately; returns the result."""
    queue: list[object] = list(proposer.handle(Begin(), 0.0))
    now, result = 0.0, None
    while True:
        while queue:
            effect = queue.pop(0)
            if isinstance(effect, Send):
                queue += exchange(proposer, log_replicas, effect, now, dead)
            else:
                result = effect
        deadline = proposer.deadline()
        if deadline is None:
            return result
        now = deadline
        queue += proposer.handle(Tick(), now)


def exchange(
    proposer: Proposer,
    log_replicas: dict[str, LogReplica],
    send: Send,
    now: float,
    dead: Sequence[str],
) -> Sequence[object]:
    for request in send.requests:
        if send.log_replica in dead:
            return missed(proposer, send, now)
        event = Requested(A.peer_id, request)
        try:
            reply = log_replicas[send.log_replica].handle(event, now)[-1]
        except RemoteError:
            return missed(proposer, send, now)
    if isinstance(request, log_pb2.LearnRequest):
        return []
    return proposer.handle(Answered(send.log_replica, request, reply.message), now)


def missed(proposer: Proposer, send: Send, now: float) -> Sequence[object]:
    last = send.requests[-1]
    if isinstance(last, log_pb2.LearnRequest):
        return []
    return proposer.handle(Missed(send.log_replica, last, "unreachable"), now)


def test_quorum_decides_an_entry_and_new_replicas_get_the_whole_log() -> None:
    history = given.claimed(A, OPEN)
    history.add(new_commit(history, A, 20, given.states(), log_replicas=[K1, K2]))
    history.add(new_commit(history, A, 40, given.states()))
    log_replicas = {name: log_replica_of(name) for name in (K1, K2, K3)}
    entry = new_commit(history, A, 60, given.states(), log_replicas=[K1, K3])
    # K1 and K2 do not have the log yet, and are caught up during the round.
    proofs = given.proofs_of(history, PAIRS)
    proposer = Proposer(A.peer_id, history, entry, rng=random.Random(1), proofs=proofs)
    result = run_quietly(proposer, log_replicas)
    assert isinstance(result, Decided)
    assert result.entry == entry
    check_proof(result.proof, entry, (K1, K2))
    for log_replica in log_replicas.values():
        known = log_replica.history(NETWORK)
        assert known is not None
        assert known.entries == [*history.entries, entry]


def test_former_replicas_learn_that_the_log_has_moved() -> None:
    history = History(NETWORK)
    history.add(first_claim(A, log_replicas=[K3]))
    log_replicas = {name: log_replica_of(name) for name in (K1, K2, K3)}
    for log_replica in log_replicas.values():
        ask(log_replica, learn(A, history))
    entry = new_commit(history, A, 20, given.states())
    proofs = given.proofs_of(history, PAIRS)
    proposer = Proposer(A.peer_id, history, entry, rng=random.Random(1), proofs=proofs)
    assert isinstance(run_quietly(proposer, log_replicas), Decided)
    for log_replica in log_replicas.values():
        known = log_replica.history(NETWORK)
        assert known is not None
        assert known.entries == [*history.entries, entry]


def test_proposer_tolerates_a_dead_minority_but_not_a_dead_majority() -> None:
    for dead, kind in (([K2], Decided), ([K1, K2], Failed)):
        log_replicas = {name: log_replica_of(name) for name in (K1, K2, K3)}
        proposer = Proposer(
            A.peer_id,
            History(NETWORK),
            first_claim(A),
            rng=random.Random(1),
            proofs={},
            rounds_max=4,
        )
        result = run_quietly(proposer, log_replicas, dead)
        assert isinstance(result, kind)
    assert isinstance(result, Failed)
    assert "not decided in 4 rounds: it takes 2 of 3 replicas" in result.reason


def test_late_proposer_adopts_the_accepted_entry() -> None:
    log_replicas = {name: log_replica_of(name) for name in (K1, K2, K3)}
    ours, theirs = first_claim(A), first_claim(B)
    # B's entry reached a quorum, but B crashed before announcing it.
    for name in (K1, K2):
        ask(log_replicas[name], prepare(B, 1))
        ask(log_replicas[name], accept(B, 1, theirs))
    proposer = Proposer(
        A.peer_id,
        History(NETWORK),
        ours,
        rng=random.Random(1),
        proofs={},
    )
    result = run_quietly(proposer, log_replicas)
    assert isinstance(result, Decided)
    assert result.entry == theirs


@pytest.mark.parametrize("order", [(K1, K2), (K2, K1)])
def test_accepted_entry_with_the_higher_ballot_is_proposed(
    order: Sequence[str],
) -> None:
    older, newer = first_claim(B), first_claim(given.key(3))
    log_replicas = {name: log_replica_of(name) for name in (K1, K2)}
    ask(log_replicas[K1], accept(B, 1, older))
    ask(log_replicas[K2], accept(given.key(3), 2, newer))
    proposer = Proposer(
        A.peer_id,
        History(NETWORK),
        first_claim(A),
        rng=random.Random(1),
        proofs={},
    )
    proposer.handle(Begin(), 0.0)
    proposer.handle(Tick(), 2.0)  # the first round times out
    sends: Sequence[object] = ()
    for round_ in (2, 3):
        now = proposer.deadline()
        assert now is not None
        request = prepare(A, round_).request
        proposer.handle(Tick(), now)
        for name in order:
            reply, _ = ask(log_replicas[name], Requested(A.peer_id, request))
            sends = proposer.handle(Answered(name, request, reply), now)  # type: ignore[arg-type]
        if sends:
            break
        proposer.handle(Tick(), now + 2.0)
    assert len(sends) == 3
    proposals = {send.requests[0].entry.payload for send in sends if isinstance(send, Send)}  # type: ignore[union-attr]
    assert proposals == {newer.payload}


def test_invalid_entry_is_not_proposed() -> None:
    history = log_of(A)
    entry = new_commit(history, B, 20, given.states())
    with pytest.raises(ForgedError, match="holds the claim"):
        Proposer(B.peer_id, history, entry, rng=random.Random(1), proofs={})
    empty = History(given.NETWORK)
    with pytest.raises(ValueError, match="in a store, not on peers"):
        Proposer(A.peer_id, empty, given.claim(empty, A), rng=random.Random(1), proofs={})


def test_long_history_is_sent_in_bounded_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    history = log_of(A, commits=30)
    proofs = given.proofs_of(history, PAIRS)
    one = len(history.entries[1].payload)
    monkeypatch.setattr("p2pnet.log.replication.proposer.LEARN_BYTES_MAX", 5 * one)
    lessons = learn_requests(NETWORK, history.entries, proofs)
    assert len(lessons) >= 6
    assert [entry for lesson in lessons for entry in lesson.entries] == history.entries
    assert all(sum(len(e.payload) for e in lesson.entries) <= 5 * one for lesson in lessons)
    assert [proof for lesson in lessons for proof in lesson.proofs] == list(proofs.values())
    del proofs[4]  # entries without a proof are not sent
    short = learn_requests(NETWORK, history.entries, proofs)
    assert [entry for lesson in short for entry in lesson.entries] == history.entries[:3]


@pytest.mark.parametrize("faulty", [K1, K2, K3])
def test_one_faulty_replica_cannot_exhaust_the_rounds(faulty: str) -> None:
    """It reports a promise for a ballot just below the maximum."""
    rounds: list[int] = []
    huge = log_pb2.Ballot(round=log_replica_module.ROUND_MAX - 1, proposer=B.peer_id)

    class FaultyReplica(LogReplica):
        def handle(self, event: Event, now: float) -> list[Any]:
            assert isinstance(event, Requested)
            if isinstance(event.request, log_pb2.PrepareRequest):
                rounds.append(event.request.ballot.round)
                return [Reply(log_pb2.PrepareReply(ballot=huge))]
            return [Reply(log_pb2.AcceptReply(ballot=huge))]

    log_replicas = {name: log_replica_of(name) for name in (K1, K2, K3)} | {
        faulty: FaultyReplica(PAIRS[faulty])
    }
    proposer = Proposer(
        A.peer_id, History(NETWORK), first_claim(A), rng=random.Random(1), proofs={}
    )
    sends = proposer.handle(Begin(), 0.0)
    for send in sends:  # in the first round only the faulty replica replies
        if isinstance(send, Send) and send.log_replica == faulty:
            exchange(proposer, log_replicas, send, 0.0, ())
    proposer.handle(Tick(), 2.0)
    assert isinstance(run_quietly(proposer, log_replicas), Decided)
    assert rounds == [1, 2]


def test_second_entry_under_one_ballot_gets_no_vote() -> None:
    log_replica = log_replica_of(K1)
    ask(log_replica, prepare(A, 1))
    ask(log_replica, accept(A, 1, first_claim(A)))
    with pytest.raises(ForgedError, match="two entries were proposed under one ballot"):
        log_replica.handle(accept(A, 1, first_claim(A, reason="another")), 0.0)
    assert ask(log_replica, prepare(B, 2))[0].entry == first_claim(A)
