"""When a job on facts is done, trains on or fails, and who may extend it."""

from __future__ import annotations

from dataclasses import replace

import pytest
from memory_wire import keypair_of

from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.log.jobs import (
    EXTENSIONS_MAX,
    FACTS_ASKED_MAX,
    Job,
    extended,
    queue_digest,
    sign_end,
    sign_extension,
    sign_job,
    submitter_of,
    void_job,
)
from p2pnet.log.moved_jobs import inherited_job
from p2pnet.training.fact_check import end_after
from p2pnet.v1.log_pb2 import Commit, FactCheck, Facts, JobBegin, JobEnd

NETWORK, DATASET = "a" * 32, "b" * 32
USER, ORCHESTRATOR, OTHER = map(keypair_of, ("user", "orchestrator", "other"))
CHECK = FactCheck(asked=60, known=16, loss=0.5)


@pytest.mark.parametrize(
    ("checks", "state", "said"),
    [
        ([(95, 0.1)], "done", "it knows 95 of 100 facts"),
        ([(0, 5.0)], None, ""),
        ([(94, 0.1)], None, ""),
        ([(20, 0.5), (20, 0.5)], None, ""),
        ([(20, 0.5), (20, 0.5), (21, 0.5)], None, ""),
        ([(0, 5.0), (0, 5.0), (0, 4.0)], None, ""),
        ([(90, 0.1), (90, 0.1)], "done", "it knows 90 of"),
        ([(89, 0.1)] * 3, "failed", "only 89 of 100 facts asked, under 90%, and more steps"),
        ([(0, 5.0), (0, 5.0), (0, float("nan"))], "failed", "did not help"),
        ([(known, 1.0) for known in range(EXTENSIONS_MAX + 1)], "failed", "too slowly"),
    ],
)
def test_a_job_trains_on_while_that_helps(checks: list, state: str | None, said: str) -> None:
    end = end_after([FactCheck(asked=100, known=known, loss=loss) for known, loss in checks])
    assert (end and end.state) == state
    assert end is None or (said in end.detail and len(end.detail) <= REASON_CHARS_MAX)


def running(**changes: object) -> Job:
    terms = {"epochs": 1, "batch_size": 8, "steps": 120, "facts": Facts(rows=[0, 1])} | changes
    begin = JobBegin(dataset=DATASET, **terms)
    return Job(USER.peer_id, sign_job(USER, NETWORK, 5, begin=begin), begin)


def why_void(signed, job: Job | None, step: int = 120) -> str:
    return void_job(signed, job, step, NETWORK, [ORCHESTRATOR.peer_id])


def test_an_extended_job_stays_its_submitters() -> None:
    job = running()
    stop = sign_end(USER, NETWORK, 6, job.signed, JobEnd(state="stopped"))
    signed = sign_extension(ORCHESTRATOR, NETWORK, job, CHECK)
    assert why_void(signed, job) == ""
    longer = Job(submitter_of(signed), signed, extended(job, CHECK))
    assert (longer.signer, longer.begin.done, longer.begin.steps) == (USER.peer_id, 120, 240)
    assert why_void(stop, longer) == ""
    assert queue_digest(longer.begin) == queue_digest(job.begin)


def test_only_its_orchestrator_extends_a_job_and_changes_nothing_else() -> None:
    job = running()
    signed, other_data = sign_extension(ORCHESTRATOR, NETWORK, job, CHECK), extended(job, CHECK)
    other_data.dataset = "c" * 32
    for statement, last in (
        (sign_extension(OTHER, NETWORK, job, CHECK), job),
        (sign_job(ORCHESTRATOR, NETWORK, 5, begin=other_data), job),
        (signed, replace(job, end=JobEnd(state="stopped"))),
        (signed, running(facts=None)),
        (signed, None),
    ):
        assert "only its orchestrator can extend" in why_void(statement, last)
    assert "at step 119 now" in why_void(signed, job, 119)


def test_a_job_that_moves_after_its_last_step_is_still_checked() -> None:
    for job, is_done in ((running(), False), (running(facts=None), True)):
        assert inherited_job(job, Commit(step=120)).HasField("end") == is_done


def test_facts_and_extensions_are_limited() -> None:
    longest = running(facts=Facts(rows=[0], checks=[CHECK] * EXTENSIONS_MAX))
    once_more = sign_extension(ORCHESTRATOR, NETWORK, longest, CHECK)
    many = running(facts=Facts(rows=range(FACTS_ASKED_MAX + 1))).signed
    for signed, last in ((once_more, longest), (many, None)):
        assert "invalid settings for checking facts" in why_void(signed, last)


def test_a_few_new_facts_count_among_many_that_were_known() -> None:
    check = FactCheck(asked=100, known=99, loss=0.1, new_asked=4, new_known=3)
    assert end_after([check]) is None
    detail = "it knows 99 of 100 facts asked (3 of 4 new)"
    assert end_after([check, check]) == JobEnd(state="done", detail=detail)
