"""Follows a detached job until it ends, and reports its progress like an attached run's."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from p2pnet.client.callbacks import Callback, report_step, run_callbacks
from p2pnet.client.machine_names import machine_names
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.session import LocalNodeError
from p2pnet.errors import NotFoundError, RemoteError, UnreachableError, UsageError
from p2pnet.inspection.job_json import RUNNING, WAITING, epochs_json, job_json, progress_of
from p2pnet.inspection.progress_view import with_names
from p2pnet.log.jobs import DONE, FAILED, INTERRUPTED, begun
from p2pnet.log.moved_jobs import NOT_RESUMED
from p2pnet.training.rollout_figures import advice_on
from p2pnet.training.training_wait import (
    BETWEEN_ROUNDS,
    COMPUTING_STEP,
    PREPARING_DATA,
    TrainingWait,
)
from p2pnet.v1 import orchestrator_pb2

# A status costs the orchestrator milliseconds, so the interval grows to a share of the time so far.
FOLLOW_S, FOLLOW_S_MAX, LATE_SHARE = 0.3, 2.0, 0.02
ADVICE_EVERY_S = 60.0  # at most; none is given on a job that ends sooner
_USUAL_REASONS = {RUNNING: COMPUTING_STEP, WAITING: PREPARING_DATA}


async def _status_of(network: NetworkHandle) -> orchestrator_pb2.StatusReply:
    """Returns a network's status, or its successor's if the trusted nodes have changed.

    Raises:
        RemoteError, LocalNodeError: there is none at present.
        UsageError: the network was cancelled.
    """
    await network.follow_move()
    try:
        status = await network.status()
    except UsageError:
        if not await network.follow_move():
            raise
        status = await network.status()
    if status.job.end.state == INTERRUPTED:
        raise UnreachableError(status.job.end.detail)
    return status


async def follow(
    network: NetworkHandle,
    callbacks: Sequence[Callback],
    on_notice: Callable[[str], None],
    *,
    epochs_before: int = 0,
    sample_tokens: float = 0.0,
    scored_before: Iterable[int] = (),
) -> tuple[list[dict[str, Any]], bool]:
    """Reports a job's steps, epochs and scores to callbacks.

    Returns a row of metrics per epoch, and whether a callback has asked to stop. A job outlasts any
    outage, so this waits for as long as one lasts.

    `on_notice` is called with the reason whenever the network stalls, once if
    its rounds cannot use all peers fully, when its step count goes back or it trains on, once with
    each piece of advice on its speed or its rollouts, and with how many of its facts it knows.
    `epochs_before`: the epochs of the same run that earlier jobs have trained.
    `sample_tokens`: the mean length of the job's samples; 0 if they are not tokens.
    `scored_before`: the steps whose scores those jobs have reported already.

    Raises:
        NotFoundError: the network has no job.
        RemoteError: the job has failed.
        UsageError: the network was cancelled.
    """
    now = asyncio.get_running_loop().time
    rows: dict[int, dict[str, Any]] = {}
    reported_scores = dict.fromkeys(scored_before)
    reported_round, advised = 0, set[str]()
    done, first, computed, total = -1, 0.0, -1.0, None
    progress: tuple[float, ...] = ()
    is_noted, setback, advice_at = False, "", now()
    governors_note = ""
    wait = TrainingWait(f"the training of {network.name}", on_notice)
    wait.restart()
    began = now()
    try:
        while True:
            try:
                reply = await _status_of(network)
                if done >= 0 and not reply.HasField("job"):  # it has moved without its results
                    raise UnreachableError(NOT_RESUMED)
            except (RemoteError, LocalNodeError) as error:
                wait.why = str(error)
                await asyncio.sleep(FOLLOW_S_MAX)
                continue
            job = job_json(reply)
            if job is None:
                how = f"`p2pnet train {reply.name} --data REF --detach` begins one"
                raise NotFoundError(f"{reply.name} has no job: {how}")
            usual = _USUAL_REASONS.get(job["state"], "")
            detail = job["detail"]
            if reply.round.note:  # which is reported once, below
                detail = detail.replace(f"; {reply.round.note}", "")
            wait.why = detail or (BETWEEN_ROUNDS if reply.HasField("round") else usual)
            before, progress = progress, _counters_of(reply)
            if progress != before:
                wait.restart()
            begin = begun(reply.job.begin)
            if done < 0 or job["steps"] != total:  # a job on facts may be extended
                done, first, total = job["step"], progress_of(reply).steps_done, job["steps"]
                await run_callbacks(callback.on_begin(total, done) for callback in callbacks)
            is_this_round = reply.round.after_step >= reply.step and job["state"] == RUNNING
            if reply.round.note and is_this_round and not is_noted:
                is_noted = True
                on_notice(reply.round.note)
            if reply.volunteers.note not in ("", governors_note):
                governors_note = reply.volunteers.note
                on_notice(governors_note)
            is_long = (job["seconds_left"] or 0.0) >= ADVICE_EVERY_S
            if is_long and job["advice"] not in ("", *advised) and now() >= advice_at:
                advised.add(job["advice"])
                advice_at = now() + ADVICE_EVERY_S
                on_notice(job["advice"])
            if job["setback"] not in ("", setback):
                on_notice(await _with_machine_names(network, job["setback"]))
            setback = job["setback"]
            if reply.job.HasField("progress"):
                await run_callbacks(each.on_estimate(job["seconds_left"]) for each in callbacks)
            if (steps := progress_of(reply).steps_done) != computed:
                computed = steps
                tokens = max(0.0, steps - first) * begin.batch_size * sample_tokens
                await run_callbacks(callback.on_progress(steps, tokens) for callback in callbacks)
            for row in job.get("rollouts", ()):
                if row["step"] > reported_round:
                    reported_round = row["step"]
                    await run_callbacks(callback.on_rollouts(row) for callback in callbacks)
            for advice in advice_on(reply.job.rollouts, begin.objective):
                if advice not in advised:
                    advised.add(advice)
                    on_notice(advice)
            for score in job["scores"]:
                if score["step"] not in reported_scores:
                    reported_scores[score["step"]] = None
                    await run_callbacks(callback.on_validation(score) for callback in callbacks)
            for row in epochs_json(reply):
                if (epoch := row["epoch"]) not in rows:
                    rows[epoch], row["epoch"] = row, epochs_before + epoch
                    if sample_tokens:
                        rate = row["samples_per_s"]
                        row["tokens_per_s"] = rate and rate * sample_tokens
                    done = epoch * (begin.steps // max(1, begin.epochs))
                    await report_step(callbacks, done, begin.after_step + done, row["loss"])
                    if await run_callbacks(callback.on_epoch(row) for callback in callbacks):
                        return list(rows.values()), True
            if job["step"] != done and reply.job.epochs:
                done, last = job["step"], reply.job.epochs[-1]
                loss = last.loss / max(1, last.answers)
                await report_step(callbacks, done, begin.after_step + done, loss)
            if job["state"] == FAILED:
                raise RemoteError(f"the training of {reply.name} has failed: {job['detail']}")
            if job["state"] == DONE and job["detail"]:
                on_notice(job["detail"])
            if job["state"] not in (RUNNING, WAITING):
                return list(rows.values()), False
            await asyncio.sleep(min(max(FOLLOW_S, LATE_SHARE * (now() - began)), FOLLOW_S_MAX))
    finally:
        wait.end()
        await run_callbacks(callback.on_end() for callback in callbacks)


async def _with_machine_names(network: NetworkHandle, text: str) -> str:
    try:
        return with_names(text, await machine_names(network.session))
    except (RemoteError, LocalNodeError):  # the short ids will do
        return text


def _counters_of(status: orchestrator_pb2.StatusReply) -> tuple[float, ...]:
    """Returns counters that change while a job makes progress, even within a round."""
    in_round = sum(trainer.steps + trainer.step_share for trainer in status.round.trainers)
    return status.step, len(status.job.scores), in_round
