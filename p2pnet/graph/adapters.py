"""A network that adapts another one: the same weights, frozen, and low-rank changes of them.

Every linear layer but the last gets an `Adapter` beside it; see `p2pnet.vnode.layers.lora`.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import ADAPTER, COMPONENTS, neighbour_of
from p2pnet.graph.catalogue.shapes import matrices
from p2pnet.graph.compiled import CompiledGraph, Node, Optimizer
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.draft import CHAIN, FORWARD, TRAIN, Draft, Settings, usual_warmup

RANK_MAX = 1024
BATCH_MAX = 8  # samples, if the adapted network was not made for training


@dataclass(frozen=True, slots=True)
class Adaptation:
    """How a network is adapted.

    Attributes:
        rank: of the changes: more can learn more.
        alpha: the changes are multiplied by alpha / rank; 0: twice the rank.
        lr: the learning rate.
        name: of the new network; "": NAME-adapter.
        rounds: how many steps each peer trains alone; 0: as in the adapted network.
    """

    rank: int = 8
    alpha: float = 0.0
    lr: float = 2e-4
    name: str = ""
    rounds: int = 0


_KEYS = {"r": "rank", "alpha": "alpha", "lr": "lr", "name": "name", "rounds": "rounds"}


def parse_adaptation(text: str) -> Adaptation:
    """What users write: r=8, or r=8,alpha=16,lr=0.0002,name=pirate. Raises SpecError."""
    given: dict[str, str | int | float] = {}
    for part in text.split(","):
        key, _, value = part.strip().partition("=")
        try:
            kind = {"r": int, "name": str, "rounds": int}.get(key, float)
            given[_KEYS[key]] = kind(value)
        except (KeyError, ValueError):
            raise SpecError(
                "an adapter looks like r=8 or r=8,alpha=16,lr=0.0002,name=NAME,rounds=30, not "
                f"{text[:80]!r}"
            ) from None
    return Adaptation(**given)  # type: ignore[arg-type]


def adapters_of(graph: CompiledGraph) -> dict[str, Node]:
    """The adapters of a network, by the nodes that they adapt."""
    found = {node.id: node for node in graph.nodes if node.type == ADAPTER}
    return {node.id: found[ref] for node in graph.nodes for ref in node.inputs[1:] if ref in found}


def with_adapters(graph: CompiledGraph, how: Adaptation) -> CompiledGraph:
    """The network that adapts another one.

    Raises:
        SpecError: there is nothing to adapt, or an invalid setting.
    """
    if not 1 <= how.rank <= RANK_MAX:
        raise SpecError(f"an adapter has a rank r of 1 to {RANK_MAX}, not {how.rank}")
    if adapters_of(graph):
        raise SpecError(f"{graph.name} has adapters already: train it as it is")
    if graph.learning != CHAIN:
        raise SpecError(
            f"an adapter needs learning: chain, but {graph.name} learns locally: "
            "train it without one"
        )
    drafts: list[Draft] = []
    for node in graph.nodes:
        frozen = not node.tied and not neighbour_of(node.type)
        draft = dataclasses.replace(draft_of(node), frozen=frozen)
        if COMPONENTS[node.type].adapted and node.id != graph.head:
            group = node.group or node.id  # both need the same host
            sizes = [size for layer in matrices(node.param_shapes).values() for size in layer]
            config = {"rank": how.rank, "alpha": how.alpha or 2.0 * how.rank, "layers": sizes}
            id = f"{node.id}.adapter"
            drafts.append(Draft(id, ADAPTER, config, node.inputs[:1], group, codec="raw"))
            draft = dataclasses.replace(draft, inputs=(*node.inputs, id), group=group)
        drafts.append(draft)
    if len(drafts) == len(graph.nodes):
        raise SpecError(f"{graph.name} has no linear layer that could be adapted")
    settings = {key.name: getattr(graph, key.name) for key in dataclasses.fields(Settings)}
    settings["trainable"] = True
    settings["batch_max"] = graph.batch_max if graph.trainable else BATCH_MAX
    settings["experts"] = FORWARD if graph.experts == TRAIN else graph.experts
    if how.rounds:
        usual = Settings()
        shared = ("lanes", "micro_batches", "replicas", "exchange", "checked", "staleness")
        settings |= {name: getattr(usual, name) for name in shared}
        settings |= {"rounds": how.rounds, "cut_every": how.rounds}
        settings["round_check"] = graph.round_check if graph.rounds else graph.checked
    name, optimizer = how.name or f"{graph.name}-adapter", Optimizer("AdamW", {"lr": how.lr})
    settings["round_warmup"] = usual_warmup(settings["rounds"], optimizer.type)
    return changed(graph, Settings(**settings), name=name, nodes=drafts, optimizer=optimizer)
