"""A network's last job, its epochs and its scores, as JSON. Loads no numpy."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from p2pnet.base.keys import peer_id_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.progress_view import progress_json
from p2pnet.log.jobs import (
    BY_PROGRAM,
    GRPO,
    INTERRUPTED,
    STEPS_MAX,
    begun,
    best_of,
    submitter_of,
)
from p2pnet.orchestrator.training.job_progress import steps_computed
from p2pnet.v1 import log_pb2, orchestrator_pb2
from p2pnet.v1.pnode_pb2 import RolloutTotals

RUNNING, WAITING = "running", "waiting"


def job_json(status: orchestrator_pb2.StatusReply) -> dict[str, Any] | None:
    """Returns a network's last job or logged run as `p2pnet jobs --json` prints it, or None."""
    if not status.HasField("job"):
        return None
    job = status.job
    begin = begun(job.begin)
    step = min(int(status.step - begin.after_step), int(begin.steps))
    graph = from_json(status.graph)
    is_run = job.end.state == BY_PROGRAM
    is_over = job.HasField("end") and not is_run
    active_state = RUNNING if status.state == "training" else INTERRUPTED if is_run else WAITING
    scores = [with_reward(score_json(score, graph), begin) for score in job.scores]
    gain = begin.start_score.loss - job.end.score.loss if job.end.HasField("score") else None
    rewards = {"rollouts": list(map(rollouts_json, job.rollouts)), "reward_gain": gain}
    best = best_of(job.scores)
    steps = int(begin.steps) if begin.steps < STEPS_MAX else None
    return {
        "network": status.name,
        "network_id": status.network_id,
        "state": job.end.state if is_over else active_state,
        "detail": job.end.detail if is_over else status.detail,
        "waits_for": [] if is_over else list(status.waits_for),
        "feeder": status.orchestrator if begin.dataset else peer_id_of(job.begin.public_key),
        "began": submitter_of(job.begin),
        "dataset": begin.dataset,
        "epochs": begin.epochs,
        "step": max(0, step),
        "steps": steps,
        **progress_json(progress_of(status), steps),
        "model_digest": job.end.model_digest or None,
        "scores": scores,
        "best": None if best is None else with_reward(score_json(best, graph), begin),
        "kept": list(map(int, job.kept)),
        **({"after": begin.after.network_id} if begin.HasField("after") else {}),
        **({"rehearsal": begin.rehearsal.per_step} if begin.HasField("rehearsal") else {}),
        **(rewards if begin.objective.kind == GRPO else {}),
    }


def progress_of(status: orchestrator_pb2.StatusReply) -> orchestrator_pb2.JobProgress:
    """The progress of a network's last job, even if it has ended."""
    if status.job.HasField("progress"):
        return status.job.progress
    done = steps_computed(begun(status.job.begin), status.step, orchestrator_pb2.RoundStatus())
    return orchestrator_pb2.JobProgress(steps_done=done)


def with_reward(row: dict[str, Any], begin: log_pb2.JobBegin) -> dict[str, Any]:
    """A GRPO job's loss is 1 less its mean reward."""
    if begin.objective.kind != GRPO:
        return row
    marked = {"earlier_rules": True} if begin.objective.has_earlier_rules else {}
    return row | {"reward": 1 - row["loss"]} | marked


def export_of(job: Mapping[str, Any]) -> str | None:
    """Returns the command that exports a job's best weights, if they are kept."""
    best = job["best"]
    if best is None or best["step"] not in job["kept"]:
        return None
    return f"p2pnet export {job['network']} --step {best['step']} --output FILE"


def epochs_json(status: orchestrator_pb2.StatusReply) -> list[dict[str, Any]]:
    """Returns the completed epochs, as `p2pnet train --json` prints them.

    Their metrics only cover the steps that the current orchestrator has seen.
    """
    begin = begun(status.job.begin)
    graph = from_json(status.graph)
    in_epoch = begin.steps // max(1, begin.epochs)
    over = (status.step - begin.after_step) // max(1, in_epoch)
    rows = [
        {
            "epoch": row.epoch,
            "loss": row.loss / row.answers if row.answers else math.nan,
            "accuracy": accuracy_of(graph, row.correct, row.answers),
            "samples_per_s": row.steps * begin.batch_size / row.seconds if row.seconds else None,
        }
        for row in status.job.epochs
        if row.epoch <= over
    ]
    return [with_reward(row, begin) for row in rows]


def score_json(score: log_pb2.JobScore, graph: CompiledGraph) -> dict[str, Any]:
    """A score, as `p2pnet jobs --json` prints it."""
    accuracy = accuracy_of(graph, score.correct, score.answers)
    return {"step": int(score.step), "loss": score.loss, "accuracy": accuracy}


def accuracy_of(graph: CompiledGraph, correct: int, predictions: int) -> float | None:
    """Returns the share of correct predictions; None if the network does not classify."""
    return correct / predictions if graph.class_dim and predictions else None


def rollouts_json(totals: RolloutTotals) -> dict[str, Any]:
    """A round's means and shares, as `p2pnet jobs --json` prints them."""
    replies = max(1, totals.replies)
    return {
        "step": int(totals.step),
        "reward": totals.reward / replies,
        "reply_length": totals.reply_tokens / replies,
        "without_signal": totals.groups_without_signal / max(1, totals.groups),
        "cut_off": totals.cut_off / replies,
    }
