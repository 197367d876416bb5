"""Carries a network's last job over to its successor on other trusted nodes. Sans-I/O.

The successor's genesis has the job with its scores and retained commits. If it was running, it is
*interrupted* there, and a governor's statement resumes it like any stopped job.
"""

from __future__ import annotations

from collections.abc import Iterator

from p2pnet.base.keys import parse_message
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.log.frozen import States
from p2pnet.log.jobs import (
    DONE,
    INTERRUPTED,
    RETAINED_MAX,
    SCORES_KEPT,
    STOPPED,
    Job,
    begun,
    best_of,
    needs_reference,
    open_job,
    submitter_of,
)
from p2pnet.log.loss_curve import LossCurve
from p2pnet.v1 import log_pb2, records_pb2

COMMITS_MAX = RETAINED_MAX + 3  # with the reference, and the best of a job and of those it resumes
# Every checkpoint embeds the genesis. With five holders, this many references take 1 MiB.
MOVED_STATES_MAX = 3000
NOT_RESUMED = "its network has moved to other trusted nodes: `p2pnet charter migrate` resumes it"


def inherited_job(job: Job, start: log_pb2.Commit) -> log_pb2.InheritedJob:
    """Describes a job for a successor that begins with the commit `start`."""
    end = None if job.is_unfinished else job.end
    if job.is_run:  # its program cannot follow it
        end = log_pb2.JobEnd(state=STOPPED)
    elif end is None and job.is_done_at(start.step):
        end = log_pb2.JobEnd(state=DONE)
    job = job.back_to(start.step)
    commits = sorted(_moved_commits(job, start.states), key=lambda commit: commit.step)
    return log_pb2.InheritedJob(
        begin=job.signed,
        end=end,
        scores=[score for score in job.all_scores if score.step <= start.step],
        commits=commits,
        losses=job.curve.to_proto(),
        untrained=start.untrained,
    )


def _moved_commits(job: Job, known: States) -> Iterator[log_pb2.Commit]:
    """Yields the reference and the best commit, then the latest others for which there is room."""
    best = job.inherited.best or job.best
    needed = [commit.step for commit in (job.reference, best and best[1]) if commit]
    room = MOVED_STATES_MAX
    for commit in sorted(job.kept, key=lambda each: (each.step not in needed, -each.step)):
        moved = moved_commit(commit, known)
        room -= len(moved.states)
        if commit.step in needed or room >= 0:
            yield moved


def moved_commit(commit: log_pb2.Commit, known: States) -> log_pb2.Commit:
    """A commit as a genesis with the `known` states inherits it: with the states that differ."""
    states = {
        vnode: ref
        for vnode, ref in commit.states.items()
        if vnode not in known or known[vnode].digest != ref.digest
    }
    return log_pb2.Commit(step=commit.step, states=states, unverified=commit.unverified)


def _whole_commit(moved: log_pb2.Commit, genesis: log_pb2.Genesis) -> log_pb2.Commit:
    states = {**genesis.states, **moved.states}
    return log_pb2.Commit(step=moved.step, states=states, unverified=moved.unverified)


def run_start_of(genesis: log_pb2.Genesis) -> log_pb2.Commit | None:
    """The commit from which the last run began, if a genesis inherits one."""
    start = genesis.inherited.run_start
    is_inherited = genesis.inherited.HasField("run_start") and start.step < genesis.step
    return _whole_commit(start, genesis) if is_inherited else None


def why_job_is_void(genesis: log_pb2.Genesis, manifest: records_pb2.Manifest) -> str:
    """Why the job that a genesis inherits is invalid; "" if it is valid, or there is none."""
    if not genesis.inherited.HasField("job"):
        return ""
    moved = genesis.inherited.job
    try:
        network_id = parse_message(log_pb2.JobTerms, moved.begin.payload).network_id
        open_job(moved.begin, network_id)
    except (MalformedError, ForgedError) as error:
        return str(error)
    if not manifest.predecessors or not begun(moved.begin).steps:
        return "a genesis inherits something other than a predecessor's job"
    if len(moved.scores) > SCORES_KEPT or len(moved.commits) > COMMITS_MAX:
        return "a genesis inherits too many scores or commits"
    if any(commit.step > genesis.step for commit in moved.commits):
        return "a genesis inherits a commit of a later step than its own"
    return ""


def job_of(genesis: log_pb2.Genesis) -> Job | None:
    """The job that a valid genesis inherits, if any."""
    if not genesis.inherited.HasField("job"):
        return None
    moved = genesis.inherited.job
    begin = begun(moved.begin)
    commits = {commit.step: _whole_commit(commit, genesis) for commit in moved.commits}
    best = best_of(score for score in moved.scores if score.step in commits)
    interrupted = log_pb2.JobEnd(state=INTERRUPTED, detail=NOT_RESUMED)
    return Job(
        signer=submitter_of(moved.begin),
        signed=moved.begin,
        begin=begin,
        end=moved.end if moved.HasField("end") else interrupted,
        scores=tuple(moved.scores),
        best=(best.loss, commits[best.step]) if best and begin.keep_best else None,
        last=tuple(commits.values())[-begin.keep_last :] if begin.keep_last else (),
        reference=commits.get(begin.after_step) if needs_reference(begin) else None,
        curve=LossCurve().extended(moved.losses, min(genesis.step, begin.after_step + begin.steps)),
    )
