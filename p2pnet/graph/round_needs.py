"""The memory, disk and traffic that a community's machines need for a job in rounds. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.frozen_graphs import merged_bytes
from p2pnet.graph.memory import KERNEL_BYTES, host_bytes
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.streaming import streamed_vnodes, streaming_bytes

# Bytes per trained value.
WEIGHT_BYTES = 4
DELTA_BYTES = 1  # also of the mean of a round's updates, and of an update on the disk
UPDATE_BYTES = 0.5  # on a link, where it is compressed
COARSE_DELTA_BYTES = 0.6  # likewise, after inner loops; see `DELTA_GRAIN`

DELTA_COPIES = 2  # that the aggregator uploads; other members serve the rest
DELTAS_MAX = 3  # a peer that is further behind fetches the weights, which are no larger
# Enough to replace a verifier that leaves near the end of its replay, without holding up training.
UNCOMMITTED_MAX = 4
# A trusted node keeps the states of so many rounds in memory, if each has at most this size.
IN_MEMORY_MAX, SMALL_STATES_BYTES = 3, 128 << 20

PROCESS_BYTES = 370 << 20  # an idle node with torch, which `--memory` does not count

_STARTS_KEPT = DELTAS_MAX + 2  # the recent starting weights, and those that are being made
_WITH_HEADERS = 1.08  # of packets, and their acknowledgements


@dataclass(frozen=True, slots=True)
class Needs:
    """What one machine needs at most.

    Attributes:
        memory_bytes: what `--memory` must allow for full speed. That includes an outer step.
        least_memory_bytes: what is enough if it streams the frozen weights from its disk.
        download_bytes: before its first round.
        round_bytes: its downloads and uploads in each round.
    """

    memory_bytes: int
    least_memory_bytes: int
    disk_bytes: int
    download_bytes: int
    round_bytes: int


def trained_values(graph: CompiledGraph) -> int:
    """The number of values that training changes."""
    return sum(map(graph.gradient_values, graph.vnodes()))


def state_bytes(graph: CompiledGraph) -> int:
    """The bytes per trained value in a commit: with the outer momentum, or AdamW's two moments."""
    return WEIGHT_BYTES * (3 if graph.has_gradient_rounds else 2)


def in_memory_bytes(graph: CompiledGraph) -> int:
    """The most that a trusted node's uncommitted states take in memory; 0 if they stay on disk."""
    size_bytes = state_bytes(graph) * trained_values(graph)
    is_kept = graph.has_gradient_rounds and size_bytes <= SMALL_STATES_BYTES
    return IN_MEMORY_MAX * size_bytes if is_kept else 0


def sent_delta_bytes(graph: CompiledGraph) -> float:
    """The most bytes per trained value that a delta has on a link."""
    return DELTA_BYTES if graph.has_gradient_rounds else COARSE_DELTA_BYTES


def frozen_bytes(graph: CompiledGraph) -> int:
    """The size of the states that training does not change, such as an adapter's base model."""
    return sum(graph.node(vnode).state_bytes for vnode in graph.vnodes() if graph.is_frozen(vnode))


def copy_bytes(graph: CompiledGraph, training: int, storing: int) -> int:
    """What the aggregator uploads per value and round to the other trusted nodes.

    Args:
        training, storing: how many of those train the network, and how many cannot.
    """
    return DELTA_BYTES * min(DELTA_COPIES, training) + state_bytes(graph) * min(1, storing)


def least_memory_bytes(graph: CompiledGraph, tokens: int, *, aggregates: bool) -> int:
    """The least `--memory` for inner loops with packs of this length; see `streaming_bytes`."""
    in_memory = host_bytes(graph, tokens=tokens)
    if not streamed_vnodes(graph):
        return in_memory
    return min(in_memory, streaming_bytes(graph, tokens, aggregates=aggregates) + KERNEL_BYTES)


def volunteer_needs(graph: CompiledGraph, tokens: int = PACK_TOKENS) -> Needs:
    """The needs of a member that trains and verifies packs of this length."""
    values, frozen = trained_values(graph), frozen_bytes(graph)
    # It fetches a delta, passes one on, and uploads its own update.
    moved = 2 * sent_delta_bytes(graph) + UPDATE_BYTES if graph.rounds else 0
    return Needs(
        memory_bytes=host_bytes(graph, tokens=tokens),
        least_memory_bytes=least_memory_bytes(graph, tokens, aggregates=False),
        disk_bytes=frozen + _STARTS_KEPT * (WEIGHT_BYTES + 2 * DELTA_BYTES) * values,
        download_bytes=frozen + WEIGHT_BYTES * values,
        round_bytes=round(_WITH_HEADERS * moved * values),
    )


def trusted_needs(
    graph: CompiledGraph, trainers: int, copies: int = 0, kept: int = 1, tokens: int = PACK_TOKENS
) -> Needs:
    """The needs of a trusted node, including the disk for one release.

    Args:
        trainers: of a round that it aggregates; 0 if it only stores commits.
        copies: the result of `copy_bytes`.
        kept: the commits that the job keeps besides the last ones, such as its best.
        tokens: of the longest pack.
    """
    values, frozen = trained_values(graph), frozen_bytes(graph)
    lasting = frozen + (graph.keep + kept) * state_bytes(graph) * values
    release = merged_bytes(graph) + WEIGHT_BYTES * values
    if trainers:
        pinned = UNCOMMITTED_MAX * (state_bytes(graph) + trainers * DELTA_BYTES)
        pinned += _STARTS_KEPT * (WEIGHT_BYTES + 2 * DELTA_BYTES)
        moved = DELTA_COPIES * sent_delta_bytes(graph) + copies + (trainers - 1) * UPDATE_BYTES
    else:
        moved = pinned = state_bytes(graph)
    return Needs(
        memory_bytes=host_bytes(graph, tokens=tokens) + in_memory_bytes(graph) if trainers else 0,
        least_memory_bytes=least_memory_bytes(graph, tokens, aggregates=True) if trainers else 0,
        disk_bytes=lasting + max(pinned * values, release),
        download_bytes=frozen + WEIGHT_BYTES * values,
        round_bytes=round(_WITH_HEADERS * moved * values),
    )
