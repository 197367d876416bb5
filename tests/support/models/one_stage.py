"""A whole network as one stage on one host, and requests for it."""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.stages import Stage, inference_stages_of
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.batching import BatchItem
from p2pnet.vnode.training.stage_runner import StageRunner


def host_all(graph: CompiledGraph) -> tuple[StageRunner, Stage]:
    """A whole network on one host, which then is one stage."""
    hosted = StageRunner(graph, graph.vnodes())
    for vnode in hosted.vnodes:
        hosted.do_make(vnode, None)
    (stage,) = inference_stages_of(graph, graph.vnodes())
    return hosted, stage


def part(stage: Stage, *arrays: Array) -> BatchItem:
    given = arrays if len(arrays) == len(stage.inputs) else arrays * len(stage.inputs)
    return BatchItem(b"id", len(arrays[0]), given, None, b"")
