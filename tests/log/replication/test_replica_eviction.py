"""A replica's storage limits: strangers cannot fill it, and eviction keeps Paxos safe."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import log_helpers as given
import pytest
from log_helpers import dump

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, MalformedError, RefusedError, RemoteError
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_cancellation, new_closing, new_commit
from p2pnet.log.replication import reader as reading
from p2pnet.log.replication import replica_store
from p2pnet.log.replication.replica import (
    ROUND_AHEAD,
    ROUND_STEP,
    Event,
    Forget,
    LogReplica,
    Persist,
    Reply,
    Requested,
)
from p2pnet.log.replication.replica_store import LOG_KEPT_S
from p2pnet.v1 import common_pb2, log_pb2

ONE, TWO, THREE, FOUR = (given.key(number) for number in range(11, 15))
LOG_REPLICAS = [ONE, TWO, THREE]
PAIRS = {pair.peer_id: pair for pair in (*LOG_REPLICAS, FOUR)}
A = given.key(1)
OTHERS = [given.key(number) for number in range(20, 40)]


class DurableReplica:
    """A replica with its disk, from which it can be reloaded at any time."""

    def __init__(self, pair: KeyPair = ONE) -> None:
        self.pair = pair
        self.core = LogReplica(pair)
        self.disk: dict[tuple[str, int], bytes] = {}
        self.now = 0.0

    def __call__(self, event: Event) -> Any:
        effects = self.core.handle(event, self.now)
        self.core.check()
        for effect in effects:
            if isinstance(effect, Persist):
                self.disk[effect.network_id, effect.slot] = effect.data
            elif isinstance(effect, Forget):
                for name in [name for name in self.disk if name[0] == effect.network_id]:
                    if name[1]:
                        del self.disk[name]
        assert self.disk == dump(self.core)
        reply = effects[-1]
        assert isinstance(reply, Reply)
        return reply.message

    def again(self) -> None:
        """The same replica after a restart."""
        self.core = LogReplica.load(self.pair, self.disk)

    def kept(self) -> list[str]:
        return [history.network_id for history in self.core.histories()]


def network(number: int, *log_replicas: KeyPair, **more: Any) -> common_pb2.Signed:
    """The manifest of one of many networks."""
    names = given.keys_of(log_replicas or LOG_REPLICAS)
    if not more:
        more["anybody"] = True
    return given.manifest(log_replicas=names, nonce=b"%d" % number, **more)


def prepare(
    manifest: common_pb2.Signed, by: KeyPair = A, round_: int = 1, slot: int = 1, wall_ms: int = 0
) -> Requested:
    request = log_pb2.PrepareRequest(
        network_id=given.network_of(manifest),
        slot=slot,
        ballot=log_pb2.Ballot(round=round_, proposer=by.peer_id),
        manifest=manifest,
    )
    return Requested(by.peer_id, request, wall_ms)


def accept(entry: common_pb2.Signed, by: KeyPair = A, round_: int = 1) -> Requested:
    body = log_pb2.LogEntry.FromString(entry.payload)
    ballot = log_pb2.Ballot(round=round_, proposer=by.peer_id)
    request = log_pb2.AcceptRequest(
        network_id=body.network_id, slot=body.slot, ballot=ballot, entry=entry
    )
    return Requested(by.peer_id, request)


def first_claim(manifest: common_pb2.Signed, by: KeyPair = A, **more: Any) -> common_pb2.Signed:
    entry: common_pb2.Signed = given.claim(
        History(given.network_of(manifest)), by, manifest, **more
    )
    return entry


def learn(history: History) -> Requested:
    proofs = given.proofs_of(history, PAIRS)
    request = log_pb2.LearnRequest(
        network_id=history.network_id, entries=history.entries, proofs=list(proofs.values())
    )
    return Requested(A.peer_id, request)


def closed(manifest: common_pb2.Signed) -> History:
    history = given.claimed(A, manifest)
    end = new_cancellation(given.OWNER, history.network_id, "done", 1)
    history.add(new_closing(history, A, end))
    return history


def moved(manifest: common_pb2.Signed, *, shown: bool) -> History:
    """A log that moves from the first three replicas to the fourth."""
    history = History(given.network_of(manifest))
    history.add(given.claim(history, A, manifest, log_replicas=[FOUR.peer_id]))
    if shown:  # the fourth has decided a slot, so it has all earlier ones
        history.add(new_commit(history, A, 20, given.states()))
    return history


def read(kept: DurableReplica, network_id: str, from_slot: int = 1) -> log_pb2.ReadLogReply:
    reply: log_pb2.ReadLogReply = kept(
        Requested("", log_pb2.ReadLogRequest(network_id=network_id, from_slot=from_slot))
    )
    return reply


# --- admission ---


@pytest.mark.parametrize(
    ("event", "kind", "words"),
    [
        (prepare(network(1, TWO, THREE)), RefusedError, "names other replicas"),
        (prepare(network(1, anybody=False)), RefusedError, "does not let"),
        (Requested(A.peer_id, prepare(network(1)).request), ForgedError, "not that of network"),
    ],
    ids=["other replicas", "not granted", "another manifest"],
)
def test_first_promise_requires_the_owners_grant(
    event: Requested, kind: type[RemoteError], words: str
) -> None:
    if kind is ForgedError:
        event.request.manifest.CopyFrom(network(2))
    kept = DurableReplica()
    with pytest.raises(kind, match=words):
        kept(event)
    assert kept.disk == {}


def test_first_acceptance_requires_the_owners_grant() -> None:
    manifest = given.manifest(A, log_replicas=[ONE.peer_id])
    with pytest.raises(RefusedError, match="does not let"):
        DurableReplica()(accept(first_claim(manifest), by=OTHERS[0]))


def test_flood_of_promises_does_not_lock_others_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica_store, "LOGS_MAX", 8)
    monkeypatch.setattr(replica_store, "UNCLAIMED_MAX", 3)
    kept = DurableReplica()
    honest = network(0)
    kept(prepare(honest))
    kept(accept(first_claim(honest)))
    for number in range(3):
        kept(prepare(network(1 + number), by=OTHERS[0], round_=7))
    with pytest.raises(RefusedError, match="no more unclaimed logs"):
        kept(prepare(network(99), by=OTHERS[0]))
    for number in range(40):  # more than fit
        kept.now += 1.0
        kept(prepare(network(100 + number), by=OTHERS[number // 3 + 1], round_=8 + number))
    assert len(kept.kept()) == 8
    assert given.network_of(honest) in kept.kept()  # accepted entries are not evicted
    kept.again()
    late = network(200)
    assert not kept(prepare(late)).promised
    reply = kept(prepare(late, round_=100))
    assert reply.promised
    assert kept(accept(first_claim(late), round_=100)).accepted


@pytest.mark.parametrize("restart", [False, True])
def test_evicted_promise_remains_binding(monkeypatch: pytest.MonkeyPatch, restart: bool) -> None:
    """Its ballot raises the floor, below which no promise is made."""
    monkeypatch.setattr(replica_store, "LOGS_MAX", 1)
    first, second = network(1), network(2)
    low, high = OTHERS[0], OTHERS[1]
    kept = DurableReplica()
    assert kept(prepare(first, by=high, round_=9)).promised
    assert kept(prepare(second, by=high, round_=10)).promised
    assert kept.kept() == [given.network_of(second)]
    if restart:
        kept.again()
    # A request from a stalled proposer that has the promises of all other replicas.
    assert not kept(prepare(first, by=low, round_=8)).promised
    assert not kept(accept(first_claim(first, low), by=low, round_=8)).accepted
    assert kept(accept(first_claim(first, high), by=high, round_=9)).accepted


# --- ballots ------------------------------------------------------------------


def test_rounds_are_bounded_by_the_clock_and_never_exhausted() -> None:
    kept, wall_ms = DurableReplica(), 1_800_000_000_000
    manifest = network(1)
    ends, mine = max(OTHERS, key=lambda pair: pair.peer_id), min(OTHERS, key=lambda p: p.peer_id)
    highest = wall_ms + ROUND_AHEAD
    with pytest.raises(MalformedError, match="too far in the future"):
        kept(prepare(manifest, by=ends, round_=highest + 1, wall_ms=wall_ms))
    assert kept(prepare(manifest, by=ends, round_=highest, wall_ms=wall_ms)).promised
    assert not kept(prepare(manifest, by=mine, round_=highest, wall_ms=wall_ms)).promised
    assert kept(prepare(manifest, by=mine, round_=highest + 1, wall_ms=wall_ms + 1)).promised
    # A clock that jumps back, or is unset, does not lock proposers out.
    assert kept(prepare(manifest, by=mine, round_=highest + 2, wall_ms=0)).promised
    with pytest.raises(MalformedError, match="too far in the future"):
        kept(prepare(manifest, by=mine, round_=highest + 3 + ROUND_STEP, wall_ms=0))


# --- eviction ---


def full(monkeypatch: pytest.MonkeyPatch, *histories: History) -> DurableReplica:
    """A replica with these logs and no space for more."""
    kept = DurableReplica()
    for history in histories:
        kept(learn(history))
    monkeypatch.setattr(replica_store, "LOGS_MAX", len(histories))
    return kept


def test_closed_log_stays_readable_for_a_while_then_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ended, living = closed(network(1)), given.claimed(A, network(2))
    kept = full(monkeypatch, living, ended)
    kept.now = LOG_KEPT_S - 1.0
    with pytest.raises(RefusedError, match="maximum number of logs"):
        kept(prepare(network(3)))
    assert len(read(kept, ended.network_id).entries) == 2
    kept.now = LOG_KEPT_S
    assert len(read(kept, ended.network_id).entries) == 2
    assert kept(prepare(network(3))).promised
    assert kept.kept() == sorted([living.network_id, given.network_of(network(3))])
    for restart in (False, True):
        if restart:
            kept.again()
        for event in (
            Requested("", log_pb2.ReadLogRequest(network_id=ended.network_id)),
            prepare(network(1), round_=50),
            accept(first_claim(network(1), A, reason="again"), round_=50),
            learn(ended),
        ):
            with pytest.raises(RefusedError, match="owner has closed it") as refused:
                kept(event)
            assert refused.value.code == common_pb2.REFUSAL_CODE_CLOSED
    kept.now += 2 * LOG_KEPT_S
    kept(learn(given.claimed(A, network(4))))  # evicts the promise; the live log stays
    with pytest.raises(RefusedError, match="maximum number of logs"):
        kept(prepare(network(5), round_=9))


def test_moved_log_is_evicted_only_after_its_new_replicas_decide_a_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    alone = moved(network(1), shown=False)
    kept = full(monkeypatch, alone)
    kept.now = 5 * LOG_KEPT_S
    with pytest.raises(RefusedError, match="maximum number of logs"):
        kept(prepare(network(3)))
    shown = moved(network(1), shown=True)
    kept(learn(shown))
    kept.now += LOG_KEPT_S
    assert kept(prepare(network(3))).promised
    assert kept.kept() == [given.network_of(network(3))]
    kept.again()
    reply = read(kept, shown.network_id)
    assert (list(reply.entries), list(reply.log_replicas)) == ([], [FOUR.peer_id])
    # It never votes in slot 1 again, but may learn the log and become a replica again.
    for event in (
        prepare(network(1), round_=50),
        accept(first_claim(network(1), A, reason="another"), round_=50),
    ):
        with pytest.raises(RefusedError, match="does not keep that slot"):
            kept(event)
    # requests the earlier entries
    assert kept(prepare(network(1), slot=3, round_=50)).next_slot == 1
    back = History(shown.network_id)
    back.extend(shown.entries)
    back.add(new_commit(back, A, 40, given.states(), log_replicas=[ONE.peer_id]))
    kept.now += 1.0
    kept(learn(back))
    assert kept(prepare(network(1), slot=4, round_=1)).promised
    kept.again()
    assert list(read(kept, shown.network_id).entries) == back.entries


def test_evicting_an_undecided_entry_retires_its_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The entry may have been decided with this replica's vote, without its knowledge."""
    monkeypatch.setattr(replica_store, "LOGS_MAX", 1)
    kept, manifest = DurableReplica(), network(1)
    kept(prepare(manifest))
    kept(accept(first_claim(manifest)))
    with pytest.raises(RefusedError, match="maximum number of logs"):
        kept(prepare(network(2)))
    kept.now = LOG_KEPT_S
    assert kept(prepare(network(2))).promised
    kept.again()
    for event in (
        prepare(manifest, round_=9),
        accept(first_claim(manifest, A, reason="x"), round_=9),
        Requested("", log_pb2.ReadLogRequest(network_id=given.network_of(manifest))),
    ):
        with pytest.raises(RefusedError, match="does not keep that slot"):
            kept(event)
    kept(learn(given.claimed(A, manifest)))
    assert kept(prepare(manifest, slot=2)).promised


def test_space_is_freed_only_by_safe_evictions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ended, living = closed(network(1)), given.claimed(A, network(2))
    kept = DurableReplica()
    kept(learn(ended))
    kept(learn(living))
    monkeypatch.setattr(replica_store, "LOGS_BYTES_MAX", ended.size_bytes + living.size_bytes)
    more = given.claimed(A, network(2), commits=1)
    before = dict(kept.disk)
    with pytest.raises(RefusedError, match="no space left for logs"):
        kept(learn(more))
    assert kept.disk == before
    kept.now = LOG_KEPT_S
    kept(learn(more))
    assert kept.kept() == [living.network_id]


def test_one_network_leaves_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    greedy = given.claimed(A, network(1), commits=30)
    monkeypatch.setattr(replica_store, "LOGS_BYTES_MAX", greedy.size_bytes)
    kept = DurableReplica()
    kept(learn(greedy))  # learns as much as fits
    took = kept.core.history(greedy.network_id)
    assert took is not None
    assert 0.45 < took.size_bytes / greedy.size_bytes < 0.6
    with pytest.raises(RefusedError, match="no space left for logs"):
        kept(prepare_and_accept(kept, greedy, took.next_slot))
    for number in range(2, 6):
        modest = given.claimed(A, network(number))
        kept(learn(modest))
        assert modest.network_id in kept.kept()


def prepare_and_accept(kept: DurableReplica, history: History, slot: int) -> Requested:
    kept(prepare(network(1), slot=slot))
    return accept(history.entries[slot - 1])


def test_number_of_tombstones_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica_store, "GONE_LOGS_MAX", 1)
    kept = full(monkeypatch, closed(network(1)), closed(network(2)))
    kept.now = LOG_KEPT_S
    assert kept(prepare(network(3))).promised
    kept(accept(first_claim(network(3))))
    with pytest.raises(RefusedError, match="maximum number of logs"):
        kept(prepare(network(4)))
    assert len(kept.kept()) == 2


# --- readers ---


def answers(
    reader: reading.LogReader, effects: Sequence[object], peers: dict[str, DurableReplica]
) -> Sequence[object]:
    """Answers every request immediately; returns the other effects."""
    queue, rest = list(effects), []
    while queue:
        effect = queue.pop(0)
        if not isinstance(effect, reading.Ask):
            rest.append(effect)
            continue
        event: reading.Event
        try:
            event = reading.Answered(
                effect.log_replica, peers[effect.log_replica](Requested("", effect.request))
            )
        except (KeyError, RemoteError) as error:
            event = reading.Missed(effect.log_replica, str(error))
        queue += reader.handle(event, 0.0)
    return rest


def test_reader_with_only_the_manifest_finds_the_current_replicas(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    manifest = network(1)
    shown = moved(manifest, shown=True)
    peers = {pair.peer_id: DurableReplica(pair) for pair in (*LOG_REPLICAS, FOUR)}
    for peer in peers.values():
        peer(learn(shown))
    monkeypatch.setattr(replica_store, "LOGS_MAX", 1)
    for pair in LOG_REPLICAS:
        peers[pair.peer_id].now = LOG_KEPT_S
        peers[pair.peer_id](prepare(network(2)))
        assert read(peers[pair.peer_id], shown.network_id).log_replicas
    history = History(shown.network_id)
    reader = reading.LogReader(history, first=given.keys_of(LOG_REPLICAS))
    rest = answers(reader, reader.handle(reading.Begin(), 0.0), peers)
    assert history.entries == shown.entries
    assert isinstance(rest[-1], reading.Done)


def test_evicted_log_is_not_reported_as_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = {}
    for pair in LOG_REPLICAS:
        with monkeypatch.context() as patch:
            kept = DurableReplica(pair)
            kept(learn(closed(network(1))))
            patch.setattr(replica_store, "LOGS_MAX", 1)
            kept.now = LOG_KEPT_S
            kept(prepare(network(2)))
            peers[pair.peer_id] = kept
    history = History(given.network_of(network(1)))
    reader = reading.LogReader(history, first=given.keys_of(LOG_REPLICAS), rounds_max=1)
    [failed] = answers(reader, reader.handle(reading.Begin(), 0.0), peers)
    assert isinstance(failed, reading.Failed)
    assert "owner has closed it" in failed.reason


@pytest.mark.parametrize("faulty", ["endless", "nonsense"])
def test_endless_redirects_are_cut_off(faulty: str) -> None:
    rng = random.Random(1)
    reader = reading.LogReader(
        History(given.network_of(network(1))), first=given.keys_of(LOG_REPLICAS), rounds_max=1
    )
    queue = list(reader.handle(reading.Begin(), 0.0))
    asked = 0
    while queue:
        effect = queue.pop(0)
        if not isinstance(effect, reading.Ask):
            continue
        asked += 1
        reader.check()
        named = sorted(KeyPair.from_seed(rng.randbytes(32)).peer_id for _ in range(9))
        reply = log_pb2.ReadLogReply(log_replicas=named if faulty == "endless" else ["x"])
        queue += reader.handle(reading.Answered(effect.log_replica, reply), 0.0)
    assert asked == (3 + reading.FOLLOWED_MAX if faulty == "endless" else 3)
