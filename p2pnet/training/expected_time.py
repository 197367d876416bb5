"""Tells the user what a job will do, and estimates how long that takes."""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Mapping
from typing import Any

from p2pnet.base.text import counted
from p2pnet.base.units import format_duration
from p2pnet.client.auto_settings import plan
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.job_json import progress_of
from p2pnet.log.jobs import GRPO, begun
from p2pnet.training.data.epoch_size import EpochSize, stored_size
from p2pnet.training.jobs import steps_in_epoch
from p2pnet.training.recipe import rehearsal_slowdown
from p2pnet.v1 import log_pb2
from p2pnet.v1.orchestrator_pb2 import StatusReply

logger = logging.getLogger(__name__)

ESTIMATE_TIMEOUT_S = 10.0
ESTIMATE_S_MIN = 60.0  # a shorter job is mostly loading, which the estimate leaves out


def recipe_json(graph: CompiledGraph, terms: log_pb2.JobBegin, samples: int) -> dict[str, Any]:
    """The "job" of `p2pnet plan --json`, without its time."""
    return {
        "steps": terms.epochs * steps_in_epoch(graph, samples, terms.batch_size),
        "epochs": terms.epochs,
        "samples": samples,
        "batch_size": min(terms.batch_size, samples),
        "rehearsal": terms.rehearsal.per_step,
    }


def recipe_text(name: str, job: Mapping[str, Any]) -> str:
    """Puts the "job" of `p2pnet plan --json` into words."""
    if job["seconds"] is None:
        time = "Its time is estimated once it runs"
    elif job["seconds"] < ESTIMATE_S_MIN:
        time = "They take under a minute"
    else:
        time = f"They take about {format_duration(job['seconds'])}"
    return (
        f"{name} trains {counted(job['epochs'], 'epoch')} of {counted(job['samples'], 'sample')} "
        f"{'with' if job['rehearsal'] else 'without'} rehearsal, in "
        f"{counted(job['steps'], 'step')} of {job['batch_size']}. {time}"
    )


def planned_s(
    planned: Mapping[str, Any], size: EpochSize, samples: int, rehearsal: int
) -> float | None:
    """How long some samples take, by a plan that was made for so many; None if it has failed."""
    if "error" in planned:
        return None
    if (planned["rounds"] or {}).get("seconds"):
        seconds = planned["rounds"]["seconds"]
    elif training := planned.get("training"):
        seconds = samples * training["step_s"] / planned["batch_size"]
    else:
        seconds = samples / planned["predicted"]["samples_per_s"]
    if rehearsal and size.tokens:
        seconds *= rehearsal_slowdown(rehearsal, planned["batch_size"] * size.sample_tokens)
    return round(float(seconds), 1)


async def state_recipe(network: NetworkHandle, terms: log_pb2.JobBegin, size: EpochSize) -> None:
    """Logs the steps, rehearsal and time of a job or run that is about to begin."""
    status = await network.status()
    if status.HasField("job") and not status.job.HasField("end"):
        return  # this one will be refused, or will only follow that
    job, seconds = recipe_json(await network.graph(), terms, size.samples), None
    if terms.objective.kind != GRPO:  # whose time depends on the length of its replies
        work = _steps_s(network.session, status, terms, size, job["steps"])
        seconds = await _if_known(work)
    logger.warning("%s", recipe_text(network.name, job | {"seconds": seconds}))
    if job["rehearsal"]:
        logger.warning(
            "to keep what the model knows, each step also rehearses %d of its own conversations: "
            "to change its style or language, add --rehearsal 0", job["rehearsal"],
        )  # fmt: skip
    if facts := terms.facts.rows:
        asked = counted(len(facts), "fact")
        logger.warning("it is then asked %s, and trains on if it knows too few", asked)


async def expected_s(session: Session, network: NetworkInfo) -> float | None:
    """The orchestrator's estimate, or for rounds that of `p2pnet plan`; None if there is none."""
    return await _if_known(_left_s(session, network))


async def _if_known(estimate: Coroutine[Any, Any, float | None]) -> float | None:
    try:
        return await with_timeout(estimate, ESTIMATE_TIMEOUT_S)
    except P2PNetError as error:
        logger.info("cannot estimate how long the job takes: %s", error)
        return None


async def _left_s(session: Session, network: NetworkInfo) -> float | None:
    status = await session.status(network)
    graph, known = from_json(status.graph), progress_of(status).seconds_left or None
    if known or not graph.rounds or status.job.HasField("end"):
        return known
    begin = begun(status.job.begin)
    steps = begin.after_step + begin.steps - status.step
    return await _steps_s(session, status, begin, await stored_size(session, begin.dataset), steps)


async def _steps_s(
    session: Session, status: StatusReply, terms: log_pb2.JobBegin, size: EpochSize, steps: int
) -> float | None:
    batch_size = min(terms.batch_size, size.samples)
    planned = await plan(
        session,
        from_json(status.graph),
        batch_size,
        states={vnode: ref.digest for vnode, ref in status.states.items()},
        job_samples=steps * batch_size,
        **size.for_plan(),
    )
    return planned_s(planned, size, steps * batch_size, terms.rehearsal.per_step)
