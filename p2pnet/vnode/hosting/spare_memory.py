"""Lends a node's free memory to training: for long packs, more workers, and to recompute less."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from p2pnet.base.units import CPU, format_size
from p2pnet.errors import ResourceError
from p2pnet.graph.default_split import useful_workers
from p2pnet.graph.memory import growth_bytes, worker_bytes
from p2pnet.graph.packed_memory import activation_bytes
from p2pnet.graph.settings import IN_FLIGHT_MAX
from p2pnet.graph.training_mode import mode_of
from p2pnet.platforms.system import trim_heap
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.training.recomputation import Recomputation
from p2pnet.vnode.training.stage_runner import StageRunner

FREE_AFTER_S = 5.0  # without training, after which the memory goes back to the system
HELPER_BYTES = 32 << 20  # of a worker that computes only tiles: weights, logits, BLAS buffers


class SpareMemory:
    """What one network reserves only while it trains. Runs on the gRPC thread.

    The memory for workers and activations may be evicted. The packs in flight then free their
    activations in their backward passes.

    Attributes:
        pack_tokens: the longest pack for which memory is reserved; see `mode_of`.
    """

    def __init__(self, memory: Reservations, workers: int = 1) -> None:
        """`workers`: those of the node."""
        self._memory, self._workers = memory, workers
        self.pack_tokens = 0
        self._known: dict[tuple[int, int], tuple[int, int]] = {}  # the last result of `_wanted`
        self._lent = 0  # computations in progress
        self._user: Recomputation | None = None
        self._timer: asyncio.TimerHandle | None = None

    def grow(self, runner: StageRunner, tokens: int) -> None:
        """Reserves what hosted VNodes need for a pack, before `lent_to`; raises ResourceError."""
        if tokens <= mode_of(runner.graph, self.pack_tokens).tokens:
            return
        size_bytes = growth_bytes(runner.graph, runner.vnodes, tokens)
        if not self._memory.reserve_on(runner.device, Use.PACKS, self, size_bytes):
            missing = size_bytes - self._memory.room_on(runner.device, Use.PACKS, self)
            raise ResourceError(
                f"a host of {runner.graph.name} lacks the memory to train on {tokens} tokens at "
                f"once: raise its --memory by {format_size(missing)}, or train on shorter samples "
                "or smaller batches"
            )
        self.pack_tokens = tokens

    @contextmanager
    def lent_to(
        self, runner: object, batch_samples: int = 0, pack_tokens: int = 0, wanted_bytes: int = 0
    ) -> Iterator[int]:
        """Gives the enclosed training the workers and activations that the free memory allows.

        Yields the number of workers.

        Args:
            pack_tokens: the longest pack, if the caller has reserved for it instead of `grow`.
            wanted_bytes: for activations; by default all of those of each worker's pack.
        """
        if not isinstance(runner, StageRunner):  # simulated
            yield 1
            return
        self.pack_tokens = pack_tokens or self.pack_tokens
        graph, vnodes, recomputes = runner.graph, runner.vnodes, mode_of(runner.graph).recomputes
        workers, each_bytes = self._wanted(runner, batch_samples)
        if workers == runner.workers == 1 and not recomputes:
            yield 1
            return
        self._stop_timer()
        self._user = user = runner.recomputation
        user.reserved_tokens = mode_of(graph, self.pack_tokens).tokens
        room_bytes = self._memory.room_on(runner.device, Use.ACTIVATIONS, self)
        # Tiles come first: they need much less memory than another pack.
        others = self._workers - 1 if runner.tile_workers and workers > 1 else 0
        others = min(others, room_bytes // HELPER_BYTES)
        further = min(workers - 1, (room_bytes - others * HELPER_BYTES) // each_bytes)
        further = 0 if user.streams else further
        user.workers = workers = 1 + further
        user.helpers = max(0, others - further)
        workers_bytes = further * each_bytes + others * HELPER_BYTES
        packs = workers if len(vnodes) == len(graph.vnodes()) else IN_FLIGHT_MAX
        if recomputes and not wanted_bytes:
            wanted_bytes = packs * activation_bytes(graph, vnodes)
        size_bytes = min(wanted_bytes, room_bytes - workers_bytes)
        shrinks = size_bytes < user.spare_bytes
        user.spare_bytes = size_bytes
        self._memory.reserve(Use.ACTIVATIONS, self, workers_bytes + size_bytes, self._evict)
        self._memory.place(runner.device, Use.ACTIVATIONS, self)
        if shrinks:
            trim_heap()
        self._lent += 1
        try:
            yield workers
        finally:
            self._lent -= 1
            self._stop_timer()
            self._timer = asyncio.get_running_loop().call_later(FREE_AFTER_S, self._idle)

    def release(self) -> None:
        """Ends the reservation, and returns the memory that is free by now to the system."""
        self._stop_timer()
        self._memory.release(Use.ACTIVATIONS, self)
        self._memory.release(Use.PACKS, self)
        self._evict()
        self._user, self.pack_tokens = None, 0

    def _wanted(self, runner: StageRunner, batch_samples: int) -> tuple[int, int]:
        """How many workers the network can use, and the memory of each further one."""
        if runner.device != CPU:
            return 1, 1
        key = batch_samples, self.pack_tokens
        if key not in self._known:  # a host may have as many stages as VNodes
            graph, vnodes, workers = runner.graph, runner.vnodes, 1
            if self._workers > 1 and not runner.needs_order:
                workers = min(self._workers, useful_workers(graph, vnodes, batch_samples))
            each_bytes = worker_bytes(graph, vnodes, self.pack_tokens) if workers > 1 else 0
            self._known = {key: (workers, max(1, each_bytes))}
        return self._known[key]

    def _evict(self) -> None:
        if self._user is not None:
            self._user.spare_bytes, self._user.workers, self._user.helpers = 0, 1, 0
            trim_heap()

    def _idle(self) -> None:
        user = self._user
        has_grown = self._memory.size_bytes(Use.PACKS, self) > 0
        is_used = user is not None and (user.held_bytes or (has_grown and user.has_packs))
        if not (self._lent or is_used):
            self.release()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
