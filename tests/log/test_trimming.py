"""Checkpoints stay small however long a network trains, and stored ones stay readable."""

from __future__ import annotations

import log_helpers as given
import pytest
from random_log import DATASET, RandomLog

from p2pnet.log import compaction, jobs, verdicts
from p2pnet.log.compaction import Format
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_checkpoint, new_job_entry, new_verdict
from p2pnet.log.verdicts import QUARANTINE_MS, lift_of, quarantine_ends, unexpired
from p2pnet.v1 import common_pb2, log_pb2

A, NOW_MS = given.key(1), 10**12


def verdict(number: int, age_ms: int = 0, padding: int = 0) -> log_pb2.Verdict:
    return log_pb2.Verdict(
        host=given.key(number).peer_id,
        ip_group=f"group {number}",
        version=NOW_MS - age_ms,
        reports=[common_pb2.Signed(payload=bytes(padding))],
    )


def with_verdicts(*logged: log_pb2.Verdict) -> History:
    history = given.claimed(A, commits=2)
    for each in logged:
        history.add(new_verdict(history, A, each))
    return history


def compact(history: History, now_ms: int = NOW_MS) -> common_pb2.Signed:
    signed = new_checkpoint(history, A, now_ms)
    assert signed is not None
    assert history.add(signed) == ""
    return signed


def test_expired_and_lifted_verdicts_leave_the_log() -> None:
    expired, recent = verdict(2, QUARANTINE_MS), verdict(3, QUARANTINE_MS - 1)
    lifted, again = verdict(4, 9), verdict(4)
    history = with_verdicts(expired, recent, lifted, lift_of(lifted), again)
    replica, late = history.copy(), History(given.NETWORK)
    signed = compact(history)
    assert replica.add(signed) == late.add(signed) == ""
    assert history.verdicts == replica.verdicts == late.verdicts == (recent, again)
    assert not history.is_long
    compact(history, NOW_MS + QUARANTINE_MS)
    assert not history.verdicts


def test_a_hosts_verdict_lengthens_its_next_quarantine_for_a_while() -> None:
    logged = [log_pb2.Verdict(host=A.peer_id, step=5)]
    forgotten = quarantine_ends(logged)[A.peer_id] + verdicts.REMEMBERED_STEPS
    assert unexpired(logged, forgotten - 1, 2 * NOW_MS)
    assert not unexpired(logged, forgotten, 0)


def test_padded_evidence_cannot_fill_a_checkpoint() -> None:
    logged = [verdict(number, padding=32 << 10) for number in range(2, 132)]
    history = with_verdicts(*logged)
    assert history.checkpoint(0, Format.UNTRIMMED).ByteSize() > compaction.WRITTEN_BYTES_MAX
    assert compact(history).ByteSize() < compaction.CHECKPOINT_BYTES_MAX
    assert history.verdicts == tuple(logged[-32:])


def test_repeated_scores_leave_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stored log may have every copy that a stranger sent."""
    for module in (jobs, compaction):
        monkeypatch.setattr(module, "SCORES_KEPT", 3)
    history = given.claimed(A, commits=1)
    begin = log_pb2.JobBegin(dataset=DATASET, epochs=1, batch_size=8, after_step=20, steps=9)
    score = jobs.sign_job(A, given.NETWORK, 2, score=log_pb2.JobScore(step=20, loss=1.0))
    for signed in (jobs.sign_job(A, given.NETWORK, 1, begin=begin), *[score] * 20):
        assert history.add(new_job_entry(history, A, signed)) == ""
    job = history.job
    assert len(parse_entry(compact(history)).checkpoint.entries) == 2 + 1 + 3
    assert history.job == job


def test_a_stored_untrimmed_checkpoint_is_accepted_as_it_is() -> None:
    logged = verdict(2, QUARANTINE_MS), verdict(3), lift_of(verdict(3))
    history = with_verdicts(*logged)
    assert history.add(given.stored_checkpoint(history, A, Format.UNTRIMMED)) == ""
    assert (history.verdicts, history.is_long) == (logged, False)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.more
def test_trimming_preserves_the_state(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (jobs, compaction):
        monkeypatch.setattr(module, "SCORES_KEPT", 2)
    life = RandomLog(seed, 3)
    for _ in range(8):
        for _ in range(20):
            life.grow()
        before = life.history._state
        signed = new_checkpoint(life.history, life.key, NOW_MS)
        if signed is None:
            assert life.history.checkpoint(0, Format.UNTRIMMED) is None
            continue
        late = History(life.history.network_id)
        assert life.add(signed)
        late.add(signed)
        assert late._state == life.history._state == before
