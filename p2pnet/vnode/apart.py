"""What a peer trains alone in a round.

It follows from a commit, the data and the peer's name: so whoever rounds alike can repeat it, and
see whether it is true to the bit.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.base import clock
from p2pnet.data.datasets import sample_order
from p2pnet.dht.dataset_statements import OpenDataset
from p2pnet.errors import RefusedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET
from p2pnet.hops.tensors import Array
from p2pnet.log.job_statements import NO_TERMS, TrainingTerms
from p2pnet.v1 import pnode_pb2
from p2pnet.vnode import updates
from p2pnet.vnode.executor import ComputeThread
from p2pnet.vnode.state import OPTIMIZER, decode_state, encode_state
from p2pnet.vnode.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.vnode.replay import Replay

DATA_BYTES_MAX = 256 << 20  # of a dataset: each peer takes other parts

Data = tuple[Array, Array]


@dataclass(frozen=True, slots=True)
class Start:
    """A commit, and the terms by which peers train from it.

    `states`: those of frozen VNodes may be missing once something was trained.
    """

    graph: CompiledGraph
    step: int
    states: Mapping[str, bytes]
    terms: TrainingTerms = NO_TERMS


class TrainsAlone:
    """Trains one network on this machine, for itself or to repeat what others have trained.

    What never changes stays in memory from one time to the next.

    Args:
        make_runner: see `Breakpoints`.
    """

    def __init__(
        self, compute: ComputeThread, make_runner: Callable[..., Any] | None = None
    ) -> None:
        self._compute = compute
        self._make_runner = make_runner
        self._frozen: Replay | None = None  # the last one, if it has frozen VNodes

    @property
    def has_frozen(self) -> bool:
        """Whether the states of frozen VNodes are not needed any more."""
        return self._frozen is not None

    async def train(
        self,
        start: Start,
        peer: str,
        data: Data,
        steps: int,
        samples: int,
        told: Callable[[int], None] = lambda step: None,
    ) -> tuple[bytes, pnode_pb2.Unit]:
        """What a peer has to make of its part: the update, and a unit that lacks only that.

        Args:
            data: the peer's, see `parts_of`.
            samples: in each step.
            told: called after each step with how many were done.

        Raises:
            RefusedError: the weights are not finite any more.
        """
        from p2pnet.vnode.replay import Replay  # torch

        run, device = self._compute.run, self._compute.device
        graph = updates.alone(start.graph, peer, start.step)
        x, y = data
        order = await asyncio.to_thread(sample_order, len(x), graph.seed, 0)
        chosen = np.resize(order, (steps, max(samples, graph.micro_batches)))
        name = next(iter(graph.inputs))
        states = _without_optimizer(graph, start.states)
        replay = await run(
            Replay, graph, states, start.step, device, self._make_runner, self._frozen
        )
        self._frozen = replay if any(map(graph.is_frozen, graph.vnodes())) else None
        done: list[Metrics] = []
        for row in chosen:
            inputs, targets = (np.array_split(all_[row], graph.micro_batches) for all_ in (x, y))
            batch = [{name: a, TARGET: b} for a, b in zip(inputs, targets, strict=True)]
            share = updates.share_of(start.graph.round_warmup, len(done))
            await run(replay.step, batch, replace(start.terms, share=share))
            done.append(replay.metrics)
            told(len(done))
        after = await run(replay.states, updates.trained(graph))
        try:
            update = await asyncio.to_thread(
                updates.encode_update, graph, start.states, after, start.step
            )
        except UsageError:
            raise RefusedError(
                "the weights are not finite any more: a lower learning rate may help"
            ) from None
        return update, pnode_pb2.Unit(
            steps=steps,
            samples=chosen.shape[1],
            loss=math.fsum(each.loss for each in done) / len(done),
            correct=sum(each.correct for each in done),
            answers=sum(each.samples for each in done),
            fingerprint=self._compute.fingerprint,
        )


def measured_s(graph: CompiledGraph, batch_size: int) -> float:
    """How long this machine takes for a step of a network that is trained in rounds."""
    from p2pnet.vnode.replay import Replay  # torch

    size = max(1, batch_size // graph.micro_batches)
    tensors = {**graph.inputs, TARGET: graph.target}
    micro_batch = {name: np.zeros((size, *it.shape), it.dtype) for name, it in tensors.items()}
    batch = [micro_batch] * graph.micro_batches
    replay = Replay(updates.alone(graph, "", 0), {}, 0)
    replay.step(batch)  # the first one takes longer
    began = clock.now()
    replay.step(batch)
    return clock.now() - began


def parts_of(dataset: OpenDataset, peer: str) -> Sequence[int]:
    """The parts of a dataset that a peer trains on: all if it is small, else some of its own."""
    parts, size_bytes = range(len(dataset.about.parts)), int(dataset.about.size_bytes)
    count = max(1, DATA_BYTES_MAX * len(parts) // max(1, size_bytes))
    if count >= len(parts):
        return parts
    return sorted(
        parts, key=lambda it: hashlib.sha256(dataset.about.parts[it] + peer.encode()).digest()
    )[:count]


def _without_optimizer(graph: CompiledGraph, states: Mapping[str, bytes]) -> dict[str, bytes]:
    """The weights alone: each round begins with an optimizer that knows nothing."""
    found = dict(states)
    for vnode in updates.trained(graph):
        tensors = decode_state(states[vnode])[0]
        kept = {name: it for name, it in tensors.items() if not name.startswith(OPTIMIZER)}
        found[vnode] = encode_state(kept, 0)
    return found
