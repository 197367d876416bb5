"""How a host's compute workers share a step's micro-batches, and their tiles. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import useful_workers
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.tiles import tile_count

# The serial fraction of a pack is about _SERIAL / (width + _SERIAL_WIDTH). Measured for adapters:
# 0.18 with a width of 576, and 0.06 with 4,096.
_SERIAL, _SERIAL_WIDTH = 320, 1300


@dataclass(frozen=True, slots=True)
class Parallelism:
    """A step's number of micro-batches, and the most workers that a host uses for them.

    Attributes:
        tiles: how many workers can share most operations of one pack.
        serial: the fraction of a pack's work that they cannot share.
    """

    parts: int
    workers_max: int
    tiles: int = 1
    serial: float = 1.0

    def used(self, workers: int) -> int:
        """How many of a host's workers have a micro-batch of their own."""
        return min(workers, self.workers_max, self.parts)

    def waves(self, workers: int) -> int:
        """How many micro-batches the busiest of them computes."""
        return -(-self.parts // self.used(workers))

    def busy(self, workers: int) -> int:
        """How many of a host's workers compute micro-batches or tiles."""
        return min(workers, self.used(workers) * self.tiles)

    def tile_speedup(self, workers: int) -> float:
        """How much sooner a step ends since idle workers take tiles, by Amdahl's law."""
        full, last = divmod(self.parts, used := self.used(workers))

        def time(packs: int) -> float:
            turns = -(-self.tiles * packs // workers)  # tiles per worker
            return self.serial + (1 - self.serial) * turns / self.tiles

        return self.waves(workers) / (full * time(used) + (time(last) if last else 0))

    def speedup(self, workers: int) -> float:
        """How much faster the host is than one of its workers."""
        return self.parts / self.waves(workers) * self.tile_speedup(workers)


def parallelism_of(graph: CompiledGraph, batch_size: int, micro_batches: int = 0) -> Parallelism:
    """The parallelism of a step; `micro_batches` overrides the graph's setting."""
    parts = max(1, min(micro_batches or graph.micro_batches, batch_size))
    if graph.is_packed:
        parts = -(-batch_size // min(PACK_TOKENS, graph.max_length))
    keeps_order = not graph.copied and any("running_mean" in n.buffers for n in graph.nodes)
    if (
        (parts == 1 and not graph.is_packed)
        or keeps_order
        or graph.staleness
        or not graph.trainable
    ):
        return Parallelism(parts, 1)
    samples = batch_size * graph.micro_batches // parts  # in micro-batches of the same size
    workers = useful_workers(graph, graph.vnodes(), samples)
    if workers == 1 or not graph.is_packed:
        return Parallelism(parts, workers)
    width = graph.tensor(graph.hidden).shape[-1]
    return Parallelism(parts, workers, tile_count(width), _SERIAL / (width + _SERIAL_WIDTH))
