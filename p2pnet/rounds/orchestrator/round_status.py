"""Describes a round for `p2pnet status`, events and the job's metrics. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pnet.base.keys import short
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.rounds.planning.round_plan import RoundPlan
from p2pnet.rounds.planning.speed_advice import speed_advice
from p2pnet.rounds.rounds import Contributions
from p2pnet.v1 import orchestrator_pb2, pnode_pb2

NAMED_MAX = 3  # excluded peers that the sentence names


def round_status(
    current: Contributions, plan: RoundPlan, left_out: int = 0
) -> orchestrator_pb2.RoundStatus:
    """The status of a round, with each trainer's progress. See `speed_advice` for `left_out`."""
    status = orchestrator_pb2.RoundStatus(
        after_step=plan.job.after,
        steps=plan.steps,
        note=plan.note,
        seconds_left=plan.seconds_left,
        detail=plan.outlook,
        lost_work=lost_work(current),
    )
    job = plan.job
    if job.conditions.speed:
        choice = job.choice
        status.advice = speed_advice(job.work, job.conditions, choice, job.measured_batch, left_out)
        status.finish_s = choice.overhead_s
        if choice.machines > choice.trainers:  # nothing overlaps the last round's verification
            # An earlier round says nothing about the last one, which may have fewer trainers.
            last_steps = min(plan.steps if plan.is_last else choice.steps, choice.last_steps)
            status.finish_s += choice.train_s * last_steps / choice.steps
    for peer, part in current.parts.items():
        status.trainers.add(
            host=peer,
            samples=part.samples,
            steps=part.steps,
            done=bool(part.update),
            why=part.why,
            trained=part.update or plan.assignments[peer].samples_in(part.steps),
            step_share=0.0 if part.update else part.step_share,
        )
    return status


def lost_work(current: Contributions) -> str:
    """Why a trainer's steps in a round do not count; empty if all do."""
    for peer, part in current.parts.items():
        if part.why:
            return f"the work of {short(peer)} does not count ({part.why})"
    return ""


def mean_steps(reports: Sequence[pnode_pb2.UpdateReport], after: int, step: int) -> list[Decide]:
    """The results of a round's steps: its mean loss, and equal shares of its counts."""
    # In a packed network, a report's loss is a mean over its targets.
    weights = [
        max(1, report.answers) if report.HasField("assignment") else report.samples
        for report in reports
    ]
    loss = math.fsum(report.loss * weight for report, weight in zip(reports, weights, strict=True))
    correct, answers = (
        sum(report.correct for report in reports),
        sum(report.answers for report in reports),
    )
    count = step - after
    return [
        Decide(
            step - left, loss / sum(weights), (correct + left) // count, (answers + left) // count
        )
        for left in reversed(range(count))
    ]


def round_detail(current: Contributions, plan: RoundPlan, *, is_verifying: bool) -> str:
    """A sentence about an open round's progress."""
    parts = current.parts
    left_out = [f"{short(peer)} {part.why}" for peer, part in parts.items() if part.why]
    text = "the machines' work is being " + ("verified" if is_verifying else "combined")
    if any(not part.update and not part.why for part in parts.values()):
        text = "the machines are working on a round"
    named = (f"left out: {why}" for why in left_out[:NAMED_MAX])
    return "; ".join(filter(None, (text, plan.note, *named)))


def report_end(network: ControllerState, done: Contributions, after: int, why: str) -> None:
    """Emits the events for the end of the round after a step. `why` is set if it has no result."""
    left_out = {peer: part.why for peer, part in done.parts.items() if part.why}
    for peer, reason in left_out.items():
        network.emit("left_out", step=after, host=peer, reason=reason)
    counted = [] if why else [peer for peer in done.counted if peer not in left_out]
    told = {"reason": why} if why else {}
    network.emit("round_over", step=after, counted=counted, **told)
