"""A log tells which data its weights have learned, also after compaction and in later networks."""

from __future__ import annotations

from typing import Any

import log_helpers as given
import pytest

from p2pnet.log.entries import PROVENANCE_JOBS_MAX
from p2pnet.log.history import History
from p2pnet.log.jobs import STOPPED, sign_job
from p2pnet.log.new_entries import new_checkpoint, new_commit, new_job_entry
from p2pnet.log.provenance import derived_provenance, has_learned, provenance_of
from p2pnet.v1 import log_pb2
from p2pnet.v1.data_pb2 import Withdrawal

A, CREATED_MS = given.key(1), 1000
MANIFEST = given.manifest(anybody=True, created_at_ms=CREATED_MS)


def dataset(number: int) -> str:
    return f"{number:032x}"


def withdrawn(number: int, created_at_ms: int = 1, at_ms: int = 10**6) -> list[Withdrawal]:
    times = {"created_at_ms": created_at_ms, "withdrawn_at_ms": at_ms}
    return [Withdrawal(dataset_id=dataset(number), was_accepted=True, **times)]


def new_log(**genesis: Any) -> History:
    log = History(given.network_of(MANIFEST))
    first = log_pb2.Genesis(graph=given.GRAPH, **genesis)
    assert log.add(given.claim(log, A, MANIFEST, genesis=first)) == ""
    return log


def train(log: History, number: int, *, commits: bool = True) -> None:
    """Adds a job of one step on a dataset, which begins at 2000 ms plus its number."""

    def state(**statement: Any) -> None:
        signed = sign_job(A, log.network_id, 2000 + number, **statement)
        assert log.add(new_job_entry(log, A, signed)) == ""

    step = log.commit.step if log.commit else 0
    terms = {"epochs": 1, "batch_size": 1, "steps": 1}
    state(begin=log_pb2.JobBegin(dataset=dataset(number), after_step=step, **terms))
    if commits:
        assert log.add(new_commit(log, A, step + 1, given.states(str(step)))) == ""
    state(end=log_pb2.JobEnd(state=STOPPED))


def test_only_jobs_that_changed_the_weights_count() -> None:
    log = new_log()
    train(log, 1)
    train(log, 2, commits=False)
    train(log, 3)
    train(log, 4, commits=False)
    for step, numbers in ((0, []), (1, [1]), (None, [1, 3])):
        found = provenance_of(log, step)
        assert [n for n in range(6) if has_learned(found, withdrawn(n))] == numbers


def test_compacted_jobs_may_have_read_whatever_was_accepted_then() -> None:
    log = new_log()
    train(log, 1)
    train(log, 2)
    assert log.add(new_checkpoint(log, A, 10**6)) == ""
    found = provenance_of(log)
    assert has_learned(found, withdrawn(1))
    assert has_learned(found, withdrawn(2, created_at_ms=3000))
    assert not has_learned(found, withdrawn(3, created_at_ms=3000))
    assert not has_learned(found, withdrawn(3, at_ms=CREATED_MS - 1))
    assert not has_learned(found, [Withdrawal(dataset_id=dataset(3), withdrawn_at_ms=10**6)])


@pytest.mark.parametrize("jobs", [1, PROVENANCE_JOBS_MAX + 1])
def test_later_network_inherits_it_within_a_limit(jobs: int) -> None:
    log = new_log()
    for number in range(jobs):
        train(log, number)
    found = provenance_of(new_log(inherited={"provenance": derived_provenance(log)}))
    assert len(found.jobs) == min(jobs, PROVENANCE_JOBS_MAX)
    assert all(has_learned(found, withdrawn(number)) for number in range(jobs))
    assert not has_learned(found, withdrawn(jobs, created_at_ms=3000))


def test_stored_network_without_provenance_may_have_learned_earlier_data() -> None:
    assert not has_learned(provenance_of(new_log()), withdrawn(1))
    moved = provenance_of(new_log(step=7, states=given.states()))
    assert has_learned(moved, withdrawn(1))
    assert not has_learned(moved, withdrawn(1, created_at_ms=CREATED_MS + 1))
