"""The precomputed execution plan of a pipeline stage: its nodes and their data flow. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from p2pnet.graph.compiled import CompiledGraph, Subgraph
from p2pnet.graph.packed import SOFT_CAP_KEY, extra_input
from p2pnet.graph.settings import OFF
from p2pnet.graph.stages import Stage, part_stage, sums_of
from p2pnet.hops.tensors import LOSSY


@dataclass(frozen=True, slots=True)
class Operation:
    """A node of a stage, with the sources of its inputs."""

    node: str
    vnode: str  # the VNode whose component computes the node
    entry: int  # which use of the component: above 0 for tied weights
    sources: tuple[str, ...]  # by slot
    inner: tuple[bool, ...]  # by slot: whether the source is in the same stage
    wants_gradient: tuple[bool, ...]  # by slot
    position: int  # in the graph
    codec: str  # the lossy codec of its output, or ""
    source_codecs: tuple[str, ...]  # by slot, likewise
    is_loss: bool  # a backward pass starts here
    is_graphs_loss: bool  # its metrics are reported for the network
    is_reached: bool  # a backward pass reaches it
    extra: str = ""  # in a packed network's training graph: see `extra_input`
    soft_cap: float = 0.0  # there, of the head's logits


@dataclass(frozen=True, slots=True)
class StagePlan:
    """The operations of a stage, or of a subgraph that is trained alone."""

    shape: Stage
    ops: tuple[Operation, ...]
    sums: tuple[tuple[int, ...], ...] = ()  # see `sums_of`


class StagePlanner:
    """Plans a network's stages and subgraphs. `position` is each node's index in the graph."""

    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph
        self.position = {node.id: at for at, node in enumerate((*graph.nodes, graph.loss))}

    def of_stage(self, stage: Stage) -> StagePlan:
        """Plans a stage of a step of the whole network."""
        graph = self._graph
        # verified hosts attest each gradient
        sums = [] if graph.checked != OFF else sums_of(graph, stage)
        # With a lossy codec, a sum at the sender would differ from the sum at the receiver.
        exact = (group for group in sums if not self._lossy(stage.gradients_out[group[0]].source))
        return self._plan(stage, tuple(exact))

    def of_part(self, part: Subgraph) -> StagePlan:
        """Plans a subgraph that is trained alone."""
        return self._plan(part_stage(self._graph, part))

    def _plan(self, stage: Stage, sums: tuple[tuple[int, ...], ...] = ()) -> StagePlan:
        return StagePlan(stage, tuple(self._operation(node, stage) for node in stage.nodes), sums)

    def _operation(self, node_id: str, stage: Stage) -> Operation:
        graph = self._graph
        node, home = graph.node(node_id), graph.home(node_id)
        slots = range(len(node.inputs))
        return Operation(
            node=node_id,
            vnode=home,
            entry=graph.entries(home).index(node_id),
            sources=node.inputs,
            inner=tuple(ref in stage.nodes for ref in node.inputs),
            wants_gradient=tuple(graph.gradient_flows(node_id, slot) for slot in slots),
            position=self.position[node_id],
            codec=self._lossy(node_id),
            source_codecs=tuple(map(self._lossy, node.inputs)),
            is_loss=graph.takes_target(node_id),
            is_graphs_loss=node_id == graph.loss.id,
            is_reached=graph.is_reached(node_id),
            extra=extra_input(graph, node),
            soft_cap=cast(float, node.config.get(SOFT_CAP_KEY, 0.0)),
        )

    def _lossy(self, ref: str) -> str:
        codec = self._graph.codec_of(ref)
        return codec if codec in LOSSY else ""
