"""What the owner of a `StageRunner` chooses once, before the first step."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pnet.graph.data_parallel import Span
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.attestations import DigestRecorder


@dataclass(frozen=True, slots=True, kw_only=True)
class RunnerOptions:
    """The defaults are those of a host without replicas, in a network without verification.

    Attributes:
        recorder: records the tensors that cross hosts, and all tensors of a recomputed step.
        on_sums: called with a step, a VNode in `StageRunner.shared` and its shard sums, once all
            shards that are listed there for that VNode are complete.
        shards_separately: pass `on_sums` a separate sum for each shard.
        is_inner_loop: it trains in rounds, so its packs are made in this process, and may have
            `SharedPrefixes`. On a CPU, short packs then run in fused kernels, and Adam is fused.
            Their last bits differ from those of torch's own operations.
    """

    recorder: DigestRecorder | None = None
    on_sums: Callable[[int, str, Mapping[Span, Array]], object] = lambda step, vnode, sums: None
    shards_separately: bool = False
    is_inner_loop: bool = False
