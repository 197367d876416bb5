"""Finds a commit's jobs and validation score in a network's log. Sans-I/O."""

from __future__ import annotations

import math

from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.jobs import GRPO, begun, best_of, descriptors_of, resumes
from p2pnet.v1 import log_pb2


def known_entries(history: History) -> list[log_pb2.LogEntry]:
    """The entries of a log on peers, beginning with those that its checkpoint retains."""
    entries = [parse_entry(signed) for signed in history.entries]
    return [*map(parse_entry, entries[0].checkpoint.entries), *entries] if entries else []


def jobs_before(history: History, step: int) -> list[log_pb2.JobBegin]:
    """The jobs that began before a step, as far as the log still has them; the oldest first."""
    jobs: list[log_pb2.JobBegin] = []
    for entry in known_entries(history):
        inherited = entry.claim.genesis.inherited.job
        job = begun(entry.job.terms if entry.HasField("job") else inherited.begin)
        if job.dataset and job.after_step < step:
            if jobs and job.facts.submitter and resumes(job, jobs[-1]):
                jobs.pop()  # an extended job is listed once
            jobs.append(job)
    return jobs


def reward_job(history: History, step: int) -> log_pb2.JobBegin | None:
    """The job that trained a step, if it has a reward: then the step's loss is 1 less the mean."""
    return next(
        (job for job in jobs_before(history, step)[-1:] if job.objective.kind == GRPO), None
    )


def best_score(history: History) -> log_pb2.JobScore | None:
    """The best score of the last job, apart from those of undone steps."""
    if history.job is None or history.commit is None:
        return None
    latest = {score.step: score for score in history.job.all_scores}
    return best_of(score for step, score in latest.items() if step <= history.commit.step)


def comparable_scores(history: History) -> list[log_pb2.JobScore]:
    """The scores of the last job, and of earlier ones that were validated in the same way."""
    if history.job is None or history.commit is None:
        return []
    wanted, is_same = _validation_of(history.job.begin), False
    found: dict[int, log_pb2.JobScore] = {}
    for entry in known_entries(history):
        terms = log_pb2.JobTerms.FromString(entry.job.terms.payload)
        if terms.HasField("begin") or terms.HasField("run"):
            begin = begun(entry.job.terms)
            is_same = bool(begin.validation) and _validation_of(begin) == wanted
            if begin.steps:  # a revert may have undone later steps
                found = {at: found[at] for at in found if at <= begin.after_step + begin.done}
        elif terms.HasField("score") and is_same:
            found[terms.score.step] = terms.score
    found |= {score.step: score for score in history.job.all_scores}
    return [found[step] for step in sorted(found) if step <= history.commit.step]


def _validation_of(job: log_pb2.JobBegin) -> tuple[object, log_pb2.Objective]:
    """Each upload of the same data has another id, but a community's job also names its shards."""
    about = descriptors_of(job).get(job.validation)
    return job.validation if about is None else list(about.shards), job.objective


def score_of(history: History, step: int) -> log_pb2.JobScore | None:
    """The last finite score of the commit of a step, unless that commit was replaced since."""
    found = None
    for entry in known_entries(history):
        inherited = entry.claim.genesis.inherited
        scores = [*inherited.job.scores, inherited.score]
        if entry.HasField("job"):
            scores = [log_pb2.JobTerms.FromString(entry.job.terms.payload).score]
        if entry.HasField("commit") and entry.commit.step == step:
            found = None
        for score in scores:
            if step and score.step == step and math.isfinite(score.loss):
                found = score
    return found
