"""A log whose replicas keep changing among the same machines has checkpoints of bounded size."""

from __future__ import annotations

import random

import log_helpers as given
import pytest

from p2pnet.errors import ForgedError
from p2pnet.log import compaction
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_checkpoint, new_commit, new_verdict
from p2pnet.log.replication.quorum import add_decided, add_proof, with_handovers
from p2pnet.v1 import common_pb2, log_pb2

PAIRS = {pair.peer_id: pair for pair in map(given.key, range(11, 15))}
MANIFEST = given.manifest(anybody=True, log_replicas=sorted(PAIRS)[:3])
WRITER = given.key(1)


class Log:
    """A history with the proofs of its entries."""

    def __init__(self) -> None:
        self.history = History(given.network_of(MANIFEST))
        self.proofs: dict[int, log_pb2.Proof] = {}
        self.decide(given.claim(self.history, WRITER, MANIFEST))

    def decide(self, signed: common_pb2.Signed) -> log_pb2.Proof:
        votes = given.proof_of(self.history, signed, PAIRS)
        proof = with_handovers(votes, signed, self.history, self.proofs)
        add_decided(signed, proof, self.history)
        add_proof(self.proofs, signed, proof)
        return proof

    def reconfigure(self, rng: random.Random) -> None:
        history, replicas = self.history, rng.sample(sorted(PAIRS), 3)
        if rng.random() < 0.5:
            self.decide(given.claim(history, WRITER, MANIFEST, log_replicas=replicas))
        else:
            step = history.next_slot
            self.decide(new_commit(history, WRITER, step, given.states(), log_replicas=replicas))

    def compact(self) -> tuple[common_pb2.Signed, log_pb2.Proof]:
        checkpoint = new_checkpoint(self.history, WRITER, now_ms=0)
        assert checkpoint is not None
        return checkpoint, self.decide(checkpoint)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.more
def test_checkpoints_stay_small_and_prove_their_replicas(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "CHECKPOINT_BYTES_MAX", 20_000)
    rng, log = random.Random(seed), Log()
    for month in range(8):
        for night in range(30):
            log.reconfigure(rng)
            if month < 2 and night == 15:  # an entry that stays, in the middle of a cycle
                verdict = log_pb2.Verdict(host=given.key(20 + month).peer_id)
                log.decide(new_verdict(log.history, WRITER, verdict))
        checkpoint, proof = log.compact()
        assert not log.history.is_long
        reader = History(log.history.network_id)
        add_decided(checkpoint, proof, reader)
        assert reader._state == log.history._state
    assert checkpoint.ByteSize() < 2 * compaction.CHECKPOINT_BYTES_MAX
    assert len(log.history.verdicts) == 2


def test_checkpoint_that_fits_keeps_every_reconfiguration() -> None:
    """Stored checkpoints do, and must match."""
    rng, log, changes = random.Random(0), Log(), 0
    for _ in range(30):
        before = log.history.log_replicas
        log.reconfigure(rng)
        changes += log.history.log_replicas != before
    assert len(log.compact()[1].handovers) == changes
    assert not log.history.is_long


def test_checkpoint_needs_the_proof_of_every_reconfiguration() -> None:
    rng, log = random.Random(0), Log()
    for _ in range(5):
        log.reconfigure(rng)
    checkpoint = new_checkpoint(log.history, WRITER, now_ms=0)
    assert checkpoint is not None
    votes = given.proof_of(log.history, checkpoint, PAIRS)
    with pytest.raises(ForgedError, match=r"reconfiguration in slot \d is lost"):
        with_handovers(votes, checkpoint, log.history, {})
    with pytest.raises(ForgedError, match="does not prove its replica set"):
        add_decided(checkpoint, votes, History(log.history.network_id))
    nested = log.decide(checkpoint)
    nested.handovers[min(nested.handovers)].handovers[1].CopyFrom(votes)
    with pytest.raises(ForgedError, match="a proof within a proof"):
        add_decided(checkpoint, nested, History(log.history.network_id))
