"""Plans the training of an adapter before anything is sent: `p2pnet plan MODEL --adapter`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet import wiring
from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.tasks import cancellable
from p2pnet.base.units import format_size
from p2pnet.base.versions import TRAINING_VERSION
from p2pnet.client import auto_settings, datasets
from p2pnet.client.inspection.explain import history_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.data_sources import TrainingData
from p2pnet.client.training.small_jobs import Recipe, can_rehearse, recipe_for, rehearsal_slowdown
from p2pnet.client.training_version import outdated_peers, with_usual_version
from p2pnet.client.weight_format import bytes_to_train, choose_format, free_bytes, hosts_of
from p2pnet.data.packing import sample_lengths, trained_tokens
from p2pnet.data.token_samples import samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.graph.adapters import Adaptation, adapter_name, with_adapters
from p2pnet.graph.community_presets import preset_adaptation
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, from_json
from p2pnet.graph.draft import PLANNED, WEIGHTS, Settings
from p2pnet.graph.training_mode import mode_of
from p2pnet.log.frozen import frozen_states
from p2pnet.platforms.paths import has_separator

logger = logging.getLogger(__name__)

_SHORTEST = 128  # tokens; no shorter max_length is suggested
_SHORT_CONTEXT = 4096

MODEL_OUTLINE: wiring.Hook[Callable[[Path, int], CompiledGraph]] = wiring.Hook("model outline")


@dataclass(frozen=True, slots=True)
class _Model:
    """A base model; `states` has its states' digests if it is imported."""

    graph: CompiledGraph
    is_imported: bool = False
    states: Mapping[str, bytes] = field(default_factory=dict)

    def imported_with(self, weights: str, context: int) -> _Model:
        """The model after an import with these settings; "" and 0 change nothing."""
        graph = self.graph
        wanted = {"weights": weights or graph.weights, "context": context or graph.context}
        settings = {key.name: getattr(graph, key.name) for key in fields(Settings)}
        if settings == settings | wanted:
            return self
        if graph.trainable:
            raise UsageError(f"{graph.name} is trainable: leave out --weights and --context")
        return _Model(changed(graph, Settings(**settings | wanted)))


async def plan_adapter(
    session: Session,
    name: str,
    adaptation: Adaptation,
    *,
    data: TrainingData | None = None,
    batch_size: int = 0,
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
    model = original.imported_with(weights, context)
    if data is not None:
        adaptation = await _with_rounds_to_rehearse(session, model, adaptation, data)
    given = adaptation
    adaptation = preset_adaptation(await session.policy(), model.graph, given)
    graph = with_adapters(model.graph, adaptation)
    graph = await with_usual_version(
        session, graph, is_preset=adaptation != given, named=given.training_version
    )
    rounds = PLANNED if graph.plans_steps else adaptation.rounds
    adaptation = replace(adaptation, rounds=rounds, training_version=graph.training_version)
    epoch = None
    if data is not None:
        epoch = await _count(session, graph, data)
    batch_size = batch_size or mode_of(graph).default_batch_size

    async def plan(model: _Model, max_length: int) -> dict[str, Any]:
        adapted = with_adapters(model.graph, replace(adaptation, max_length=max_length))
        return await auto_settings.plan(
            session,
            adapted,
            min(batch_size, epoch["samples"]) if epoch else batch_size,
            states=model.states,
            base=None if model.is_imported else model.graph,
            sample_tokens=round(epoch["tokens"] / epoch["samples"]) if epoch else 0,
            longest_tokens=epoch["longest"] if epoch else 0,
            trained_share=epoch["trained_tokens"] / epoch["tokens"] if epoch else 0.0,
            job_samples=epoch["samples"] if epoch else 0,
        )

    found = await plan(model, graph.max_length) | {"imported": model.is_imported}
    if "error" in found:
        if not model.is_imported:
            found["error"] = await _refusal_with_import(session, model.graph, graph, found)
        found["settings"] = {
            "weights": graph.weights, "context": graph.context, "max_length": graph.max_length,
        }  # fmt: skip
        return found | {"alternatives": await _alternatives(model, graph.max_length, plan)}
    if epoch is not None:
        if (found["rounds"] or {}).get("seconds"):
            seconds = found["rounds"]["seconds"]
        elif training := found.get("training"):
            seconds = epoch["tokens"] / training["tokens_per_s"]
        else:
            seconds = epoch["samples"] / found["predicted"]["samples_per_s"]
        found["epoch"] = epoch | {"seconds": round(seconds, 1)}
        if (
            data
            and can_rehearse(graph)
            and (recipe := await _recipe(session, graph, data, batch_size))
        ):
            size = epoch["samples"], epoch["tokens"]
            seconds *= recipe.epochs * rehearsal_slowdown(recipe.rehearsal, batch_size, *size)
            found["small_job"] = recipe._asdict() | {"seconds": round(seconds, 1)}
    return found


async def _refusal_with_import(
    session: Session, model: CompiledGraph, adapted: CompiledGraph, plan: Mapping[str, Any]
) -> str:
    """Advises memory for both a model and its adapter; a node names only the first that fails."""
    hosts, needed = await hosts_of(session, adapted, plan), bytes_to_train(model, adapted)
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


async def for_small_job(
    session: Session, base: NetworkInfo, adaptation: Adaptation, data: TrainingData
) -> Adaptation:
    """The settings of an adapter whose job has the default epochs or rehearsal."""
    model = await _imported(session, base)
    if await session.look_up(adapter_name(model.graph, adaptation)):
        return adaptation
    return await _with_rounds_to_rehearse(session, model, adaptation, data)


async def _with_rounds_to_rehearse(
    session: Session, model: _Model, given: Adaptation, data: TrainingData
) -> Adaptation:
    """Has a new adapter for a few conversations train in rounds, or warns that it cannot."""
    graph = with_adapters(
        model.graph, preset_adaptation(await session.policy(), model.graph, given)
    )
    is_outdated = bool(await outdated_peers(session, TRAINING_VERSION))
    if not (graph.is_packed and graph.tokenizer) or (graph.rounds and not is_outdated):
        return given
    batch_size = mode_of(graph).default_batch_size
    if await _recipe(session, graph, data, batch_size) is None:
        return given
    if is_outdated:
        why = "some hosts run an earlier p2pnet"
    elif given.rounds is not None or given.check or given.replicas or given.training_version:
        why = "its settings make it train as a pipeline"
    else:
        in_rounds = replace(given, rounds=PLANNED, training_version=TRAINING_VERSION)
        planned = await auto_settings.plan(
            session,
            with_adapters(model.graph, in_rounds),
            batch_size,
            states=model.states,
            base=None if model.is_imported else model.graph,
        )
        if "error" not in planned:
            return in_rounds
        why = "no machine has room to train it in rounds"
    logger.warning(
        "%s cannot rehearse, since %s. Many epochs on so few conversations make a model forget: "
        "check the result with `p2pnet evaluate %s --against %s`",
        graph.name, why, graph.name, model.graph.name,
    )  # fmt: skip
    return given


async def _recipe(
    session: Session, graph: CompiledGraph, data: TrainingData, batch_size: int
) -> Recipe | None:
    await data.locate(session)
    if data.stored_name and not data.is_loaded:  # a large corpus is not downloaded for this
        dataset, _ = await datasets.existing(session, data.stored_name)
        if holds_tokens(dataset.about) and len(dataset.about.parts) > 1:
            return None
    samples = samples_of(*await data.samples(session, graph))
    return await recipe_for(session, graph, samples, batch_size)


async def _imported(session: Session, network: NetworkInfo) -> _Model:
    graph = from_json((await session.status(network)).graph)
    # A commit would make its hosts load the model.
    states = frozen_states((await history_of(session, network)).genesis)
    return _Model(graph, True, {vnode: ref.digest for vnode, ref in states.items()})


async def _find(session: Session, name: str, context: int) -> _Model:
    is_path = has_separator(name) or await asyncio.to_thread(
        lambda: Path(name).expanduser().exists()
    )
    network = None if has_separator(name) else await session.look_up(name)
    if network is not None:
        return await _imported(session, network)
    if not is_path:
        raise NotFoundError(
            f"there is no network or file {name!r}: give a network of `p2pnet networks`, a "
            "checkpoint's directory, a .gguf file, or a model on the hub as owner/name"
        )
    return _Model(await cancellable(MODEL_OUTLINE.load(), Path(name), context))


async def _count(session: Session, graph: CompiledGraph, data: TrainingData) -> dict[str, int]:
    """The samples and tokens of an epoch."""
    x, y = await data.samples(session, graph)
    if (stored := samples_of(x, y)) is not None:
        tokens, trained, longest = stored.totals
    elif graph.is_packed:
        lengths = sample_lengths(y)
        tokens, trained, longest = (
            int(lengths.sum()),
            trained_tokens(y),
            int(lengths.max(initial=0)),
        )
    else:
        tokens = trained = int(np.size(y))
        longest = 0
    if not trained:
        raise UsageError(f"{data.ref} has nothing to train on")
    return {"samples": len(y), "tokens": tokens, "trained_tokens": trained, "longest": longest}


async def _alternatives(
    model: _Model, max_length: int, plan: Callable[[_Model, int], Awaitable[dict[str, Any]]]
) -> list[dict[str, Any]]:
    """For each format of the weights, the settings closest to the given ones that fit."""
    graph, found = model.graph, []
    lengths = [max_length >> power for power in range(16) if max_length >> power >= _SHORTEST]
    formats = [kind for kind, bits in WEIGHTS.items() if bits <= WEIGHTS[graph.weights]]
    shorter = min(graph.context, max(max_length, _SHORT_CONTEXT))
    for weights in [graph.weights] if graph.trainable else formats:
        contexts = dict.fromkeys((graph.context, graph.context if graph.trainable else shorter))
        for context in contexts if lengths else ():
            other = model.imported_with(weights, context)
            if "error" in await plan(other, lengths[-1]):
                continue
            for length in lengths:
                if "error" not in await plan(other, length):
                    break
            found.append({"weights": weights, "context": context, "max_length": length})
            break
    return found
