"""Chooses the batch size of a job that names none, to suit its data and the machines."""

from __future__ import annotations

from p2pnet.client import auto_settings
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.training_mode import mode_of
from p2pnet.log.jobs import begun
from p2pnet.training.data.epoch_size import loaded_size
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.small_jobs import has_recipe
from p2pnet.training.task_recipe import (
    MACHINE_ROWS,
    TASK_BATCH_SIZE,
    task_batch_size,
    task_epochs,
)
from p2pnet.v1 import log_pb2

GRPO_BATCH_SIZE = 4  # prompts, each with a group of replies


async def usual_batch_size(
    session: Session,
    graph: CompiledGraph,
    terms: log_pb2.JobBegin,
    data: TrainingData | None,
    network: NetworkInfo | None,
) -> int:
    """Only a task's depends on the machines, and only in an adapter's first job.

    Later jobs keep it, since an interrupted run resumes only with equal terms.

    Args:
        network: None if the adapter does not exist yet.
    """
    if not (data and has_recipe(graph, terms) and (await data.table_names(session)).is_task):
        return mode_of(graph).default_batch_size
    size = loaded_size(graph, *await data.samples(session, graph))
    if (largest := task_batch_size(size.samples)) == TASK_BATCH_SIZE:
        return largest
    if network and (last := begun((await session.status(network)).job.begin).batch_size):
        return task_batch_size(size.samples, last)
    trained = round(size.samples * task_epochs(size.samples))
    plan = await auto_settings.plan(session, graph, largest, job_samples=trained, **size.for_plan())
    machines = (plan.get("rounds") or {}).get("machines", 1)
    return task_batch_size(size.samples, MACHINE_ROWS * machines)
