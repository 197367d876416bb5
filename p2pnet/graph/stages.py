"""Divides a host's VNodes into pipeline stages, each computed in one call. Sans-I/O.

A stage is a VNode plus all others on the same host that need only that VNode's inputs, outputs of
the stage, and network inputs. Within a stage nothing is sent, copied or awaited.

A stage waits only for the inputs of its first VNode and for network inputs, never for something
that depends on the stage itself. Stages therefore cannot deadlock under any placement, forward or
backward. (They could if other VNodes of a stage waited for more: a1 -> b1 and b2 -> a2, with a1, a2
on one host and b1, b2 on another.)

A node computed by an external system is a stage of its own: its host calls that system.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph, Subgraph
from p2pnet.graph.settings import TARGET


@dataclass(frozen=True, slots=True)
class InputEdge:
    """An input of a stage. `source` is a VNode outside the stage, or a network input."""

    node: str  # the node that takes it
    slot: int
    source: str
    wants_gradient: bool


@dataclass(frozen=True, slots=True)
class OutputEdge:
    """An output of a stage: `consumer` takes it as its input number `slot`."""

    node: str
    consumer: str
    slot: int
    brings_gradient: bool


@dataclass(frozen=True, slots=True)
class Stage:
    """Nodes that one host computes in one call, in topological order.

    Attributes:
        learns: whether it has a backward pass.
        elsewhere: the external system that computes it; "": the host itself.
    """

    nodes: tuple[str, ...]
    inputs: tuple[InputEdge, ...]
    outputs: tuple[OutputEdge, ...]
    learns: bool
    elsewhere: str = ""

    @property
    def gradients_out(self) -> tuple[InputEdge, ...]:
        """The inputs whose gradients a backward pass returns, in this order."""
        return tuple(edge for edge in self.inputs if edge.wants_gradient)

    @property
    def gradients_wanted(self) -> tuple[OutputEdge, ...]:
        """The outputs whose gradients a backward pass needs, in this order."""
        return tuple(edge for edge in self.outputs if edge.brings_gradient)


def stages_of(graph: CompiledGraph, here: Collection[str]) -> tuple[Stage, ...]:
    """The stages of the VNodes `here`, in topological order of their first nodes."""
    hosted = dict.fromkeys(here)
    inner = dict.fromkeys((*(node.id for node in graph.nodes), graph.loss.id))
    members: list[list[str]] = []
    available: list[dict[str, None]] = []  # by stage: the outputs available to it
    stages_with: dict[str, list[int]] = {}  # the inverse: the stages that have each output
    for node in (*graph.nodes, graph.loss):
        if graph.home(node.id) not in hosted:
            continue
        sources = dict.fromkeys(ref for ref in node.inputs if ref in inner)
        alone = bool(neighbour_of(node.type))
        may_join = [] if alone or not sources else stages_with.get(next(iter(sources)), [])
        index = next((i for i in may_join if sources.keys() <= available[i].keys()), len(members))
        if index == len(members):
            members.append([])
            available.append(sources)
            for ref in () if alone else sources:
                stages_with.setdefault(ref, []).append(index)
        members[index].append(node.id)
        available[index][node.id] = None
        if not alone:
            stages_with.setdefault(node.id, []).append(index)
    return tuple(_stage(graph, tuple(nodes)) for nodes in members)


def whole_stage(graph: CompiledGraph) -> Stage:
    """All nodes as one stage. `stages_of` begins one at each node that takes only inputs."""
    return _stage(graph, tuple(node.id for node in (*graph.nodes, graph.loss)))


def _stage(graph: CompiledGraph, nodes: tuple[str, ...]) -> Stage:
    own = dict.fromkeys(nodes)
    inputs = tuple(
        InputEdge(node, slot, ref, graph.gradient_flows(node, slot))
        for node in nodes
        for slot, ref in enumerate(graph.node(node).inputs)
        if ref not in own
    )
    outputs = tuple(
        OutputEdge(node, consumer, slot, graph.gradient_flows(consumer, slot))
        for node in nodes
        for consumer, slot in graph.consumers(node)
        if consumer not in own
    )
    has_loss = any(TARGET in graph.node(node).inputs for node in nodes)
    learns = has_loss or any(edge.brings_gradient for edge in outputs)
    return Stage(nodes, inputs, outputs, learns, neighbour_of(graph.node(nodes[0]).type))


def sums_of(graph: CompiledGraph, stage: Stage) -> list[tuple[int, ...]]:
    """Which gradients a stage sums before returning them, as indexes into `gradients_out`.

    torch accumulates the gradients of an output from its last consumer to its first, and those of
    one consumer by slot. A prefix of that order can therefore be summed where it is computed, with
    a bit-identical total.
    """
    places = {(edge.node, edge.slot): index for index, edge in enumerate(stage.gradients_out)}
    sums = []
    for source in dict.fromkeys(edge.source for edge in stage.gradients_out):
        ends = [end for end in graph.consumers(source) if graph.gradient_flows(*end)]
        order = {consumer: -number for number, (consumer, _) in enumerate(ends)}
        in_order = sorted(ends, key=lambda end: order[end[0]])
        here = tuple(places[end] for end in takewhile(places.__contains__, in_order))
        # callers get the gradients of network inputs separately
        if len(here) > 1 and source not in graph.inputs:
            sums.append(here)
    return sums


def part_stage(graph: CompiledGraph, part: Subgraph) -> Stage:
    """The stage for training a subgraph on its own; the caller consumes each output once."""
    stage = _stage(graph, part.nodes)
    outputs = tuple(OutputEdge(node, graph.loss.id, 0, True) for node in part.outputs)
    return Stage(stage.nodes, stage.inputs, outputs, True)


def inference_stages_of(graph: CompiledGraph, here: Collection[str]) -> tuple[Stage, ...]:
    """The stages for inference: without losses and heads."""
    losses = {node.id for node in (*graph.nodes, graph.loss) if TARGET in node.inputs}
    stages = []
    for stage in stages_of(graph, here):
        nodes = tuple(node for node in stage.nodes if node not in losses)
        if nodes:
            inputs = tuple(edge for edge in stage.inputs if edge.node not in losses)
            outputs = tuple(edge for edge in stage.outputs if edge.consumer not in losses)
            stages.append(Stage(nodes, inputs, outputs, False, stage.elsewhere))
    return tuple(stages)
