"""Parts that are trained concurrently share a step, and a refused one fails alone."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, cast

import numpy as np
import pytest

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import BatchError, RemoteError
from p2pnet.hivemind.experts import offered_network
from p2pnet.hivemind.experts.offered_network import Trainer
from p2pnet.hops.tensors import Array

pytestmark = pytest.mark.runs_on("asyncio")

WAIT_S = 30.0


class Network:
    """A fake network that echoes its gradients, and refuses negative ones."""

    def __init__(self) -> None:
        self.steps: list[tuple[str, ...]] = []
        self.begun, self.go_on = asyncio.Event(), asyncio.Event()
        self.error: Exception = BatchError("no such numbers")
        self.finished = 0

    async def backward(self, inputs: Mapping[str, Array], gradient: Array) -> dict[str, Array]:
        await self._take(("all",))
        return dict(inputs)

    async def backward_parts(
        self, batches: Mapping[str, Sequence[Array]]
    ) -> dict[str, list[Array | None]]:
        await self._take(tuple(batches))
        if any((tensor < 0).any() for tensors in batches.values() for tensor in tensors):
            raise self.error
        return {part: [tensors[1], None] for part, tensors in batches.items()}

    async def _take(self, what: tuple[str, ...]) -> None:
        self.steps.append(what)
        self.begun.set()
        await self.go_on.wait()

    async def finish(self) -> int:
        self.finished += 1
        return 0


async def trained(
    *wishes: tuple[str, float], size: int = 1, error: Exception | None = None
) -> tuple[Network, list[Any]]:
    """Submits (part, gradient) requests while the first is in progress, and returns the results."""
    network = Network()
    network.error = error or network.error
    trainer = Trainer(cast(Session, None), NetworkInfo("00" * 16, "net", "", (), 1, ""))
    trainer._network = cast(Any, network)

    def ask(part: str, number: float) -> Coroutine[Any, Any, Any]:
        tensors = [np.full((1, size), number, np.float32)] * 2
        if part == "all":
            return trainer.train({"x": tensors[0]}, tensors[1])
        return trainer.train_part(part, tensors)

    async with asyncio.timeout(WAIT_S):
        tasks = [asyncio.ensure_future(ask(*wish)) for wish in wishes]
        await network.begun.wait()
        network.go_on.set()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        await trainer.close()
    assert network.finished == 1
    return network, found


async def test_parts_that_wait_share_the_next_step() -> None:
    network, found = await trained(("a", 1), ("b", 2), ("c", 3), ("b", 4), ("all", 5), ("d", 6))
    assert network.steps == [("a",), ("b", "c", "d"), ("b",), ("all",)]
    gradients = [each[0] for n, each in enumerate(found) if n != 4]
    assert [float(gradient[0, 0]) for gradient in gradients] == [1, 2, 3, 4, 6]


async def test_a_part_that_is_refused_fails_alone() -> None:
    network, found = await trained(("a", 1), ("b", 2), ("c", -3), ("d", 4))
    assert network.steps == [("a",), ("b", "c", "d"), ("b",), ("c",), ("d",)]
    assert [str(each) for each in found if isinstance(each, Exception)] == ["no such numbers"]
    assert isinstance(found[2], Exception)


async def test_a_possibly_applied_step_is_not_repeated() -> None:
    lost = RemoteError("its gradients are lost")
    network, found = await trained(("a", 1), ("b", 2), ("c", -3), error=lost)
    assert network.steps == [("a",), ("b", "c")]
    assert found[1] is found[2] is lost


async def test_the_size_of_a_step_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offered_network, "PARTS_BYTES_MAX", 100)
    network, _ = await trained(("a", 1), ("b", 2), ("c", 3), ("d", 4), size=5)  # 40 bytes each
    assert network.steps == [("a",), ("b", "c"), ("d",)]
