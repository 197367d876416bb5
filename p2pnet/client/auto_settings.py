"""Chooses the settings that a spec leaves open, to suit the current swarm."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from p2pnet.client.participation import participation
from p2pnet.client.session import Session
from p2pnet.client.trusted_needs import why_disk_is_short
from p2pnet.errors import SpecError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_default_split, is_splittable
from p2pnet.graph.settings import AUTO, DTYPE, OFF, USUAL_BATCH
from p2pnet.graph.training_mode import mode_of
from p2pnet.v1 import control_pb2
from p2pnet.v1.vnode_pb2 import RoomRequest

logger = logging.getLogger(__name__)

OPEN = ("lanes", "micro_batches", "batch_max")
PLAN_TIMEOUT_S = 60.0


async def plan(
    session: Session,
    graph: CompiledGraph,
    batch_size: int,
    step_s: float = 0.0,
    *,
    states: Mapping[str, bytes] | None = None,
    base: CompiledGraph | None = None,
    sample_tokens: int = 0,
    longest_tokens: int = 0,
    trained_share: float = 0.0,
    job_samples: int = 0,
) -> dict[str, Any]:
    """Has the local node plan a network's placement, as `p2pnet plan --json` prints it.

    For the keyword arguments, see `PlanRequest`.
    """
    request = control_pb2.PlanRequest(
        graph=graph.to_json(),
        batch_size=batch_size,
        step_s=step_s,
        states=states,
        base=b"" if base is None else base.to_json(),
        sample_tokens=sample_tokens,
        longest_tokens=longest_tokens,
        trained_share=trained_share,
        job_samples=job_samples,
    )
    found = dict(json.loads((await session.ask_node(request, PLAN_TIMEOUT_S)).json))
    if found.get("rounds") and (await session.policy()).community_id:
        needs = found["rounds"]["needs"]["volunteer"]
        found["participation"] = await participation(session, needs["least_memory_bytes"])
        trainers = math.ceil(found["rounds"]["trainers"])
        stored = RoomRequest(digests=request.states.values())
        found["disk_error"] = await why_disk_is_short(session, graph, stored, trainers)
    return found


async def choose(
    session: Session,
    load: Callable[[Mapping[str, int]], CompiledGraph],
    *,
    batch_size: int = USUAL_BATCH,
    step_s: float = 0.0,
    job_samples: int = 0,
) -> tuple[CompiledGraph, dict[str, Any]]:
    """Returns the network as `submit` would create it, and its plan (`p2pnet plan --json`).

    Args:
        load: compiles the spec, using the given values for the settings that it leaves open.
        step_s: the duration of one step on this machine, for a network that trains in rounds.
        job_samples: how many samples its job would train, if that is known.
    """
    chosen = _shards(load)
    graph = load(chosen)
    while True:
        size = min(batch_size, mode_of(graph).batch_max)
        found = await plan(session, graph, size, step_s, job_samples=job_samples)
        better = found.get("predicted", {}).get("pipelined") or found
        more = {key: better[key] for key in OPEN if better.get(key)}
        if not more.items() - chosen.items():
            return graph, found
        chosen |= more
        graph = load(chosen)


def _shards(load: Callable[[Mapping[str, int]], CompiledGraph]) -> dict[str, int]:
    """For `replicas` without `lanes`: gives each replica a data-parallel shard, or logs why not."""
    graph = load({})
    if graph.replicas == 1 or graph.lanes > 1 or graph.checked != OFF or not graph.trainable:
        return {}  # with `check`, the other replicas verify
    count = 2 if graph.replicas == AUTO else graph.replicas
    chosen = {"lanes": count, "micro_batches": math.lcm(count, graph.micro_batches)}
    # Micro-batches of sequences may have different numbers of ignored labels.
    is_even = mode_of(graph).counts_tokens or graph.target.dtype == DTYPE or not graph.target.shape
    try:
        if load(chosen).lanes == 1:
            return {}  # the spec says so
        if graph.replicas == AUTO:
            why = "`replicas: auto` adds at most as many replicas as there are `lanes`"
        elif is_splittable(graph) and is_even:
            return chosen
        else:
            why = "splitting its batches may change its results"
        why += f": set `lanes: {count}` to share each step, or `lanes: 1` to keep it so"
    except SpecError as error:
        why = str(error)
    logger.warning("only one replica of %s will compute each step, since %s", graph.name, why)
    return {}


def explain(spec: CompiledGraph, made: CompiledGraph) -> Iterator[str]:
    """Explains to the user which settings were chosen, and why."""
    if spec.batch_max != made.batch_max:
        yield (
            f"There is memory for batches of {made.batch_max} samples at most, hence `batch_max: "
            f"{made.batch_max}`. A value in the spec overrides this."
        )
    if spec.lanes != made.lanes:
        yield (
            f"The replicas share each step, hence `lanes: {made.lanes}` and `micro_batches: "
            f"{made.micro_batches}`. With `lanes: 1` in the spec, one computes and others stand by."
        )
    elif has_default_split(made) and made.micro_batches <= spec.micro_batches:
        yield (
            "Splitting each batch into micro-batches lets several cores work, hence "
            f"`micro_batches: {made.micro_batches}`. A value in the spec overrides this."
        )
    elif spec.micro_batches < made.micro_batches:
        yield (
            "Splitting each batch into micro-batches keeps the pipeline's hosts busy, hence "
            f"`micro_batches: {made.micro_batches}`. A value in the spec overrides this."
        )
