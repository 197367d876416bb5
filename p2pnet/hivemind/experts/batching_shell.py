"""The shell of `batching`: concatenates concurrent calls to an expert, and splits the results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import count

import numpy as np

from p2pnet.base.driver import TaskSet
from p2pnet.errors import RefusedError
from p2pnet.hivemind.experts.batching import Batching, BatchQueue, Call
from p2pnet.hops.tensors import Array

Work = Callable[[Sequence[Array]], Awaitable[Sequence[Array]]]


@dataclass(frozen=True, slots=True)
class _Call:
    tensors: Sequence[Array]
    work: Work
    answer: asyncio.Future[Sequence[Array]]


class Batcher:
    """Batches concurrent calls. Use it only on its event loop."""

    def __init__(self) -> None:
        self._batching = Batching()
        self._numbers = count(1)
        self._calls: dict[int, _Call] = {}
        self._tasks = TaskSet("calls of experts")

    async def ask(self, queue: BatchQueue, tensors: Sequence[Array], work: Work) -> Sequence[Array]:
        """Runs `work` on the tensors (samples first), perhaps together with other callers'.

        Raises:
            CallError: the queue is full.
        """
        number = next(self._numbers)
        answer: asyncio.Future[Sequence[Array]] = asyncio.get_running_loop().create_future()
        self._calls[number] = _Call(tensors, work, answer)
        call = Call(number, queue, len(tensors[0]), sum(tensor.nbytes for tensor in tensors))
        try:
            self._start(queue, self._batching.add(call))
            return await answer
        finally:
            del self._calls[number]
            self._batching.abandon(number)

    async def close(self) -> None:
        """Cancels calls in progress."""
        await self._tasks.close()

    def _start(self, queue: BatchQueue, batch: Sequence[int]) -> None:
        if batch:
            self._tasks.spawn(self._send(queue, [self._calls[number] for number in batch]))

    async def _send(self, queue: BatchQueue, calls: Sequence[_Call]) -> None:
        try:
            await _answer_all(calls)
        finally:
            for call in calls:
                call.answer.cancel()  # no effect if set; otherwise the gateway is shutting down
            self._start(queue, self._batching.batch_ended(queue))


async def _answer_all(calls: Sequence[_Call]) -> None:
    """Runs calls as one batch. If that is refused, runs them one by one."""
    by_slot = zip(*(call.tensors for call in calls), strict=True)
    joined = [np.concatenate(tensors) for tensors in by_slot] if calls[1:] else calls[0].tensors
    try:
        outputs = await calls[0].work(joined)
    except Exception as error:
        for call in calls:
            if call.answer.done():  # the caller has gone
                continue
            if calls[1:] and isinstance(error, RefusedError):  # one bad call must not fail others
                await _answer_all([call])
            else:
                call.answer.set_exception(error)
        return
    first = 0
    for call in calls:
        end = first + len(call.tensors[0])
        if not call.answer.done():
            call.answer.set_result([output[first:end] for output in outputs])
        first = end
