"""How a host's compute workers share a step's micro-batches. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import useful_workers
from p2pnet.graph.packed import PACK_TOKENS


@dataclass(frozen=True, slots=True)
class Parallelism:
    """A step's number of micro-batches, and the most workers that a host uses for them."""

    parts: int
    workers_max: int

    def used(self, workers: int) -> int:
        """How many of a host's workers are busy."""
        return min(workers, self.workers_max, self.parts)

    def waves(self, workers: int) -> int:
        """How many micro-batches the busiest of them computes."""
        return -(-self.parts // self.used(workers))

    def speedup(self, workers: int) -> float:
        """How much faster the host is than one of its workers."""
        return self.parts / self.waves(workers)


def parallelism_of(graph: CompiledGraph, batch_size: int, micro_batches: int = 0) -> Parallelism:
    """The parallelism of a step; `micro_batches` overrides the graph's setting."""
    parts = max(1, min(micro_batches or graph.micro_batches, batch_size))
    if graph.max_length:
        parts = -(-batch_size // min(PACK_TOKENS, graph.max_length))
    keeps_order = not graph.copied and any("running_mean" in n.buffers for n in graph.nodes)
    if parts == 1 or keeps_order or graph.staleness or not graph.trainable:
        return Parallelism(parts, 1)
    samples = batch_size * graph.micro_batches // parts  # in micro-batches of the same size
    return Parallelism(parts, useful_workers(graph, graph.vnodes(), samples))
