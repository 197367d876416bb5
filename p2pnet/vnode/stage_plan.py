"""What a host does for a stage, worked out once: its nodes, and where their tensors go. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.graph.compiled import CompiledGraph, GraphPart
from p2pnet.graph.draft import OFF, TARGET
from p2pnet.graph.stages import Stage, part_stage, sums_of
from p2pnet.hops.tensors import LOSSY


@dataclass(frozen=True, slots=True)
class Operation:
    """A node of a stage, with the sources of its inputs."""

    node: str
    vnode: str  # its component computes the node
    entry: int  # which use of the component: above 0 for tied weights
    sources: tuple[str, ...]  # by slot
    inner: tuple[bool, ...]  # by slot: whether the source is in the same stage
    wants_gradient: tuple[bool, ...]  # by slot
    position: int  # in the graph
    codec: str  # the lossy codec of its output, or ""
    source_codecs: tuple[str, ...]  # by slot, likewise
    is_loss: bool  # a backward pass starts here
    is_graphs_loss: bool  # its metrics are the network's
    is_reached: bool  # by a backward pass


@dataclass(frozen=True, slots=True)
class StagePlan:
    """A stage, or a part that is trained alone, with its nodes."""

    shape: Stage
    ops: tuple[Operation, ...]
    sums: tuple[tuple[int, ...], ...] = ()  # see `sums_of`


class StagePlanner:
    """The runs of a network's stages and parts. `position`: of each node in the graph."""

    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph
        self.position = {node.id: at for at, node in enumerate((*graph.nodes, graph.loss))}

    def of_stage(self, stage: Stage) -> StagePlan:
        """A stage in a step of the whole network."""
        graph = self._graph
        sums = [] if graph.checked != OFF else sums_of(graph, stage)  # else hosts state each one
        # After a lossy codec, a sum is not the sum of what receivers have.
        exact = (it for it in sums if not self._lossy(stage.gradients_out[it[0]].source))
        return StagePlan(stage, self._operations(stage), tuple(exact))

    def of_part(self, part: GraphPart) -> StagePlan:
        """A part that is trained alone."""
        stage = part_stage(self._graph, part)
        return StagePlan(stage, self._operations(stage))

    def _operations(self, stage: Stage) -> tuple[Operation, ...]:
        return tuple(self._operation(node, stage) for node in stage.nodes)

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
            is_loss=TARGET in node.inputs,
            is_graphs_loss=node_id == graph.loss.id,
            is_reached=graph.is_reached(node_id),
        )

    def _lossy(self, ref: str) -> str:
        codec = self._graph.codec_of(ref)
        return codec if codec in LOSSY else ""
