"""Follows a training job until it ends, as if it were fed from here."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from p2pnet.base.waits import Wait
from p2pnet.client.callbacks import Callback, report_step, run_callbacks
from p2pnet.client.training.jobs import RUNNING, WAITING, epochs_json, job_json
from p2pnet.errors import NotFoundError, RemoteError, UnreachableError
from p2pnet.log.jobs import FAILED, begun
from p2pnet.v1 import log_pb2, orchestrator_pb2

EVERY_S = 0.3
SILENT_S = 600.0  # for another orchestrator to take the network over
_USUAL_REASONS = {
    RUNNING: "its hosts compute a step",
    WAITING: "its orchestrator fetches the data, or validates",
}


async def follow(
    name: str,
    status: Callable[[], Awaitable[orchestrator_pb2.StatusReply]],
    listeners: Sequence[Callback],
    on_notice: Callable[[str], None],
    *,
    epochs_before: int = 0,
) -> list[dict[str, Any]]:
    """Tells listeners of steps, epochs and scores; returns a row for each epoch.

    `on_notice` is told why network `name` makes no progress. `epochs_before`: those of the same
    run that earlier jobs have trained.

    Raises:
        NotFoundError: the network has no job.
        RemoteError: the job has failed, or nobody orchestrates the network for too long.
    """
    now = asyncio.get_running_loop().time
    rows: dict[int, dict[str, Any]] = {}
    judged: dict[int, None] = {}
    done, heard_at = -1, now()
    progress: tuple[int, ...] = ()
    wait = Wait(f"the training of {name}", on_notice)
    wait.restart()
    try:
        while True:
            try:
                reply = await status()
            except UnreachableError as error:
                wait.why = str(error)
                if now() > heard_at + SILENT_S:
                    raise
                await asyncio.sleep(EVERY_S)
                continue
            heard_at, job = now(), job_json(reply)
            if job is None:
                how = f"`p2pnet train {reply.name} --data REF --detach` begins one"
                raise NotFoundError(f"{reply.name} has no job: {how}")
            wait.why = job["detail"] or _USUAL_REASONS.get(job["state"], "")
            before, progress = progress, _progress_of(reply)
            if progress != before:
                wait.restart()
            begin = begun(log_pb2.JobTerms.FromString(reply.job.begin.payload))
            if done < 0:
                done = job["step"]
                await run_callbacks(it.on_begin(job["steps"], done) for it in listeners)
            for score in job["scores"]:
                if score["step"] not in judged:
                    judged[score["step"]] = None
                    await run_callbacks(it.on_validation(score) for it in listeners)
            for row in epochs_json(reply):
                if (epoch := row["epoch"]) not in rows:
                    rows[epoch], row["epoch"] = row, epochs_before + epoch
                    done = epoch * (begin.steps // max(1, begin.epochs))
                    await report_step(listeners, done, begin.after_step + done, row["loss"])
                    if await run_callbacks(it.on_epoch(row) for it in listeners):
                        return list(rows.values())
            if job["step"] != done and reply.job.epochs:
                done, last = job["step"], reply.job.epochs[-1]
                loss = last.loss / max(1, last.answers)
                await report_step(listeners, done, begin.after_step + done, loss)
            if job["state"] == FAILED:
                raise RemoteError(f"the training of {reply.name} has failed: {job['detail']}")
            if job["state"] not in (RUNNING, WAITING):
                return list(rows.values())
            await asyncio.sleep(EVERY_S)
    finally:
        wait.end()
        await run_callbacks(it.on_end() for it in listeners)


def _progress_of(status: orchestrator_pb2.StatusReply) -> tuple[int, ...]:
    """What changes as long as a job gets on, also within a round."""
    in_round = sum(trainer.steps for trainer in status.round.trainers)
    return status.step, len(status.job.scores), in_round
