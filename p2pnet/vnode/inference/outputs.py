"""Keeps the outputs of inference on a host until their callers collect them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from p2pnet.base import tasks
from p2pnet.base.fair_table import fair_victim
from p2pnet.errors import P2PNetError, ResourceError
from p2pnet.hops.tensors import Array

OUTPUTS_MAX = 1024
OUTPUTS_BYTES_MAX = 256 << 20
OUTPUT_KEPT_S = 60.0  # for the caller to collect an output


@dataclass(slots=True)
class _Output:
    future: asyncio.Future[Array]
    timer: asyncio.TimerHandle  # drops an uncollected output
    group: str  # the IP group of its client
    size_bytes: int = 0
    waiters: int = 0


class Outputs:
    """The outputs on this host, oldest first; each is returned once. Runs on the gRPC thread.

    When there are too many, the IP group with the most loses its oldest.
    """

    def __init__(self) -> None:
        self._outputs: dict[Hashable, _Output] = {}
        self._size_bytes = 0

    async def wait(self, key: Hashable, timeout_s: float, group: str = "") -> Array:
        """Waits for the output of a request.

        Raises:
            TimeoutError: it did not arrive in time.
            MalformedError: the inputs are invalid; do not retry.
            ResourceError: a VNode failed, or this host evicted the output.
        """
        entry = self._of(key, group)
        entry.waiters += 1
        try:
            async with asyncio.timeout(timeout_s):
                output = await asyncio.shield(entry.future)
        finally:
            entry.waiters -= 1
        if self._outputs.get(key) is entry:
            self._drop(key)
        return output

    def settle(self, key: Hashable, output: Array, group: str = "") -> None:
        """Stores the output of a request, unless it has a result already."""
        entry = self._of(key, group)
        if entry.future.done():
            return
        entry.future.set_result(output)
        entry.size_bytes = output.nbytes
        self._size_bytes += output.nbytes
        while self._size_bytes > OUTPUTS_BYTES_MAX and len(self._outputs) > 1:
            self._evict(lambda output: output.size_bytes)

    def fail(self, key: Hashable, error: P2PNetError, group: str = "") -> None:
        """Fails a request, unless it has a result already."""
        tasks.fail(self._of(key, group).future, error)

    def fail_all(self, keys: Callable[[Hashable], bool], error: P2PNetError) -> None:
        """Fails the matching requests that have no result yet."""
        for key, entry in self._outputs.items():
            if keys(key):
                tasks.fail(entry.future, error)

    def _of(self, key: Hashable, group: str) -> _Output:
        if key not in self._outputs:
            if len(self._outputs) >= OUTPUTS_MAX:
                self._evict(lambda _: 1)
            loop = asyncio.get_running_loop()
            timer = loop.call_later(OUTPUT_KEPT_S, self._expire, key)
            self._outputs[key] = _Output(loop.create_future(), timer, group)
        return self._outputs[key]

    def _expire(self, key: Hashable) -> None:
        """Drops an output, unless a caller waits for it: that caller has its own deadline."""
        entry = self._outputs[key]
        if entry.waiters:
            entry.timer = asyncio.get_running_loop().call_later(OUTPUT_KEPT_S, self._expire, key)
        else:
            self._drop(key)

    def _evict(self, size: Callable[[_Output], int]) -> None:
        self._drop(fair_victim((key, one.group, size(one)) for key, one in self._outputs.items()))

    def _drop(self, key: Hashable) -> None:
        entry = self._outputs.pop(key)
        entry.timer.cancel()
        self._size_bytes -= entry.size_bytes
        why = "the output was evicted: this host has too many requests; try again later"
        tasks.fail(entry.future, ResourceError(why))
