"""Training jobs and runs, as signed statements in a network's log. Sans-I/O.

A *job* is detached: it continues after its submitter has left. A *run* is fed by a user's program,
and ends with that program.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_canonical, peer_id_of
from p2pnet.errors import ForgedError, MalformedError, NewerError, SpecError, reraised
from p2pnet.graph.lr_schedule import Schedule
from p2pnet.log.loss_curve import LossCurve
from p2pnet.records.datasets import open_dataset
from p2pnet.records.earlier_formats import convert_objective
from p2pnet.records.manifest import check_network_id
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2, records_pb2

JOB_ENDS = DONE, STOPPED, FAILED = ("done", "stopped", "failed")
BY_PROGRAM = "fed by a program"  # placeholder end state of an open run: no node feeds it
INTERRUPTED = "interrupted"  # likewise of a job whose network has moved, until it is resumed
DPO, GRPO = OBJECTIVES = ("dpo", "grpo")  # the kinds of `Objective`
STEPS_MAX = 2**53
RETAINED_MAX = 16  # commits that a job may retain
SCORES_KEPT = 1000
REHEARSED_PER_STEP_MAX = 1024
FACTS_ASKED_MAX = 100
EXTENSIONS_MAX = 4  # of a job on facts
_JOB_BYTES_MAX = 32 << 10  # with the descriptors of three datasets


@dataclass(frozen=True, slots=True)
class Inherited:
    """What a job takes over from the jobs that it resumes. The attributes are as in `Job`.

    Stored checkpoints may lack it, so it is kept apart from a job's own results; see
    `p2pnet.log.compaction.Format`.
    """

    scores: tuple[log_pb2.JobScore, ...] = ()
    best: tuple[float, log_pb2.Commit] | None = None
    last: tuple[log_pb2.Commit, ...] = ()

    def back_to(self, step: int) -> Inherited:
        """A copy without the commits after `step`, which were undone."""
        best = self.best if self.best is None or self.best[1].step <= step else None
        last = tuple(commit for commit in self.last if commit.step <= step)
        return replace(self, best=best, last=last)


NOTHING_INHERITED = Inherited()


@dataclass(frozen=True, slots=True)
class Job:
    """A training job, or a run.

    Attributes:
        signer: the peer id that started it; see `submitter_of`.
        end: None while nodes are running it.
        scores: the most recent validation scores.
        best, last: the retained commits: the one with the best score, and the latest ones.
        reference: the commit at its start, if it `needs_reference`.
        inherited: the results of the jobs that it resumes, until its own replace them.
        curve: its training loss, and that of those jobs, as far as this reader has seen it.
    """

    signer: str
    signed: common_pb2.Signed
    begin: log_pb2.JobBegin
    end: log_pb2.JobEnd | None = None
    scores: tuple[log_pb2.JobScore, ...] = ()
    best: tuple[float, log_pb2.Commit] | None = None
    last: tuple[log_pb2.Commit, ...] = ()
    reference: log_pb2.Commit | None = None
    inherited: Inherited = field(default=NOTHING_INHERITED, compare=False)
    curve: LossCurve = field(default=LossCurve(), compare=False)

    def resuming(self, earlier: Job, restorable: Mapping[int, log_pb2.Commit]) -> Job:
        """A copy of a new job with the results of the one that it resumes.

        Args:
            restorable: the network's retained commits, by step.
        """
        first, here = self.begin.after_step, self.begin.after_step + self.begin.done
        scores = {score.step: score for score in earlier.all_scores if score.step <= here}
        # `earlier.last` lacks a commit that was still being stored when that job was stopped.
        commits = [restorable[step] for step in sorted(restorable) if step > first]
        inherited = Inherited(
            scores=tuple(scores[step] for step in sorted(scores)),
            best=earlier.inherited.best or earlier.best,
            last=_last(commits, self.begin.keep_last),
        )
        if self.begin.objective.has_earlier_rules != earlier.begin.objective.has_earlier_rules:
            inherited = replace(inherited, scores=(), best=None)  # they are not comparable
        return replace(self, inherited=inherited, curve=earlier.curve)

    def scored(self, score: log_pb2.JobScore, commit: log_pb2.Commit | None) -> Job:
        """A copy with a new validation score for `commit`."""
        best, inherited = self.best, self.inherited
        is_best = self.begin.keep_best and (best is None or score.loss < best[0])
        if is_best and commit is not None and commit.step == score.step:
            best = score.loss, commit
            if inherited.best and (score.loss < inherited.best[0] or math.isnan(inherited.best[0])):
                inherited = replace(inherited, best=None)
        scores = (*self.scores, score)[-SCORES_KEPT:]
        return replace(self, scores=scores, best=best, inherited=inherited)

    def committed(self, commit: log_pb2.Commit) -> Job:
        """A copy with a new commit."""
        if needs_reference(self.begin) and commit.step == self.begin.after_step:
            return replace(self, reference=commit)  # a network's first job may precede its commit
        if commit.step > self.last_step:
            return self
        job = replace(self, curve=self.curve.extended(commit.losses, int(commit.step)))
        is_open = self.end is None or self.is_run
        if not (self.begin.keep_last and is_open):
            return job
        last = _last((*self.last, commit), self.begin.keep_last)
        earlier = _last(self.inherited.last, self.begin.keep_last - len(last))
        return replace(job, last=last, inherited=replace(self.inherited, last=earlier))

    def back_to(self, step: int) -> Job:
        """A copy without the commits after `step`, which were undone."""
        best = self.best if self.best is None or self.best[1].step <= step else None
        last = tuple(commit for commit in self.last if commit.step <= step)
        reference = self.reference if self.begin.after_step <= step else None
        return replace(
            self,
            best=best,
            last=last,
            reference=reference,
            inherited=self.inherited.back_to(step),
            curve=self.curve.back_to(step),
        )

    def follows_from(self, signed: common_pb2.Signed) -> bool:
        """Whether a statement started or ended this job, or is a score that it still records."""
        terms = log_pb2.JobTerms.FromString(signed.payload)
        if terms.HasField("end"):
            return terms.end == self.end
        if terms.HasField("score") and self.scores:
            best = 0 if self.best is None else self.best[1].step
            return terms.score.step >= self.scores[0].step or terms.score.step == best
        return signed == self.signed

    @property
    def is_run(self) -> bool:
        """Whether it is fed by a program, which may have been interrupted and may resume."""
        return self.end is not None and self.end.state == BY_PROGRAM

    @property
    def is_unfinished(self) -> bool:
        """Whether nodes are running it, or were when its network moved."""
        return self.end is None or self.end.state == INTERRUPTED

    @property
    def is_done(self) -> bool:
        """Whether it has ended with all its steps trained."""
        return self.end is not None and self.end.state == DONE

    @property
    def all_scores(self) -> tuple[log_pb2.JobScore, ...]:
        """The most recent validation scores, including the inherited ones."""
        return (*self.inherited.scores, *self.scores)[-SCORES_KEPT:]

    @property
    def kept(self) -> tuple[log_pb2.Commit, ...]:
        """The commits that this job retains, the earliest first."""
        best = [each[1] for each in (self.inherited.best, self.best) if each]
        reference = [] if self.reference is None else [self.reference]
        found = {
            commit.step: commit for commit in (*reference, *self.inherited.last, *self.last, *best)
        }
        return tuple(found[step] for step in sorted(found))

    @property
    def last_step(self) -> int:
        return int(self.begin.after_step + self.begin.steps)

    def is_done_at(self, step: int) -> bool:
        """Whether nothing is left to do after a step. Facts are checked after the last one."""
        return step >= self.last_step and not self.begin.HasField("facts")


def _last(commits: Sequence[log_pb2.Commit], count: int) -> tuple[log_pb2.Commit, ...]:
    return tuple(commits[-count:]) if count else ()


def best_of(scores: Iterable[log_pb2.JobScore]) -> log_pb2.JobScore | None:
    """The first score with the lowest loss; None if no loss is a number."""
    comparable = (score for score in scores if not math.isnan(score.loss))
    return min(comparable, key=lambda score: score.loss, default=None)


def datasets_of(begin: log_pb2.JobBegin) -> list[str]:
    """The ids of the datasets that a job reads."""
    return list(filter(None, (begin.dataset, begin.validation, begin.rehearsal.dataset)))


def descriptors_of(begin: log_pb2.JobBegin) -> dict[str, records_pb2.Dataset]:
    """The descriptors that a job's statement carries, by their datasets' ids."""
    return {each.dataset_id: each.about for each in map(open_dataset, begin.descriptors)}


def has_own_loss(begin: log_pb2.JobBegin) -> bool:
    """Whether a job trains by another loss than its network's, so that hosts load an objective."""
    return begin.HasField("objective") or begin.HasField("rehearsal")


def needs_reference(begin: log_pb2.JobBegin) -> bool:
    """Whether a job's loss compares the model with its weights at the job's start."""
    return begin.objective.kind == DPO or begin.HasField("rehearsal")


def resumes(later: log_pb2.JobBegin, earlier: log_pb2.JobBegin) -> bool:
    """Whether a job trains the remaining steps of the job before it, or extends that."""
    has_its_steps = later.steps == earlier.steps or bool(later.facts.checks)
    return bool(later.done) and later.after_step == earlier.after_step and has_its_steps


def extended(job: Job, check: log_pb2.FactCheck) -> log_pb2.JobBegin:
    """The terms with which a job on facts trains on after its last step.

    They double its length, so the default schedule decays anew from the full learning rate.
    """
    begin = copy(job.begin)
    begin.done, begin.steps, begin.epochs = begin.steps, 2 * begin.steps, 2 * begin.epochs
    begin.facts.checks.append(check)
    begin.facts.submitter = job.signer
    return begin


def extends(begin: log_pb2.JobBegin, job: Job | None) -> bool:
    """Whether some terms are those of a running job, `extended`."""
    if job is None or job.end is not None or not (job.begin.facts.rows and begin.facts.checks):
        return False
    return begin.epochs == 2 * job.begin.epochs and begin == extended(job, begin.facts.checks[-1])


def submitter_of(signed: common_pb2.Signed) -> str:
    """The peer whose job a valid statement starts: its signer, unless it is an extension."""
    return begun(signed).facts.submitter or peer_id_of(signed.public_key)


def queue_digest(begin: log_pb2.JobBegin) -> bytes:
    """Identifies a job for those that are queued after it, also once its network has moved.

    It covers the digest of the job that this one waits for, so jobs cannot wait in a cycle.
    """
    first_steps = begin.steps >> len(begin.facts.checks)  # before it was `extended`
    terms = f"{begin.dataset} {begin.after_step} {first_steps} "
    return keys.sha256(terms.encode() + begin.after.digest)


def begun(signed: common_pb2.Signed) -> log_pb2.JobBegin:
    """The parameters of the job or run that a statement starts; not validated."""
    return _begin_in(log_pb2.JobTerms.FromString(signed.payload))


def _begin_in(terms: log_pb2.JobTerms) -> log_pb2.JobBegin:
    """Also converts it in place, if an earlier release has signed it."""
    begin = terms.begin if terms.HasField("begin") else terms.run
    convert_objective(begin.objective)
    return begin


def add_rollouts(totals: pnode_pb2.RolloutTotals, part: pnode_pb2.RolloutTotals) -> None:
    """Adds to the totals. Counts saturate, since a peer may have stated any."""
    for count, value in part.ListFields():
        setattr(totals, count.name, min(getattr(totals, count.name) + value, STEPS_MAX))


def schedule_of(begin: log_pb2.JobBegin) -> Schedule:
    """A job's learning-rate schedule; not validated."""
    if not begin.HasField("schedule"):
        return Schedule()
    given = begin.schedule
    return Schedule(given.kind, int(given.warmup), int(given.every), given.factor)


class _Settings(NamedTuple):
    """The training settings that result from a sequence of statements."""

    scheduled: log_pb2.JobBegin | None = None  # the job with a learning-rate schedule
    lr: float | None = None  # overrides the spec's


def _settings(signed: Sequence[common_pb2.Signed]) -> _Settings:
    found = _Settings()
    for each in signed:
        terms = log_pb2.JobTerms.FromString(each.payload)
        if terms.HasField("begin") or terms.HasField("run"):
            begin = _begin_in(terms)
            lr = begin.lr if begin.HasField("lr") else found.lr
            found = _Settings(begin if schedule_of(begin).changes else None, lr)
        elif terms.HasField("end") and terms.end.state != DONE:
            found = found._replace(scheduled=None)
    return found


@dataclass(frozen=True)
class TrainingTerms:
    """The signed statements of a log that currently affect how hosts train.

    They are sent unchanged to hosts and to verifiers. All code that computes a step reads its
    settings here, so a new setting touches only `_settings` and the method that returns it.

    The other attributes are for DiLoCo's inner steps.

    Attributes:
        share: scales the learning rate.
        at_step: unless it is 0, it replaces the step in the schedule.
        vocabulary: matrices with this many rows use Coupled Adam.
    """

    signed: tuple[common_pb2.Signed, ...] = ()
    share: float = 1.0
    at_step: int = 0
    vocabulary: int = 0

    def after(self, statement: common_pb2.Signed) -> TrainingTerms:
        """A copy with the log's next statement added, and superseded ones removed."""
        statements = (*self.signed, statement)
        settings = _settings(statements)
        if settings == self._found:
            return self
        for each in statements:
            rest = tuple(other for other in statements if other is not each)
            if _settings(rest) == settings:
                statements = rest
        return TrainingTerms(statements)

    @cached_property
    def _found(self) -> _Settings:
        return _settings(self.signed)

    @property
    def lr(self) -> float | None:
        """The base learning rate that a job has set in place of the spec's, if any."""
        return self._found.lr

    def optimizer(self, config: Mapping[str, Any], step: int) -> dict[str, Any]:
        """The optimizer's config for a step, given the config in the network's spec."""
        (job, lr), step = self._found, self.at_step or step
        lr = config["lr"] if lr is None else lr
        if job is not None and 1 <= (number := step - int(job.after_step)) <= job.steps:
            lr *= schedule_of(job).rate(number, job.steps)
        return {**config, "lr": lr * self.share}


NO_TERMS = TrainingTerms()  # train as the spec says


def open_terms(signed: Sequence[common_pb2.Signed], network_id: str) -> TrainingTerms:
    """Verifies the training terms that an orchestrator sent; raises as `open_job`."""
    for each in signed:
        open_job(each, network_id)
    return TrainingTerms(tuple(signed))


@dataclass(frozen=True, slots=True)
class OpenJob:
    """A job that this node has to feed, and the network that it trains.

    `waits` reports to the network's status why the job is blocked, or "" once it is not.
    Thread-safe.
    """

    network_id: str
    name: str
    vnodes: tuple[str, ...]
    manifest: common_pb2.Signed
    term: int
    job: Job
    waits: Callable[[str], object]


def open_job(signed: common_pb2.Signed, network_id: str) -> tuple[str, log_pb2.JobTerms]:
    """Parses and verifies a job statement; returns its signer and its content.

    Raises:
        MalformedError: not a job statement.
        ForgedError: the signature is invalid, or it is for another network.
    """
    terms = parse_canonical(log_pb2.JobTerms, signed.payload, _JOB_BYTES_MAX)
    signer = keys.verify(keys.JOB, signed)
    if terms.network_id != network_id:
        raise ForgedError(f"a job is for network {terms.network_id[:64]!r}")
    is_score = terms.HasField("score") and terms.score.step <= STEPS_MAX
    if terms.HasField("begin") or terms.HasField("run"):
        _check_begin(_begin_in(terms), is_run=terms.HasField("run"))
    elif not (is_score or terms.end.state in JOB_ENDS):
        raise MalformedError("a job statement is not a start, an end or a score")
    return signer, terms


def _check_begin(begin: log_pb2.JobBegin, *, is_run: bool) -> None:
    """Raises MalformedError for invalid parameters. A run has no dataset: its program feeds it."""
    if not 0 <= begin.lr < math.inf:
        raise MalformedError("a learning rate is a number of at least 0")
    if is_run and begin == log_pb2.JobBegin(lr=begin.lr):
        return
    if is_run == bool(begin.dataset) or (is_run and begin.validation):
        raise MalformedError("a job must name its data, and a run must not")
    for dataset in datasets_of(begin):
        check_network_id(dataset)
    if begin.HasField("after"):
        check_network_id(begin.after.network_id)
    if len(begin.descriptors) > 2 + begin.HasField("rehearsal") or any(
        open_dataset(signed).dataset_id not in datasets_of(begin) for signed in begin.descriptors
    ):
        raise MalformedError("a job has the descriptor of a dataset that it does not use")
    with reraised(SpecError, as_=MalformedError):
        schedule_of(begin).check()
    is_left = begin.done < begin.steps + begin.HasField("facts")  # perhaps only their check
    if not (begin.epochs and begin.batch_size and is_left and 0 < begin.steps <= STEPS_MAX):
        raise MalformedError("a job has no epochs, batches or steps")
    is_validated = is_run or bool(begin.validation) == bool(begin.validate_every)
    if not is_validated or begin.keep_last > RETAINED_MAX:
        raise MalformedError("a job has invalid validation settings, or retains too many commits")
    if begin.HasField("objective") and begin.objective.kind not in OBJECTIVES:
        raise NewerError("a job's objective")
    if begin.HasField("rehearsal"):
        check_network_id(begin.rehearsal.dataset)
        is_sized = 0 < begin.rehearsal.per_step <= REHEARSED_PER_STEP_MAX
        if is_run or begin.HasField("objective") or not is_sized:
            raise MalformedError("a job has invalid settings for rehearsal")
    if begin.HasField("facts"):
        facts = begin.facts
        is_sized = 0 < len(facts.rows) <= FACTS_ASKED_MAX and len(facts.checks) <= EXTENSIONS_MAX
        is_sized = is_sized and len(facts.new_rows) <= len(facts.rows)
        if is_run or begin.HasField("objective") or not is_sized:
            raise MalformedError("a job has invalid settings for checking facts")


def sign_job(
    key: KeyPair,
    network_id: str,
    issued_at_ms: int,
    *,
    begin: log_pb2.JobBegin | None = None,
    end: log_pb2.JobEnd | None = None,
    score: log_pb2.JobScore | None = None,
    run: log_pb2.JobBegin | None = None,
) -> common_pb2.Signed:
    """Signs a statement that starts, ends or scores a job, or starts a run."""
    terms = log_pb2.JobTerms(
        network_id=network_id, issued_at_ms=issued_at_ms, begin=begin, end=end, score=score, run=run
    )
    return key.sign(keys.JOB, terms.SerializeToString(deterministic=True))


def sign_end(
    key: KeyPair, network_id: str, now_ms: int, start: common_pb2.Signed, end: log_pb2.JobEnd
) -> common_pb2.Signed:
    """Signs the end of the job that `start` began, even if the signer's clock is behind."""
    begun_ms = log_pb2.JobTerms.FromString(start.payload).issued_at_ms
    return sign_job(key, network_id, max(now_ms, begun_ms), end=end)


def sign_extension(
    key: KeyPair, network_id: str, job: Job, check: log_pb2.FactCheck
) -> common_pb2.Signed:
    """Signs that a job trains on. It keeps its time, so that a request to stop it stays valid."""
    begun_ms = log_pb2.JobTerms.FromString(job.signed.payload).issued_at_ms
    return sign_job(key, network_id, begun_ms, begin=extended(job, check))


def void_job(
    signed: common_pb2.Signed, last: Job | None, here: int, network_id: str, others: Sequence[str]
) -> str:
    """Why a job statement is void; "" if it is valid.

    Args:
        last: the previous job.
        here: the last commit's step.
        others: the peer ids of the owner and the orchestrator, which may also end a job.

    Raises:
        NewerError: this version cannot interpret the statement, and must not train without it.
    """
    try:
        author, terms = open_job(signed, network_id)
    except NewerError:
        raise
    except (MalformedError, ForgedError) as error:
        return str(error)
    if terms.HasField("begin") or terms.HasField("run"):
        begin = _begin_in(terms)
        if begin.facts.submitter:
            if author not in others or not extends(begin, last):
                return "only its orchestrator can extend a job, and only a running one on facts"
        elif last is not None and last.end is None:
            return "another job trains the network: wait until it is done, or stop it"
        if begin.steps and (expected := begin.after_step + begin.done) != here:
            return f"the network is at step {here} now, not {expected}: try again"
        return ""
    if last is None or not (last.end is None or last.is_run):
        return "no job trains the network"
    if terms.HasField("score"):
        scorers = (last.signer,) if last.is_run else others
        return "" if author in scorers else "only a job's orchestrator or feeder can score it"
    if terms.issued_at_ms < log_pb2.JobTerms.FromString(last.signed.payload).issued_at_ms:
        return "the request to stop is for an earlier job"
    if author not in (last.signer, *others):
        return "only a job's submitter, the network's owner or a governor can end it"
    if terms.end.state == DONE and here < last.last_step < STEPS_MAX:
        return f"a job is done with step {last.last_step}, but the network is at {here}"
    return ""
