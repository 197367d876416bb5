"""Plans the training of an adapter before anything is sent: `p2pnet plan MODEL --adapter`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.tasks import cancellable
from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.graph.adapters import (
    Adaptation,
    adapted_modules,
    adapter_name,
    check_rehearsal,
    has_experts,
    with_targets_of,
)
from p2pnet.graph.community_presets import preset_adaptation, with_planned_steps
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, from_json
from p2pnet.graph.settings import PLANNED, WEIGHTS, Settings
from p2pnet.language.release_memory import release_warning
from p2pnet.language.weight_format import bytes_to_train, choose_format, free_bytes, hosts_of
from p2pnet.platforms.paths import has_separator
from p2pnet.training.batch_size import usual_batch_size
from p2pnet.training.continuation import adapter_to_continue
from p2pnet.training.data.epoch_size import EpochSize, loaded_size
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.expected_time import planned_s, recipe_json
from p2pnet.training.fine_tuning import BaseModel, FineTuning, resolve
from p2pnet.training.jobs import terms_of
from p2pnet.training.small_jobs import apply_recipe, automatic_options
from p2pnet.v1.log_pb2 import Continuation

_SHORTEST = 128  # tokens; no shorter max_length is suggested
_SHORT_CONTEXT = 4096


def _imported_with(model: BaseModel, weights: str, context: int) -> BaseModel:
    """The model after an import with these settings; "" and 0 change nothing."""
    graph = model.graph
    wanted = {"weights": weights or graph.weights, "context": context or graph.context}
    settings = {key.name: getattr(graph, key.name) for key in fields(Settings)}
    if settings == settings | wanted:
        return model
    if graph.trainable:
        raise UsageError(f"{graph.name} is trainable: leave out --weights and --context")
    return BaseModel(changed(graph, Settings(**settings | wanted)), model.paths)


async def plan_adapter(
    session: Session,
    name: str,
    request: FineTuning,
    *,
    data: TrainingData | None = None,
    weights: str = "",
    context: int = 0,
) -> dict[str, Any]:
    """The plan for an adapter, as `p2pnet plan --json` prints it.

    Args:
        name: of a network, or a checkpoint as for `import`, whose weights are not read.
        weights, context: as for `import`; if they differ from a network's, it is imported again.

    Raises:
        NotFoundError: there is no such model.
        SpecError, UsageError: the model, the settings or the data cannot be used.
    """
    original = await _find(session, name, context)
    if not (weights or original.is_imported):
        weights = (await choose_format(session, original.graph)).weights
    model = _imported_with(original, weights, context)
    given = request.adaptation
    if data is not None:
        given = await resolve(session, model, request, data, is_plan=True)
    assert given is not None
    if known := await session.look_up(adapter_name(model.graph, given)):
        existing = from_json((await session.status(known)).graph)
        given = with_targets_of(existing, model.graph, given, model.paths)
    adaptation = preset_adaptation(await session.policy(), model.graph, given)
    graph = model.adapted(adaptation)
    if adaptation != given and with_planned_steps(graph).plans_steps:
        adaptation, graph = replace(adaptation, rounds=PLANNED), with_planned_steps(graph)
    epoch = None if data is None else await _count(session, graph, data)
    batch_size = request.options.get("batch_size") or await usual_batch_size(
        session, graph, terms_of(**request.options), data, await session.look_up(graph.name)
    )

    async def plan(model: BaseModel, max_length: int) -> dict[str, Any]:
        settings = replace(adaptation, max_length=max_length)
        if epoch is None:
            return await model.plan(session, settings, batch_size)
        size = min(batch_size, epoch.samples)
        return await model.plan(
            session, settings, size, job_samples=epoch.samples, **epoch.for_plan()
        )

    found = await plan(model, graph.max_length) | {"imported": model.is_imported}
    found["target_modules"] = adapted_modules(graph, model.paths)
    found["frozen_experts"] = has_experts(graph)
    if "error" in found:
        if not model.is_imported:
            found["error"] = await _refusal_with_import(session, model.graph, graph, found)
        found["settings"] = {
            "weights": graph.weights, "context": graph.context, "max_length": graph.max_length,
        }  # fmt: skip
        return found | {"alternatives": await _alternatives(model, graph.max_length, plan)}
    if warning := await release_warning(session, model.graph, graph):
        found["release_warning"] = warning
    if data is None or epoch is None:
        return found
    found["epoch"] = epoch._asdict() | {"seconds": planned_s(found, epoch, epoch.samples, 0)}
    options = request.options_for(graph) | {"batch_size": batch_size}
    start = await adapter_to_continue(session, model, given, request, data)
    found["job"] = job = await _job(
        session, model, adaptation, data, options, start.terms if start else None
    )
    if job["rehearsal"]:
        passes = round(job["epochs"] * job["samples"] / epoch.samples)
        found["small_job"] = {key: job[key] for key in ("rehearsal", "seconds")} | {
            "epochs": passes
        }
    return found


async def _job(
    session: Session,
    model: BaseModel,
    adaptation: Adaptation,
    data: TrainingData,
    options: Mapping[str, Any],
    continued: Continuation | None,
) -> dict[str, Any]:
    """The recipe and time of the job that `train` would start."""
    graph, terms = model.adapted(adaptation), terms_of(**options)
    check_rehearsal(graph, terms)
    if automatic_options(options):
        data = (await apply_recipe(session, graph, terms, data, options, continued)).epoch
    size = await _count(session, graph, data)
    job = recipe_json(graph, terms, size.samples)
    samples = job["steps"] * job["batch_size"]
    planned = await model.plan(
        session, adaptation, job["batch_size"], job_samples=samples, **size.for_plan()
    )
    seconds = planned_s(planned, size, samples, job["rehearsal"])
    return job | {"seconds": seconds, "continues": continued and continued.release}


async def _refusal_with_import(
    session: Session, model: CompiledGraph, adapted: CompiledGraph, plan: Mapping[str, Any]
) -> str:
    """Advises memory for both a model and its adapter; a node names only the first that fails."""
    hosts, needed = await hosts_of(session, plan), bytes_to_train(model, adapted)
    needs = f"importing it in {model.weights} and training it needs {format_size(needed)}"
    if not hosts:
        return f"{join_advice('the model', '', needed)} Now no peer here can host it, and {needs}"
    best = max(hosts, key=free_bytes)
    limit_bytes = best.capabilities.memory_used_bytes + needed
    where = "on one peer" if adapted.rounds else "on one peer or on several"
    return (
        f"{join_advice('the model', short(best.peer_id), limit_bytes)} Now the swarm is too small: "
        f"{needs}, {where}, and none has more than {format_size(free_bytes(best))} free"
    )


async def _find(session: Session, name: str, context: int) -> BaseModel:
    from p2pnet.language.model_outline import outline
    from p2pnet.language.module_paths import module_paths_of

    is_path = has_separator(name) or await asyncio.to_thread(
        lambda: Path(name).expanduser().exists()
    )
    network = None if has_separator(name) else await session.look_up(name)
    if network is not None:
        return await BaseModel.of(session, network)
    if not is_path:
        raise NotFoundError(
            f"there is no network or file {name!r}: give a network of `p2pnet networks`, a "
            "checkpoint's directory, a .gguf file, or a model on the hub as owner/name"
        )
    graph = await cancellable(outline, Path(name), context)
    return BaseModel(graph, await module_paths_of(session, graph))


async def _count(session: Session, graph: CompiledGraph, data: TrainingData) -> EpochSize:
    size = loaded_size(graph, *await data.samples(session, graph))
    if not size.trained_tokens:
        raise UsageError(f"{data.ref} has nothing to train on")
    return size


async def _alternatives(
    model: BaseModel, max_length: int, plan: Callable[[BaseModel, int], Awaitable[dict[str, Any]]]
) -> list[dict[str, Any]]:
    """For each format of the weights, the settings closest to the given ones that fit."""
    graph, found = model.graph, []
    lengths = [max_length >> power for power in range(16) if max_length >> power >= _SHORTEST]
    formats = [kind for kind, bits in WEIGHTS.items() if bits <= WEIGHTS[graph.weights]]
    shorter = min(graph.context, max(max_length, _SHORT_CONTEXT))
    for weights in [graph.weights] if graph.trainable else formats:
        contexts = dict.fromkeys((graph.context, graph.context if graph.trainable else shorter))
        for context in contexts if lengths else ():
            other = _imported_with(model, weights, context)
            if "error" in await plan(other, lengths[-1]):
                continue
            for length in lengths:
                if "error" not in await plan(other, length):
                    break
            found.append({"weights": weights, "context": context, "max_length": length})
            break
    return found
