"""Starts and resumes runs that the user's program feeds or follows.

What hosts and other users need to know of a run is a signed statement in the network's log, like
that of a job. What only this user needs, in order to resume, is a file in the data directory.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

import numpy as np

from p2pnet.base.datadir import write_private
from p2pnet.base.versions import VERSION
from p2pnet.client import datasets
from p2pnet.client.callbacks import Callback
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.log_reading import read_log
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.session import Session
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.lr_schedule import CONSTANT, COSINE
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import (
    BY_PROGRAM,
    DONE,
    GRPO,
    STEPS_MAX,
    STOPPED,
    begun,
    schedule_of,
    submitter_of,
)
from p2pnet.records.earlier_formats import earlier_objectives
from p2pnet.training import jobs
from p2pnet.training.commits import undo_run
from p2pnet.training.epochs import EpochBatches
from p2pnet.training.evaluation import evaluate
from p2pnet.training.feeder.drivers import RunProgress
from p2pnet.training.feeder.step_queue import StepQueue
from p2pnet.training.loop import TrainingLoop
from p2pnet.training.small_jobs import automatic_options
from p2pnet.v1 import log_pb2, orchestrator_pb2

logger = logging.getLogger(__name__)

_RESUME_FILE_BYTES_MAX = 4096
_GRPO_SIZES_OF_0_3 = {"batch_size": 8, "group_size": 8, "reply_length": 256}  # its defaults


class ResumeFile:
    """Records this user's unfinished run on a network, if the client has a data directory."""

    def __init__(self, network: NetworkHandle) -> None:
        # A run outlasts a change of a community's trusted nodes.
        self._name = network.name
        self._path = network.runs and network.runs / network.info.lineage[-1]

    def read(self) -> Mapping[str, Any]:
        """Returns `what` (the run's digest) and `after_step`, or {} if there is no such run."""
        try:
            if self._path is None or self._path.stat().st_size > _RESUME_FILE_BYTES_MAX:
                return {}
            saved = json.loads(self._path.read_bytes())
        except (OSError, ValueError):  # the run can only start over
            return {}
        return saved if isinstance(saved, dict) and isinstance(saved.get("after_step"), int) else {}

    def write(self, digest: str, after_step: int) -> None:
        """Replaces the record, unless it is of the same run. Raises ResourceError."""
        saved = self.read()
        if self._path and (saved.get("what"), saved.get("after_step")) != (digest, after_step):
            record = json.dumps({"what": digest, "after_step": after_step, "version": VERSION})
            write_private(self._path, record.encode())

    def report_new_run(self, digest: str, step: int, notify: Callable[[str], object]) -> None:
        """Tells the user if a run that starts after `step` abandons an interrupted one."""
        saved = self.read()
        if saved.get("after_step", step) < step:
            is_same = saved.get("what") == digest
            differs = "the data or options differ (an upgrade may also change how data is read)"
            why = "it was trained otherwise since" if is_same else differs
            notify(
                f"{self._name} cannot continue its interrupted run, as {why}: all epochs start "
                f"over, from the weights after step {step}. `p2pnet revert {self._name} --list` "
                "shows earlier weights"
            )

    def delete(self) -> None:
        """Deletes the record, so that no run is resumed."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)


class AttachedRun:
    """A run whose batches come from this process.

    Args:
        terms: from `terms_of`.
        validation: samples and targets.
    """

    def __init__(
        self,
        queue: StepQueue,
        terms: log_pb2.JobBegin,
        epochs: EpochBatches,
        validation: tuple[Any, Array] | None = None,
    ) -> None:
        if terms.schedule.kind == COSINE and not epochs.steps:
            raise UsageError(
                "a cosine schedule needs the number of steps, which these batches do not give: "
                "pass samples and targets, a list or a DataLoader, or use step:N:FACTOR"
            )
        self._queue, self._network = queue, queue.network
        self._terms, self._epochs, self._validation = terms, epochs, validation
        self._steps = epochs.steps * int(terms.epochs)  # 0: unknown
        terms.steps = self._steps or STEPS_MAX
        if validation is not None and not terms.validate_every:
            terms.validate_every = epochs.steps
        self._file = ResumeFile(self._network)
        self._progress = RunProgress(terms)
        self._is_logged = False  # the run has a statement in the network's log

    async def train(
        self, callbacks: Sequence[Callback], *, resume: bool | None
    ) -> list[dict[str, Any]]:
        """Trains and commits the run. Returns a row of metrics per epoch."""
        await self._begin(resume=resume)
        network, progress = self._network, self._progress
        score = self._validation and partial(self._score, *self._validation)
        loop = TrainingLoop(network, progress, score, callbacks)
        history = await loop.run_epochs(self._queue, self._epochs)
        await self._queue.finish()
        self._queue.run_start = None
        if self._is_logged:
            state = DONE if progress.done >= self._steps else STOPPED
            await jobs.append(network, end=log_pb2.JobEnd(state=state, detail=progress.stop_reason))
        self._file.delete()
        return history

    async def _score(self, x: Any, y: Array, step: int) -> log_pb2.JobScore:
        network = self._network
        router = InferenceRouter(network.session, network.info, await network.graph())
        return await evaluate(router, x, y, step)

    async def _begin(self, *, resume: bool | None) -> None:
        queue, network = self._queue, self._network
        await queue.finish()
        queue.run_start = None
        if is_recorded := resume is not None:
            notify, last_step = queue.on_notice or logger.warning, await queue.last_step()
            if not (done := await self._steps_done(last_step)):
                self._file.report_new_run(await self._digest(), last_step, notify)
            elif resume:
                notify(f"{network.name} resumes an interrupted run after step {done}")
                self._progress.done = done
                await queue.finish()
                queue.run_start = last_step - done
                await queue.last_step()  # opens the run again, which now names its start
                return
            else:
                await queue.finish()
                await _start_again(network, last_step - done, notify)
                queue.run_start, self._progress = None, RunProgress(self._terms)
        self._is_logged = self._needs_statement(await network.status())
        if self._is_logged or is_recorded:
            await queue.last_step()  # opens a run, so that `finish` commits all decided steps
            self._terms.after_step = await queue.finish()
        if self._is_logged:
            await jobs.append(network, run=self._terms)
            jobs.warn_of_long_warmup(self._terms)
        if is_recorded:
            self._file.write(await self._digest(), self._terms.after_step)
        else:
            self._file.delete()

    async def _steps_done(self, last_step: int) -> int:
        """Returns how many steps an interrupted, identical run has trained; 0 if there is none."""
        network, saved = self._network, self._file.read()
        done = last_step - int(saved.get("after_step", last_step + 1))
        if saved.get("what") != await self._digest() or not 0 <= done <= self._terms.steps:
            return 0
        mine = {"", network.owner().peer_id, (await network.session.info()).peer_id}
        log = await read_log(network.session, network.info)
        commits = [each.entry.commit for each in log if not each.void]  # step 0 for other entries
        if any(commit.feeder not in mine for commit in commits if commit.step > last_step - done):
            return 0  # somebody else has trained the network since
        status = await network.status()
        logged = log_pb2.JobTerms.FromString(status.job.begin.payload)
        self._terms.after_step = last_step - done
        self._is_logged = logged.run == self._terms and status.job.end.state == BY_PROGRAM
        if self._is_logged:
            self._progress.done = done
            self._progress.restore(status.job.scores)
        return done if self._is_logged or not self._needs_statement(status) else 0

    def _needs_statement(self, status: orchestrator_pb2.StatusReply) -> bool:
        """Whether the run must be logged: hosts need its learning rates, and users its scores.

        Other runs stay out of the log, because the earliest releases cannot read run statements.
        """
        terms, job = self._terms, status.job
        last = begun(job.begin)
        has_open_schedule = job.end.state == BY_PROGRAM and schedule_of(last).changes
        sets_rate = terms.HasField("lr") or schedule_of(terms).changes
        return has_open_schedule or sets_rate or bool(self._validation or terms.keep_last)

    async def _digest(self) -> str:
        """Identifies the run by its terms and data."""
        terms = copy(self._terms)
        terms.after_step = 0
        return await asyncio.to_thread(_run_digest, terms, self._epochs.samples, self._validation)


def _run_digest(terms: log_pb2.JobBegin, *data: tuple[Any, Array] | None) -> str:
    digest = hashlib.sha256(terms.SerializeToString(deterministic=True))
    for x, y in filter(None, data):
        if (tokens := samples_of(x, y)) is not None:
            digest.update(tokens.digest.encode())
            continue
        inputs = x if isinstance(x, Mapping) else {"x": x}
        for name, values in (*inputs.items(), ("y", y)):
            array = np.ascontiguousarray(values)
            digest.update(f"{name}\0{array.dtype}\0{array.shape}\0".encode())
            digest.update(array.tobytes())
    return digest.hexdigest()


async def _start_again(
    network: NetworkHandle, after_step: int, notify: Callable[[str], object]
) -> None:
    """Undoes an interrupted run, whose steps are those after `after_step`."""
    step = await undo_run(network.session, network.info, network.owner(), after_step)
    if step is None:
        notify(
            f"{network.name} starts again from its current weights: those from before the "
            "interrupted run are no longer kept, or only its owner can return to them"
        )
    else:
        notify(f"{network.name} starts the interrupted run again, from the weights of step {step}")


async def begin_or_resume_job(
    network: NetworkHandle,
    terms: log_pb2.JobBegin,
    samples: int,
    notify: Callable[[str], object],
    *,
    again: bool = False,
) -> int:
    """Starts a job for what is left of a run. Returns how many epochs earlier jobs have trained.

    The job of an interrupted, identical run may still be running, for example after a crash.
    Otherwise a new job resumes after the last commit, or repeats the interrupted epoch; see
    `_resumes_at_commit`. With `again`, that run is undone instead.

    Raises:
        UsageError: see `jobs.begin`; or the interrupted run has a learning rate schedule.
    """
    file, key = ResumeFile(network), network.owner()
    saved = file.read()
    digest = await _job_digest(network.session, terms, saved.get("what"))
    status = await network.status()
    graph = await network.graph()
    in_epoch = jobs.steps_in_epoch(graph, samples, terms.batch_size)
    last = begun(status.job.begin)
    epochs = int(terms.epochs) << len(last.facts.checks)  # each extension has doubled them
    done = status.committed_step - saved.get("after_step", 0)
    has_moved = len(network.info.lineage) > 1  # then any governor may have resumed its job
    is_interrupted = (
        saved.get("what") == digest
        and (submitter_of(status.job.begin) == key.peer_id or has_moved)
        and last.after_step + last.steps == saved["after_step"] + epochs * in_epoch
    )
    if is_interrupted and again:
        if not status.job.HasField("end"):
            await jobs.stop(network.session, network.info, key)
        await _start_again(network, saved["after_step"], notify)
        file.delete()
        is_interrupted = False
    if is_interrupted and last.objective.has_earlier_rules:
        notify(
            f"the interrupted run of {network.name} began with the rewards of an earlier release, "
            "and continues with today's: its earlier scores are not comparable with later ones"
        )
    if is_interrupted and (not status.job.HasField("end") or status.job.end.state == DONE):
        notify(f"the same run of {network.name} was interrupted or is under way: following its job")
        return epochs - int(last.epochs)
    is_stopped_at_end = done == epochs * in_epoch and status.job.end.state == STOPPED
    is_unchecked = is_stopped_at_end and terms.HasField("facts")
    if is_interrupted and terms.validation and is_stopped_at_end and not is_unchecked:
        # A new job would train all epochs again, and drop the commits that this one keeps.
        notify(
            f"the interrupted run of {network.name} has trained all its steps, but may lack its "
            f"last score: `p2pnet evaluate {network.name} --data DATA` computes that"
        )
        return epochs - int(last.epochs)
    if not is_interrupted and status.job.HasField("end") and status.job.end.state != DONE:
        file.report_new_run(digest, status.committed_step, notify)
    if not (is_interrupted and (0 < done < epochs * in_epoch or is_unchecked)):
        done, epochs = 0, int(terms.epochs)
    elif last.facts.checks:
        terms.facts.checks.extend(last.facts.checks)
    epochs_done = 0
    if done and _resumes_at_commit(graph, terms):
        terms.done = done
        notify(f"{network.name} resumes an interrupted run after step {done}")
    elif epochs_done := done // in_epoch:
        if schedule_of(terms).changes:
            raise UsageError(
                f"a job cannot resume the schedule of the interrupted run of {network.name}: start "
                "it again with --again"
            )
        notify(f"{network.name} resumes an interrupted run after epoch {epochs_done}")
    terms.continues_run = bool(done) and not terms.done
    terms.epochs = epochs - epochs_done
    await jobs.begin(network.session, network.info, key, terms, samples)
    file.write(digest, int(terms.after_step) - epochs_done * in_epoch)
    return int(epochs_done)


async def earlier_recipe(network: NetworkHandle, options: Mapping[str, Any]) -> dict[str, Any]:
    """The values that an earlier release chose for the options of an interrupted run, if any."""
    saved = ResumeFile(network).read()
    if not saved or saved.get("version") not in (None, "0.6.0"):  # the first to write its version
        return {}
    graph, defaults = await network.graph(), dict[str, Any]()
    is_grpo = options.get("objective") == GRPO
    if graph.training_version <= 2 and graph.has_usual_schedule:  # a network from before 0.4.0
        defaults = {"schedule": CONSTANT, **(_GRPO_SIZES_OF_0_3 if is_grpo else {})}
    chosen = {name: value for name, value in defaults.items() if options.get(name) is None}
    if ("version" in saved and not is_grpo) or not (names := automatic_options(options)):
        return chosen
    job = begun((await network.status()).job.begin)
    values = {"epochs": job.epochs, "rehearsal": job.rehearsal.per_step}
    chosen |= {name: values[name] for name in names}
    if chosen.get("epochs", 1) > 1 and options.get("validation") is not None:
        chosen["validate_every"] = options.get("validate_every") or job.validate_every
    return chosen


async def is_interrupted_run(network: NetworkHandle, terms: log_pb2.JobBegin) -> bool:
    """Whether this user's unfinished run has these terms and data."""
    saved = ResumeFile(network).read().get("what")
    return saved == await _job_digest(network.session, terms, saved)


def _resumes_at_commit(graph: CompiledGraph, terms: log_pb2.JobBegin) -> bool:
    """Whether a new job continues the interrupted one, and so inherits its scores and commits.

    Other jobs repeat their epoch, because the earliest releases cannot read `JobBegin.done`.
    """
    return mode_of(graph).resumes_mid_epoch or bool(terms.validation or terms.keep_last)


def how_to_resume(
    graph: CompiledGraph, job: log_pb2.JobBegin | None, *, resume: bool | None
) -> str:
    """Says what follows an interruption of a run that is attached, or trains through `job`."""
    command = "run the same command" + ("" if resume else " without --again")
    if job is None and resume is None:
        return (
            f"{graph.name} keeps the steps trained so far, but a run without `resume` cannot be "
            "resumed: the next one starts all epochs over, from these weights"
        )
    if job is None:
        return f"to resume at the sample where {graph.name} stopped, {command}"
    if _resumes_at_commit(graph, job):
        return f"to resume after the last commit of {graph.name}, {command}"
    if schedule_of(job).changes:
        return (
            f"{graph.name} keeps its last commit, but a job's learning rate schedule cannot be "
            "resumed: with --again, the same command starts all epochs over"
        )
    return f"to resume {graph.name} with the interrupted epoch, {command}"


async def _job_digest(session: Session, terms: log_pb2.JobBegin, saved: str | None) -> str:
    """Identifies a job by its terms and data, not by dataset ids, which differ on each upload.

    That is the `saved` digest, if an earlier release has computed it for the same job.
    """
    settings, data = copy(terms), b""
    settings.dataset = settings.validation = ""
    settings.excludes_strangers = False  # other machines continue the same work
    for dataset_id in filter(None, (terms.dataset, terms.validation)):
        dataset, _ = await datasets.existing(session, dataset_id)
        data += b"".join(dataset.about.shards) + b"\0"

    def digest() -> str:
        return hashlib.sha256(settings.SerializeToString(deterministic=True) + data).hexdigest()

    current = digest()
    for objective in earlier_objectives(terms.objective):
        settings.objective.CopyFrom(objective)
        if (earlier := digest()) == saved:
            return earlier
    return current
