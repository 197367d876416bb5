"""What differs between training on batches of a fixed shape and on packed samples. Sans-I/O.

`mode_of` chooses by `Settings.is_packed`. So do the pairs of classes in higher layers: `Batching`,
which turns samples into micro-batches, and in rounds `RoundPlanner`, which assigns samples, and
`RoundSamples`, which finds them.
"""

from __future__ import annotations

import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Collection

from p2pnet.graph import fixed_shape_memory, packed_memory
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import LOCAL, OFF, USUAL_BATCH

SLOW_FLOPS = 5 * 10**9  # per second, of a busy old core
SLOW_BYTES_PER_S = 1_000_000  # of a volunteer's link
TOKEN_STEP = 256  # hosts reserve memory for this many tokens at first, and then in such steps


class TrainingMode(ABC):
    """How a network is batched, timed, resumed, and held in memory.

    Attributes:
        tokens: the length of the text or pack that its sizes are for.
    """

    usual_batch_size: int
    batch_max: int  # the most samples in a step
    placed_batch_size: int  # what a placement is optimized for
    micro_batches: int  # of each step; 0: as many as its batch needs
    counts_tokens: bool  # a micro-batch's size is in tokens, not in samples
    window: int  # how many steps the feeder has in progress
    snapshot_age_max_s: float  # limits the work that a failure undoes
    holder_names_max: int  # of all states in a round's commit; several must fit a log's checkpoint
    resumes_mid_epoch: bool  # a new job continues after the last commit, not with its epoch
    keeps_quantized: bool  # hosts keep frozen weights in the format `weights`
    recomputes: bool  # activations that do not fit in the spare memory

    def __init__(self, graph: CompiledGraph, tokens: int) -> None:
        self._graph = graph
        longest = graph.max_length if graph.is_packed else graph.context_tokens
        self.tokens = min(longest, whole_steps(max(tokens, graph.part_tokens)))

    @property
    def default_batch_size(self) -> int:
        """The batch size that is used if none is given."""
        return min(self.usual_batch_size, self.batch_max)

    @abstractmethod
    def size_of(self, samples: int, tokens: int = 0) -> int:
        """The size of a batch whose samples have that length; see `counts_tokens`."""

    @abstractmethod
    def slow_step_s(self, tokens: int = 0) -> float:
        """How long a slow machine may take for a step, as the basis of timeouts."""

    @abstractmethod
    def slow_pass_s(self) -> float:
        """What a slow machine may need for a micro-batch, beyond a round's limit for stalls."""

    @abstractmethod
    def training_bytes(self, vnode: str) -> int:
        """What a host reserves to train a VNode with the largest batches."""

    @abstractmethod
    def working_bytes(self, *, alone: bool) -> int:
        """What each host reserves once; `alone`: it has all VNodes."""

    @abstractmethod
    def kv_cache_bytes(self, vnodes: Collection[str]) -> int:
        """The part of a host's reservation that KV caches may use."""

    @abstractmethod
    def pass_bytes(self, vnodes: Collection[str]) -> int:
        """What one more pass at the same time needs, besides its parameter gradients."""


class FixedShape(TrainingMode):
    """All samples have one shape, and hosts reserve memory for the largest batch."""

    usual_batch_size, snapshot_age_max_s, holder_names_max = USUAL_BATCH, math.inf, sys.maxsize
    counts_tokens = resumes_mid_epoch = recomputes = False

    def __init__(self, graph: CompiledGraph, tokens: int) -> None:
        super().__init__(graph, tokens)
        self.batch_max = self.placed_batch_size = graph.batch_max
        self.micro_batches = graph.micro_batches
        self.window, self.keeps_quantized = graph.window, not graph.trainable

    def size_of(self, samples: int, tokens: int = 0) -> int:
        return samples

    def slow_step_s(self, tokens: int = 0) -> float:
        return self._graph.slow_step_s

    def slow_pass_s(self) -> float:
        return 0.0

    def training_bytes(self, vnode: str) -> int:
        return fixed_shape_memory.training_bytes(self._graph, vnode) + self.kv_cache_bytes([vnode])

    def working_bytes(self, *, alone: bool) -> int:
        return 0

    def kv_cache_bytes(self, vnodes: Collection[str]) -> int:
        graph = self._graph
        has_sessions = graph.context or not graph.trainable
        return graph.session_bytes(vnodes, self.tokens if has_sessions else 0)

    def pass_bytes(self, vnodes: Collection[str]) -> int:
        """A node's output gradient, its input gradient, and a temporary."""
        graph = self._graph
        sizes = (graph.node(node).activation_bytes for v in vnodes for node in graph.entries(v))
        return 3 * -(-graph.batch_max // graph.micro_batches) * max(sizes, default=0)


class Packed(TrainingMode):
    """Samples of any length are packed into any number of micro-batches; see `training_graph`."""

    usual_batch_size = placed_batch_size = 8
    batch_max, micro_batches = sys.maxsize, 0
    window = 1  # hosts have no room for a later step's packs, whose retries would hold up others
    snapshot_age_max_s, holder_names_max = 300.0, 2048
    counts_tokens = resumes_mid_epoch = keeps_quantized = recomputes = True

    @property
    def _sized(self) -> CompiledGraph:
        return packed_memory.with_packs_of(self._graph, self.tokens)

    def size_of(self, samples: int, tokens: int = 0) -> int:
        return samples * min(tokens, self._graph.max_length)

    def slow_step_s(self, tokens: int = 0) -> float:
        """For that many tokens, and for loading the weights or all-reducing the gradients.

        The default is two full packs: a host queues two computations, so nothing waits longer.
        """
        nodes, longest = training_graph(self._graph).nodes, self._graph.max_length
        per_token = sum(node.flops_forward + node.flops_backward for node in nodes) / longest
        moving_s = sum(node.state_bytes for node in nodes) / SLOW_BYTES_PER_S
        return per_token * (tokens or 2 * longest) / SLOW_FLOPS + moving_s

    def slow_pass_s(self) -> float:
        return self.slow_step_s()

    def training_bytes(self, vnode: str) -> int:
        return self._graph.weight_bytes(vnode) + packed_memory.training_bytes(self._sized, vnode)

    def working_bytes(self, *, alone: bool) -> int:
        queued = 0 if alone else packed_memory.queue_bytes(self._sized)
        return packed_memory.working_bytes(self._sized) + queued

    def kv_cache_bytes(self, vnodes: Collection[str]) -> int:
        """Nothing is reserved for them: they borrow the memory of a pass."""
        return self.pass_bytes(vnodes)

    def pass_bytes(self, vnodes: Collection[str]) -> int:
        graph = self._sized
        nodes = (node for vnode in vnodes for node in graph.entries(vnode))
        checkpoints = sum(packed_memory.checkpoint_bytes(graph, node) for node in nodes)
        return checkpoints + packed_memory.working_bytes(graph)


def mode_of(graph: CompiledGraph, tokens: int = 0) -> TrainingMode:
    """A network's mode. One that is only for inference has a fixed shape.

    Args:
        tokens: the length of a text or pack; by default the least that hosts reserve memory for.
    """
    return Packed(graph, tokens) if graph.is_packed else FixedShape(graph, tokens)


def whole_steps(tokens: int) -> int:
    """Rounds a length up to a multiple of `TOKEN_STEP`."""
    return -(-tokens // TOKEN_STEP) * TOKEN_STEP


def keeps_states(graph: CompiledGraph) -> bool:
    """Whether hosts keep an in-memory snapshot of their states until they take the next one.

    They do not if some states are frozen, or if decided steps may be recomputed for verification.
    """
    if graph.learning == LOCAL:
        return True
    return graph.checked == OFF and not any(map(graph.is_frozen, graph.vnodes()))
