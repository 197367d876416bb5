"""Estimates how long a job takes that has only just begun."""

from __future__ import annotations

import logging

from p2pnet.client.auto_settings import plan
from p2pnet.client.connection import with_timeout
from p2pnet.client.datasets import tokens_per_sample
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.jobs import progress_of
from p2pnet.errors import P2PNetError
from p2pnet.graph.compiler import from_json
from p2pnet.log.jobs import begun

logger = logging.getLogger(__name__)

ESTIMATE_TIMEOUT_S = 10.0


async def expected_s(session: Session, network: NetworkInfo) -> float | None:
    """The orchestrator's estimate, or for rounds that of `p2pnet plan`; None if there is none."""
    try:
        return await with_timeout(_estimate(session, network), ESTIMATE_TIMEOUT_S)
    except P2PNetError as error:
        logger.info("cannot estimate how long the job takes: %s", error)
        return None


async def _estimate(session: Session, network: NetworkInfo) -> float | None:
    status = await session.status(network)
    graph, known = from_json(status.graph), progress_of(status).seconds_left or None
    if known or not graph.rounds or status.job.HasField("end"):
        return known
    begin = begun(status.job.begin)
    planned = await plan(
        session,
        graph,
        batch_size=begin.batch_size,
        sample_tokens=round(await tokens_per_sample(session, begin.dataset)),
        job_samples=(begin.after_step + begin.steps - status.step) * begin.batch_size,
    )
    return (planned.get("rounds") or {}).get("seconds") or None
