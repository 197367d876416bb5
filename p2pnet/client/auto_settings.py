"""Chooses the settings that a spec leaves open, to suit the current swarm."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from p2pnet.client.session import Session
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_default_split
from p2pnet.graph.draft import USUAL_BATCH
from p2pnet.v1 import control_pb2

OPEN = ("micro_batches", "batch_max")
TIMEOUT_S = 60.0


async def plan(
    session: Session,
    graph: CompiledGraph,
    batch_size: int,
    step_s: float = 0.0,
    *,
    states: Mapping[str, bytes] | None = None,
    base: CompiledGraph | None = None,
    sample_tokens: int = 0,
    trained_share: float = 0.0,
) -> dict[str, Any]:
    """Has the local node plan a network's placement, as `p2pnet plan --json` prints it.

    The keyword arguments are for packed networks; see `PlanRequest`.
    """
    request = control_pb2.PlanRequest(
        graph=graph.to_json(),
        batch_size=batch_size,
        step_s=step_s,
        states=states,
        base=b"" if base is None else base.to_json(),
        sample_tokens=sample_tokens,
        trained_share=trained_share,
    )
    return dict(json.loads((await session.ask_node(request, TIMEOUT_S)).json))


async def choose(
    session: Session,
    load: Callable[[Mapping[str, int]], CompiledGraph],
    *,
    batch_size: int = USUAL_BATCH,
    step_s: float = 0.0,
) -> tuple[CompiledGraph, dict[str, Any]]:
    """Returns the network as `submit` would create it, and its plan (`p2pnet plan --json`).

    Args:
        load: compiles the spec, using the given values for the settings that it leaves open.
        step_s: the duration of one step on this machine, for a network that trains in rounds.
    """
    graph, chosen = load({}), dict[str, int]()
    while True:
        size = batch_size if graph.max_length else min(batch_size, graph.batch_max)
        found = await plan(session, graph, size, step_s)
        better = found.get("predicted", {}).get("pipelined") or found
        more = {key: better[key] for key in OPEN if better.get(key)}
        if not more.items() - chosen.items():
            return graph, found
        chosen |= more
        graph = load(chosen)


def explain(spec: CompiledGraph, made: CompiledGraph) -> Iterator[str]:
    """Explains to the user which settings were chosen, and why."""
    if spec.batch_max != made.batch_max:
        yield (
            f"There is memory for batches of {made.batch_max} samples at most, hence `batch_max: "
            f"{made.batch_max}`. A value in the spec overrides this."
        )
    if has_default_split(made) and made.micro_batches <= spec.micro_batches:
        yield (
            "Splitting each batch into micro-batches lets several cores work, hence "
            f"`micro_batches: {made.micro_batches}`. A value in the spec overrides this."
        )
    elif spec.micro_batches < made.micro_batches:
        yield (
            "Splitting each batch into micro-batches keeps the pipeline's hosts busy, hence "
            f"`micro_batches: {made.micro_batches}`. A value in the spec overrides this."
        )
