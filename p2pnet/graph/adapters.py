"""Builds a LoRA network from a base network: its weights frozen, plus trainable low-rank updates.

Each node with a targeted linear layer gets an `Adapter` node; see `p2pnet.compute.layers.lora`.
"""

from __future__ import annotations

import dataclasses
import math
import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from types import MappingProxyType

from p2pnet.base.text import listed
from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.catalogue.components import ADAPTER, neighbour_of
from p2pnet.graph.catalogue.shapes import matrices, updated_layers
from p2pnet.graph.compiled import CompiledGraph, Node, Optimizer, per_graph
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.packable import usual_max_length, why_not_packable
from p2pnet.graph.settings import (
    CHAIN,
    EVERYTHING,
    FORWARD_ONLY,
    OFF,
    PLANNED,
    REPLICAS_MAX,
    ROUND_STEPS,
    TRAIN,
    Draft,
    Settings,
    usual_momentum,
    usual_warmup,
)
from p2pnet.graph.target_modules import (
    MODULES_SHOWN,
    ModulePaths,
    adaptable_modules,
    select,
    shortest_names,
)
from p2pnet.v1 import log_pb2

RANK_MAX = 1024
CAUTIOUS_LR = 2e-4  # QLoRA's constant rate for models of 7B parameters
NARROW_LR, NARROW_WIDTH = 1e-3, 576  # with warm-up and decay, for SmolLM2-135M
ADAPTER_OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
ADAPTER_BATCH_MAX = (
    8  # samples, if the base network is not trainable and the adapter's is not packed
)


@dataclass(frozen=True, slots=True)
class Adaptation:
    """The settings of LoRA fine-tuning.

    Attributes:
        rank: of the updates; a higher rank has more capacity.
        alpha: the updates are scaled by alpha / rank; 0: twice the rank.
        lr: the learning rate; None: `CAUTIOUS_LR`, which a client replaces by `usual_lr`.
        name: of the new network; "": NAME-adapter.
        rounds: inner steps per DiLoCo round, or "auto"; 0: as in the base network. None: likewise,
            but a community presets rounds.
        max_length: see `Settings`. None: as in a base network that is trainable; for a frozen
            language model, its context up to 2,048 tokens.
        check: see `Settings.checked`; "": as in the base network.
        replicas: the hosts of each VNode, which share each step; 0: as in the base network.
        optimizer: one of `ADAPTER_OPTIMIZERS`, in any case; "": AdamW.
        target_modules: the names of the modules to adapt, as in PEFT; empty: all linear layers
            except routers, experts and the head.
    """

    rank: int = 8
    alpha: float = 0.0
    lr: float | None = None
    name: str = ""
    rounds: int | str | None = None
    max_length: int | None = None
    check: str = ""
    replicas: int = 0
    optimizer: str = ""
    target_modules: tuple[str, ...] = ()


def parse_target_modules(given: str | Iterable[str]) -> tuple[str, ...]:
    """Module names from a list, or from a text that separates them by commas."""
    names = given.split(",") if isinstance(given, str) else given
    return tuple(str(name).strip() for name in names)


_Value = str | int | float | tuple[str, ...]
_KEYS: dict[str, Callable[[str], _Value]] = {
    "r": int, "alpha": float, "lr": float, "name": str, "check": str, "replicas": int,
    "rounds": lambda text: text if text == PLANNED else int(text), "optimizer": str,
    "target_modules": parse_target_modules,
}  # fmt: skip
_BEFORE_KEY = re.compile(r",(?=[^,=]*=)")  # other commas separate the items of a value


def parse_adaptation(text: str) -> Adaptation:
    """Parses `r=8` or `r=8,alpha=16,lr=0.0002,name=pirate`; raises SpecError."""
    given: dict[str, _Value] = {}
    for part in _BEFORE_KEY.split(text):
        key, _, value = part.strip().partition("=")
        try:
            if "," in value and key != "target_modules":
                raise ValueError
            given["rank" if key == "r" else key] = _KEYS[key](value)
        except (KeyError, ValueError):
            raise SpecError(
                "an adapter looks like r=8 or r=8,alpha=16,lr=0.0002,name=NAME,rounds=30, and may "
                "have rounds=auto, check=auto, replicas=2, optimizer=Muon or "
                f"target_modules=q_proj,v_proj, but is not {text[:80]!r}"
            ) from None
    return Adaptation(**given)  # type: ignore[arg-type]


def adapters_of(graph: CompiledGraph) -> dict[str, Node]:
    """A network's adapters, by the id of the node that each one adapts."""
    found = {node.id: node for node in graph.nodes if node.type == ADAPTER}
    return {node.id: found[ref] for node in graph.nodes for ref in node.inputs[1:] if ref in found}


def updated_matrices(node: Node, adapter: Node) -> dict[int, str]:
    """The names of a node's weights that its adapter changes, by the number of their A and B."""
    names = list(matrices(node.param_shapes))
    return {number: names[number] for number in updated_layers(adapter.config)}


def adapted_modules(graph: CompiledGraph, paths: ModulePaths) -> list[str]:
    """The shortest names of the modules that a network's adapters change."""
    modules = adaptable_modules(graph, paths)
    adapted = {
        modules[node][number]
        for node, adapter in adapters_of(graph).items()
        for number in updated_layers(adapter.config)
    }
    return shortest_names(adapted, list(chain.from_iterable(modules.values())))


def has_experts(graph: CompiledGraph) -> bool:
    """Whether a network is a mixture of experts."""
    return any(node.type == "Experts" for node in graph.nodes)


def adapted_modules_text(name: str, modules: Sequence[str], *, is_mixture: bool) -> str:
    """Says what `adapted_modules` and `has_experts` have found."""
    text = f"{name} adapts {listed(modules, MODULES_SHOWN)}"
    return f"{text}; the routed experts and their routers are not adapted" if is_mixture else text


def with_targets_of(
    existing: CompiledGraph, base: CompiledGraph, adaptation: Adaptation, paths: ModulePaths
) -> Adaptation:
    """Fills in the target modules of an adapter that exists already, unless some are given."""
    names = tuple(existing.target_modules.split())
    if adaptation.target_modules or not names:
        return adaptation
    try:
        select(names, list(chain.from_iterable(adaptable_modules(base, paths).values())), base.name)
    except SpecError:  # it belongs to another model
        return adaptation
    return dataclasses.replace(adaptation, target_modules=names)


def can_rehearse(graph: CompiledGraph) -> bool:
    """Whether a network's jobs may have rehearsal."""
    is_adapter = adapters_of(graph) and graph.tokenizer and graph.is_packed
    return bool(is_adapter and graph.rounds)


def adapter_name(base: CompiledGraph, adaptation: Adaptation) -> str:
    """The name of the LoRA network."""
    return adaptation.name or f"{base.name}-adapter"


@per_graph
def usual_lr(adapted: CompiledGraph) -> float:
    """The default learning rate of a new LoRA network.

    It is higher if jobs warm up and decay. Adam changes a layer's output in proportion to the
    layer's width, so a wider model gets a lower rate.
    """
    if not adapted.has_usual_schedule or adapted.optimizer.type != "AdamW":
        return CAUTIOUS_LR
    layers = (matrices(adapted.node(node).param_shapes) for node in adapters_of(adapted))
    width = statistics.mode(columns for each in layers for columns, _ in each.values())
    return max(CAUTIOUS_LR, round(NARROW_LR * min(1.0, NARROW_WIDTH / width), 4))


def lr_over_usual(graph: CompiledGraph, lr: float | None) -> float:
    """A job's learning rate, or else the spec's, as a multiple of `usual_lr`; 1 without LoRA."""
    rate = graph.optimizer.config.get("lr") if lr is None else lr
    return rate / usual_lr(graph) if adapters_of(graph) and isinstance(rate, int | float) else 1.0


def with_adapters(
    graph: CompiledGraph, adaptation: Adaptation, paths: ModulePaths = MappingProxyType({})
) -> CompiledGraph:
    """Builds the LoRA network for a base network. An imported model's targets need its `paths`.

    Raises:
        SpecError: there is nothing to adapt, or a setting is invalid.
    """
    if not 1 <= adaptation.rank <= RANK_MAX:
        raise SpecError(f"an adapter has a rank r of 1 to {RANK_MAX}, not {adaptation.rank}")
    if adapters_of(graph):
        raise SpecError(
            f"{graph.name} has adapters already: train it without --adapter, or run `p2pnet merge "
            f"{graph.name} --name NEW` and train an adapter of NEW"
        )
    if graph.learning != CHAIN:
        raise SpecError(
            f"an adapter needs learning: chain, but {graph.name} learns locally: "
            "train it without one"
        )
    modules = adaptable_modules(graph, paths)
    if not modules:
        raise SpecError(f"{graph.name} has no linear layer that could be adapted")
    adaptable = list(chain.from_iterable(modules.values()))
    targets = select(adaptation.target_modules, adaptable, graph.name)
    drafts: list[Draft] = []
    for node in graph.nodes:
        frozen = not node.tied and not neighbour_of(node.type)
        draft = dataclasses.replace(draft_of(node), frozen=frozen)
        if targets.intersection(modules.get(node.id, ())):
            group = node.group or node.id  # both need the same host
            sizes = [size for layer in matrices(node.param_shapes).values() for size in layer]
            alpha = adaptation.alpha or 2.0 * adaptation.rank
            skipped = [at for at, module in enumerate(modules[node.id]) if module not in targets]
            config = {"rank": adaptation.rank, "alpha": alpha, "layers": sizes, "skipped": skipped}
            id = f"{node.id}.adapter"
            drafts.append(Draft(id, ADAPTER, config, node.inputs[:1], group, codec="raw"))
            draft = dataclasses.replace(draft, inputs=(*node.inputs, id), group=group)
        drafts.append(draft)
    settings = {key.name: getattr(graph, key.name) for key in dataclasses.fields(Settings)}
    settings["trainable"] = True
    if targets != set(adaptable):
        settings["target_modules"] = " ".join(shortest_names(targets, adaptable))
    settings["decay"] = EVERYTHING  # adapters are only matrices
    settings["max_length"] = _max_length(graph, adaptation)
    if settings["max_length"]:
        settings["micro_batches"] = graph.lanes
    elif not graph.trainable or graph.is_packed:
        settings["batch_max"] = ADAPTER_BATCH_MAX
    settings["experts"] = FORWARD_ONLY if graph.experts == TRAIN else graph.experts
    if adaptation.rounds:
        defaults = Settings()
        shared = ("lanes", "micro_batches", "replicas", "exchange", "checked", "staleness")
        settings |= {name: getattr(defaults, name) for name in shared}
        settings["plans_steps"] = adaptation.rounds == PLANNED
        steps = ROUND_STEPS if settings["plans_steps"] else adaptation.rounds
        settings |= {"rounds": steps, "cut_every": steps}
        settings["round_check"] = graph.round_check if graph.rounds else graph.checked
    settings |= _replication(Settings(**settings), adaptation)
    name = adapter_name(graph, adaptation)
    if (kind := ADAPTER_OPTIMIZERS.get(adaptation.optimizer.lower() or "adamw")) is None:
        raise SpecError(
            f"an adapter's optimizer is AdamW or Muon, not {adaptation.optimizer[:80]!r}"
        )
    optimizer = Optimizer(kind, {"lr": CAUTIOUS_LR if adaptation.lr is None else adaptation.lr})
    if isinstance(settings["rounds"], str):
        raise SpecError(f"rounds must be a number of steps or auto, not {adaptation.rounds!r}")
    settings["round_warmup"] = usual_warmup(settings["rounds"], optimizer.type)
    if settings["rounds"] and settings["round_momentum"] == usual_momentum(graph.optimizer.type):
        settings["round_momentum"] = usual_momentum(optimizer.type)
    return changed(graph, Settings(**settings), name=name, nodes=drafts, optimizer=optimizer)


def _replication(inherited: Settings, adaptation: Adaptation) -> dict[str, str | int]:
    """The settings for `check` and `replicas`. Each replica gets a data-parallel shard."""
    changes: dict[str, str | int] = {}
    if not 0 <= (replicas := adaptation.replicas) <= REPLICAS_MAX:
        raise SpecError(f"an adapter has replicas of 1 to {REPLICAS_MAX}, not {replicas}")
    if replicas:
        parts = math.lcm(replicas, 1 if inherited.is_packed else inherited.micro_batches)
        changes = {"replicas": replicas, "lanes": replicas, "micro_batches": parts}
    if adaptation.check:
        changes["round_check" if inherited.rounds else "checked"] = adaptation.check
    if changes.get("checked", OFF) != OFF and not replicas and inherited.replicas == 1:
        changes["replicas"] = 2
    return changes


def _max_length(base: CompiledGraph, adaptation: Adaptation) -> int:
    if adaptation.max_length is not None:
        return adaptation.max_length
    if base.trainable or not base.context or why_not_packable(base):
        return base.max_length
    return usual_max_length(base)


def check_rehearsal(graph: CompiledGraph, terms: log_pb2.JobBegin) -> None:
    """Raises UsageError if a job has rehearsal, but its network cannot train that."""
    if terms.HasField("rehearsal") and not can_rehearse(graph):
        raise UsageError(
            "rehearsal needs a language model's adapter that trains in rounds, and "
            f"{graph.name} is none: train a new one with --adapter r=8,rounds=auto"
        )
