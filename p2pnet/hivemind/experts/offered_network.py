"""One network that is offered to hivemind: answers calls, and lets callers train it.

A training step covers the whole network or single parts. Parts that callers want to train while
another step is in progress share the next one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np

from p2pnet.api.network_trainer import NetworkTrainer
from p2pnet.base.keys import KeyPair
from p2pnet.client.connection import RetryBudget, with_timeout
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import BatchError, LocalError, P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import FORWARD_ONLY, TRAIN
from p2pnet.hivemind.experts.batching import BATCHES_MAX, BatchQueue
from p2pnet.hivemind.experts.batching_shell import Batcher, Work
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot, experts_of
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import PARTS_MAX
from p2pnet.training.subgraphs import SubgraphCalls
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)

T = TypeVar("T")

WAIT_FOR_TURN_S = 20.0  # time to wait while another client trains the network
COMMIT_IDLE_S = 5.0  # commit when nobody has trained for this long
COMMIT_S = 60.0
PARTS_BYTES_MAX = 128 << 20  # per step; the rest waits for the next one


class _SessionClient:
    """The client that `NetworkTrainer` needs."""

    def __init__(self, session: Session) -> None:
        self.session = session

    def owner(self) -> KeyPair:
        """Not available: a gateway cancels no networks."""
        raise LocalError("a gateway owns no network")


@dataclass(frozen=True, slots=True, eq=False)  # arrays have no boolean equality
class _PartRequest:
    """A request to train a part."""

    part: str
    tensors: Sequence[Array]
    answer: asyncio.Future[Sequence[Array | None]]


class Trainer:
    """Trains one network. Use it only on its event loop.

    Its methods raise RefusedError if no step was taken; a part of the batch may then succeed by
    itself. After CallError and other errors the step may have been taken: do not repeat it.
    """

    def __init__(self, session: Session, info: NetworkInfo) -> None:
        self._info = info
        self._network = NetworkTrainer(_SessionClient(session), info)
        self._lock = asyncio.Lock()
        self._requests: list[_PartRequest] = []
        self._commit: asyncio.TimerHandle | None = None
        self._committing: asyncio.Task[None] | None = None

    @property
    def step(self) -> int:
        """The last step trained here; callers must see at least its weights."""
        return self._network.uncommitted_step

    async def train(self, inputs: Mapping[str, Array], gradient: Array) -> dict[str, Array]:
        """Trains the whole network for a step; returns the gradients of its float inputs."""
        async with self._lock:
            return await self._step(lambda: self._network.backward(inputs, gradient))

    async def train_part(self, part: str, tensors: Sequence[Array]) -> Sequence[Array | None]:
        """Trains a part for a step, from its inputs and the gradients of its outputs.

        Returns the gradients of its inputs, None for integer inputs.
        """
        answer: asyncio.Future[Sequence[Array | None]] = asyncio.get_running_loop().create_future()
        request = _PartRequest(part, tensors, answer)
        self._requests.append(request)
        try:
            async with self._lock:
                if not answer.done():  # else another caller's step included it
                    await self._train_parts(self._next())
            return await answer
        finally:
            answer.cancel()
            if request in self._requests:
                self._requests.remove(request)

    async def close(self) -> None:
        """Commits the training."""
        if self._commit is not None:
            self._commit.cancel()
        if self._committing is not None:
            await self._committing
        await self._finish()

    def _next(self) -> list[_PartRequest]:
        """The requests of the next step: the oldest ones, each part once."""
        chosen: dict[str, _PartRequest] = {}
        size_bytes = 0
        for request in self._requests:
            size_bytes += sum(tensor.nbytes for tensor in request.tensors)
            if len(chosen) == PARTS_MAX or (chosen and size_bytes > PARTS_BYTES_MAX):
                break
            chosen.setdefault(request.part, request)
        taken = list(chosen.values())
        self._requests = [request for request in self._requests if request not in taken]
        return taken

    async def _train_parts(self, requests: Sequence[_PartRequest]) -> None:
        """Takes a step of several parts; if it is refused, one step for each."""
        batches = {request.part: request.tensors for request in requests}
        try:
            found = await self._step(lambda: self._network.backward_parts(batches))
        except Exception as error:
            if isinstance(error, RefusedError) and len(requests) > 1:
                for request in requests:
                    await self._train_parts([request])
                return
            for request in requests:
                if not request.answer.done():
                    request.answer.set_exception(error)
        else:
            for request in requests:
                if not request.answer.done():
                    request.answer.set_result(found[request.part])
        finally:
            for request in requests:
                request.answer.cancel()  # no effect if set; otherwise the gateway is shutting down

    async def _step(self, take: Callable[[], Awaitable[T]]) -> T:
        if self._commit is not None:
            self._commit.cancel()
        try:
            return await self._when_free(take)
        except BatchError as error:  # no step was taken; single calls may still succeed
            raise RefusedError(str(error)) from None
        except RefusedError as error:  # the step may have been taken: do not repeat it
            raise CallError(str(error)) from None
        finally:
            loop = asyncio.get_running_loop()
            self._commit = loop.call_later(COMMIT_IDLE_S, self._begin_commit)

    async def _when_free(self, take: Callable[[], Awaitable[T]]) -> T:
        """Runs a step, retrying while another client is training the network."""
        patience = RetryBudget(f"its turn to train {self._info.name}", WAIT_FOR_TURN_S)
        while True:
            try:
                return await take()
            except RefusedError as error:
                if error.code != common_pb2.REFUSAL_CODE_BUSY:
                    raise
                try:
                    await patience.wait(error)
                except UnreachableError:
                    raise CallError(
                        f"network {self._info.name} is being trained through another gateway or "
                        "by its owner: look up the expert again, or retry later"
                    ) from None

    def _begin_commit(self) -> None:
        self._committing = asyncio.ensure_future(self._finish())

    async def _finish(self) -> None:
        try:
            await with_timeout(self._network.finish(), COMMIT_S)
        except P2PNetError as error:
            logger.warning("%s: the training is not committed: %s", self._info.name, error)


RELOCATION_S = 20.0  # time to wait for a VNode's relocation


class OfferedNetwork:
    """A network and its experts. Use it only on its event loop. Raises only CallError."""

    def __init__(
        self,
        session: Session,
        info: NetworkInfo,
        graph: CompiledGraph,
        batcher: Batcher,
        taken: Sequence[str],
    ) -> None:
        self.info = info
        self.graph = graph
        self.experts = experts_of(graph, taken)
        self._batcher = batcher
        self._router = InferenceRouter(session, info, graph)
        self._parts = SubgraphCalls(session, info, graph)
        self._trainer = Trainer(session, info)

    async def forward(self, expert: Expert, inputs: Sequence[Array]) -> Sequence[Array]:
        """The expert's outputs, samples first."""
        _check_numbers(expert, expert.slots(backward=False), inputs)

        async def whole(tensors: Sequence[Array]) -> Sequence[Array]:
            named = dict(zip((slot.of for slot in expert.inputs), tensors, strict=True))
            step = self._trainer.step
            return [await self._with_retries(lambda: self._router.try_once(named, after_step=step))]

        async def part(tensors: Sequence[Array]) -> Sequence[Array]:
            step = self._trainer.step
            return await self._with_retries(
                lambda: self._parts.forward(expert.part, tensors, after_step=step)
            )

        queue = BatchQueue(expert.uid, False, expert.samples_max)
        return await self._batched(queue, inputs, whole if expert.whole else part)

    async def backward(self, expert: Expert, tensors: Sequence[Array]) -> Sequence[Array]:
        """The gradients of the inputs, zeros for integers; also trains if the owner allows it.

        Args:
            tensors: the inputs, then the gradients of the outputs.
        """
        if expert.backward == FORWARD_ONLY:
            raise CallError(expert.refusal)
        _check_numbers(expert, expert.slots(backward=True), tensors)
        # Different experts may be the same part with another order of inputs.
        part = self.graph.parts.get(expert.part)
        order = tuple(self.graph.inputs) if part is None else part.inputs
        names = [slot.of for slot in expert.inputs]
        named = dict(zip(names, tensors[: len(names)], strict=True))
        ordered = [*(named[name] for name in order), *tensors[len(names) :]]
        # Steps of one expert are sequential.
        batches_max = 1 if expert.backward == TRAIN else BATCHES_MAX
        name = f"{self.info.network_id}/{expert.part}"
        queue = BatchQueue(name, True, expert.samples_max, batches_max)

        async def work(joined: Sequence[Array]) -> Sequence[Array]:
            found = await self._gradients(expert, order, joined)
            return [_or_zeros(*pair) for pair in zip(found, joined[: len(order)], strict=True)]

        found = await self._batched(queue, ordered, work)
        gradients = dict(zip(order, found, strict=True))
        return [gradients[name] for name in names]

    async def _gradients(
        self, expert: Expert, order: Sequence[str], tensors: Sequence[Array]
    ) -> Sequence[Array | None]:
        """The gradients of the inputs, in this order; None for integers."""
        inputs, outer = tensors[: len(order)], tensors[len(order) :]
        if expert.backward != TRAIN:
            return await self._with_retries(
                lambda: self._parts.backward(expert.part, inputs, outer)
            )
        if expert.part:
            return await self._trainer.train_part(expert.part, tensors)
        found = await self._trainer.train(dict(zip(order, inputs, strict=True)), *outer)
        return [found.get(name) for name in order]

    async def close(self) -> None:
        """Commits the training."""
        await self._trainer.close()

    async def _batched(
        self, queue: BatchQueue, tensors: Sequence[Array], work: Work
    ) -> Sequence[Array]:
        size = self.graph.batch_max  # less than a call's samples only in a packed network

        async def in_pieces(joined: Sequence[Array]) -> Sequence[Array]:
            if len(joined[0]) <= size:
                return await work(joined)
            starts = range(0, len(joined[0]), size)
            found = [await work([tensor[at : at + size] for tensor in joined]) for at in starts]
            return [np.concatenate(pieces) for pieces in zip(*found, strict=True)]

        try:
            return await self._batcher.ask(queue, tensors, in_pieces)
        except P2PNetError as error:
            raise CallError(str(error)) from error

    async def _with_retries(self, ask: Callable[[], Awaitable[T]]) -> T:
        patience = RetryBudget(f"an answer of network {self.info.name}", RELOCATION_S)
        return await patience.retry(ask, TransientError)


def _or_zeros(gradient: Array | None, tensor: Array) -> Array:
    """hivemind expects gradients of integer inputs, too."""
    return np.zeros_like(tensor) if gradient is None else gradient


def _check_numbers(expert: Expert, slots: Sequence[Slot], tensors: Sequence[Array]) -> None:
    """Raises CallError for NaN or infinity, which would fail the whole batch of calls."""
    for slot, tensor in zip(slots, tensors, strict=True):
        if not _finite(tensor):
            raise CallError(
                f"expert {expert.uid} refuses the call: {slot.of} contains NaN or infinity"
            )


def _finite(tensor: Array) -> bool:
    if tensor.dtype.kind != "f":
        return True
    # The sum is much cheaper than checking each element, which is done only if it overflows.
    with np.errstate(over="ignore", invalid="ignore"):
        total = tensor.sum()
    return bool(np.isfinite(total)) or bool(np.isfinite(tensor).all())
