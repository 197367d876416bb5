"""Validates a job by its objective, on the hosts that serve its commits."""

from __future__ import annotations

import logging

import numpy as np

from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.inference.scoring import SampleScorer
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.token_samples import Array
from p2pnet.errors import BatchError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.language.data.preferences import Completion, pairs_of
from p2pnet.language.objectives.dpo import metrics_of
from p2pnet.language.objectives.packs import inputs_and_targets
from p2pnet.log.jobs import GRPO, begun
from p2pnet.training.evaluation import SampleLosses
from p2pnet.training.reward_check import checked_prompts
from p2pnet.training.reward_evaluation import score_replies
from p2pnet.v1 import log_pb2, orchestrator_pb2

logger = logging.getLogger(__name__)

PAIRS_MAX = 2048  # the job's statement has a number for each


async def validate(
    session: Session,
    terms: log_pb2.Objective,
    router: InferenceRouter,
    x: Array,
    y: Array,
    step: int,
    losses: SampleLosses | None = None,
) -> log_pb2.JobScore:
    """Like `evaluate`, by the objective."""
    if terms.kind == GRPO:
        return (await score_replies(session, terms, router, x, y, step, losses=losses)).score
    if len(terms.reference_log_odds) != len(y):
        raise BatchError("the job lacks the reference's scores of its validation pairs")
    gains = await _log_odds(router, x, y, step) - np.array(terms.reference_log_odds, np.float32)
    margins = terms.beta * gains.astype(np.float64)
    if losses is not None:
        losses.update((row, metrics_of(margins[row : row + 1]).loss) for row in range(len(y)))
    found = metrics_of(margins)
    return log_pb2.JobScore(step=step, loss=found.loss, correct=found.correct, answers=len(y))


async def score_reference(
    session: Session,
    network: NetworkInfo,
    status: orchestrator_pb2.StatusReply,
    job: log_pb2.JobBegin,
) -> None:
    """Adds `reference_log_odds` to a DPO job, before it begins and the weights change.

    Raises:
        UsageError: there are too many validation pairs.
    """
    odds = job.objective.reference_log_odds
    if job.done:
        interrupted = begun(status.job.begin)
        odds.extend(interrupted.objective.reference_log_odds)
    elif job.validation:
        dataset, holders = await datasets.existing(session, job.validation)
        if (count := dataset.about.samples) > PAIRS_MAX:
            raise UsageError(
                f"dpo validates on at most {PAIRS_MAX:,} pairs, not {count:,}: add [:{PAIRS_MAX}] "
                "to the name of the validation data"
            )
        logger.warning("scoring the %d validation pairs with the reference model", count)
        x, y, _ = await datasets.download(session, dataset, holders)
        router = InferenceRouter(session, network, from_json(status.graph))
        odds.extend((await _log_odds(router, x, y, int(job.after_step))).tolist())


async def score_start(
    session: Session,
    network: NetworkInfo,
    status: orchestrator_pb2.StatusReply,
    job: log_pb2.JobBegin,
) -> None:
    """Adds `start_score` to a GRPO job, before it begins and the weights change."""
    if job.done:
        if (interrupted := begun(status.job.begin)).HasField("start_score"):
            job.start_score.CopyFrom(interrupted.start_score)
        return
    dataset, holders = await datasets.existing(session, job.validation or job.dataset)
    x, y, _ = checked_prompts(job, await datasets.download(session, dataset, holders))
    logger.warning("scoring the replies to %s before the job", counted(len(y), "prompt"))
    router = InferenceRouter(session, network, from_json(status.graph))
    found = await score_replies(session, job.objective, router, x, y, int(job.after_step))
    job.start_score.CopyFrom(found.score)


async def _log_odds(router: InferenceRouter, x: Array, y: Array, step: int) -> Array:
    """For each pair, the chosen answer's log probability less the rejected one's, in float32."""
    scorer = SampleScorer(router, step)

    async def loss(completion: Completion) -> float:
        scores = await scorer.score(*inputs_and_targets(completion))
        return float(scores[:, 0].sum(dtype=np.float64))

    pairs = (pairs_of(x[row : row + 1], y[row : row + 1])[0] for row in range(len(y)))
    odds = [await loss(rejected) - await loss(chosen) for chosen, rejected in pairs]
    return np.array(odds, np.float32)
