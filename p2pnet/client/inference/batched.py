"""Inference for batches of any size.

A batch is sent in chunks, several at a time, and the outputs are returned in order. A failed chunk
is retried as long as other chunks succeed. Samples that fail permanently are reported, and the rest
continues.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass

import numpy as np

from p2pnet.base.tasks import cancel_all
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.routing import (
    REQUEST_ID_BYTES,
    InferenceRouter,
    TokenChunk,
    TransientError,
)
from p2pnet.data.fitting import fitted
from p2pnet.errors import NotFoundError, RefusedError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.frames import PAYLOAD_BYTES_MAX
from p2pnet.hops.tensors import Array
from p2pnet.v1 import common_pb2

CHUNK_SAMPLES = 256
CHUNKS_AT_ONCE = 4
GIVE_UP_S = 60.0  # without any successful chunk
NO_ACCESS = common_pb2.REFUSAL_CODE_NO_ACCESS
SPLITS_MAX = 64  # bisections of refused chunks, to find the invalid samples


@dataclass(frozen=True, slots=True)
class Chunk:
    """The outputs of consecutive samples, starting at index `first`."""

    first: int
    output: Array


@dataclass(frozen=True, slots=True)
class Missing:
    """Samples `first` to `last` (inclusive) failed: the reason, and the VNode and host if known."""

    first: int
    last: int
    reason: str
    vnode: str
    host: str

    def __str__(self) -> str:
        if self.first == self.last:
            return f"sample {self.first} is missing: {self.reason}"
        return f"samples {self.first} to {self.last} are missing: {self.reason}"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outputs of all samples. The rows of missing samples are NaN."""

    output: Array
    missing: tuple[Missing, ...]


def samples_per_request(graph: CompiledGraph) -> int:
    """The largest batch that hosts take, and whose output fits in a reply."""
    return max(1, min(graph.batch_max, PAYLOAD_BYTES_MAX // graph.tensor(graph.output).size_bytes))


async def infer(
    router: InferenceRouter, inputs: Mapping[str, Array]
) -> AsyncGenerator[Chunk | Missing, None]:
    """Yields the network's outputs, in order, for a batch of any size (batch dimension first).

    A packed network takes sequences of any length up to its context, as in training.

    Raises:
        UsageError: an input has a wrong shape or dtype, or the local node has stopped.
        RefusedError: the owner does not allow this user to run inference.
    """
    graph = router.graph
    arrays = _checked(graph, inputs)
    samples = len(next(iter(arrays.values())))
    step, at_once = min(CHUNK_SAMPLES, samples_per_request(graph)), CHUNKS_AT_ONCE
    if _other_length(graph, arrays):  # hosts reserve memory for one session
        step = at_once = 1
    work = _ChunkRunner(router, arrays)
    if 0 < samples <= step:  # the usual case needs no task
        for item in await work.get(0, samples):
            yield item
        return
    todo = deque(range(0, samples, step))
    running: deque[asyncio.Task[list[Chunk | Missing]]] = deque()
    try:
        while todo or running:
            while todo and len(running) < at_once:
                first = todo.popleft()
                running.append(asyncio.create_task(work.get(first, min(first + step, samples))))
            for item in await running[0]:
                yield item
            running.popleft()
    finally:
        await cancel_all(running)


async def infer_all(router: InferenceRouter, inputs: Mapping[str, Array]) -> Outcome:
    """Like `infer`, but returns all outputs at once, together with the missing samples."""
    graph = router.graph
    arrays = _checked(graph, inputs)
    spec = graph.tensor(graph.output)
    samples = len(next(iter(arrays.values())))
    length = _other_length(graph, arrays)
    shape = (length, *spec.shape[1:]) if length else spec.shape
    outputs = np.full((samples, *shape), np.nan, spec.dtype)
    missing = []
    async with aclosing(infer(router, inputs)) as items:
        async for item in items:
            if isinstance(item, Missing):
                missing.append(item)
            else:
                outputs[item.first : item.first + len(item.output)] = item.output
    return Outcome(outputs, tuple(missing))


def _other_length(graph: CompiledGraph, inputs: Mapping[str, Array]) -> int:
    """The length of a packed network's sequences, if it is not that of its input; otherwise 0."""
    shape = np.shape(next(iter(inputs.values()))) if graph.is_packed and inputs else ()
    return shape[1] if len(shape) == 2 and shape[1] != graph.part_tokens else 0


def _checked(graph: CompiledGraph, inputs: Mapping[str, Array]) -> dict[str, Array]:
    if (length := _other_length(graph, inputs)) > graph.context_tokens:
        raise UsageError(
            f"the samples have {length} tokens, but the context of {graph.name} is "
            f"{graph.context_tokens}: shorten them"
        )
    arrays = {
        name: fitted(graph, name, array, any_length=length > 0) for name, array in inputs.items()
    }
    for name in graph.inputs:
        if name not in arrays:
            raise NotFoundError(f"network {graph.name} also needs the input {name!r}")
    sizes = sorted({len(array) for array in arrays.values()})
    if len(sizes) != 1:
        raise UsageError(f"all inputs must have the same number of samples, not {sizes}")
    return arrays


class _ChunkRunner:
    """Runs the chunks of one batch, with retries."""

    def __init__(self, router: InferenceRouter, arrays: Mapping[str, Array]) -> None:
        self._router = router
        self._graph = router.graph
        self._arrays = arrays
        self._session = b""
        self._splits = 0
        self._failures = 0  # chunks that failed since the last success

    async def get(self, first: int, end: int) -> list[Chunk | Missing]:
        """Runs the samples in the range [first, end)."""
        part = {name: array[first:end] for name, array in self._arrays.items()}
        # After one chunk has timed out, the others are tried only once.
        limit_s = 0.0 if self._failures else GIVE_UP_S
        patience = RetryBudget(f"an answer of network {self._graph.name}", limit_s)
        while True:
            try:
                output = await self._try_once(part)
            except RefusedError as error:
                if error.code == NO_ACCESS:
                    raise
                return await self._bisect(first, end, error)
            except TransientError as error:
                try:
                    await self._router.wait_to_retry(patience, error)
                except UnreachableError as timeout:
                    self._failures += 1
                    return [Missing(first, end - 1, str(timeout), error.vnode, error.host)]
            else:
                self._failures = 0
                return [Chunk(first, output)]

    async def _try_once(self, part: Mapping[str, Array]) -> Array:
        if not (length := _other_length(self._graph, part)):
            return await self._router.try_once(part)
        # Prefill, like a prompt. After a failure, a new session may choose other replicas.
        session, self._session = self._session or os.urandom(REQUEST_ID_BYTES), b""
        size, outputs = self._graph.part_tokens, []
        for at in range(0, length, size):
            tokens = {name: array[:, at : at + size] for name, array in part.items()}
            chunk = TokenChunk(session, at, background=True)
            outputs.append(await self._router.try_once(tokens, chunk))
        self._session = session
        return np.concatenate(outputs, axis=1)

    async def _bisect(self, first: int, end: int, error: RefusedError) -> list[Chunk | Missing]:
        """Splits a refused chunk in half, so that valid samples still get outputs."""
        if end - first == 1 or self._splits >= SPLITS_MAX:
            return [Missing(first, end - 1, str(error), self._graph.output, error.host)]
        self._splits += 1
        middle = (first + end) // 2
        return _joined([*await self.get(first, middle), *await self.get(middle, end)])


def _joined(items: Sequence[Chunk | Missing]) -> list[Chunk | Missing]:
    """Joins adjacent missing samples with the same reason."""
    joined: list[Chunk | Missing] = []
    for item in items:
        last = joined[-1] if joined else None
        if isinstance(item, Missing) and isinstance(last, Missing) and last.reason == item.reason:
            joined[-1] = Missing(last.first, item.last, item.reason, item.vnode, item.host)
        else:
            joined.append(item)
    return joined
