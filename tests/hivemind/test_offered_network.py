"""A call that cannot be computed fails alone, not with the rest of its batch."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, cast

import numpy as np
import pytest
from tiny_language import CONTEXT, language_graph

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import BatchError, P2PNetError, RefusedError, RemoteError, UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.hivemind.experts.batching_shell import Batcher
from p2pnet.hivemind.experts.offered_network import OfferedNetwork
from p2pnet.hivemind.experts.uids import CallError
from p2pnet.hops.tensors import Array

pytestmark = pytest.mark.runs_on("asyncio")

WAIT_S = 30.0
BAD = -1.0  # an input that only the network itself refuses


class Network:
    """A fake network: the gradient of `a` is the output's, and that of `b` its negative."""

    def __init__(self) -> None:
        self.steps: list[int] = []  # the number of samples in each step
        self.tried = 0
        self.error: Exception = BatchError("network two: -1 is not taken")
        self.begun = asyncio.Event()
        self.first = asyncio.Event()  # the first step waits for this

    async def backward_parts(self, batches: Mapping[str, Sequence[Array]]) -> Any:
        [(part, (b, a, gradient))] = batches.items()
        found = await self.backward({"a": a, "b": b}, gradient)
        return {part: [found["b"], found["a"]]}

    async def backward(self, x: Mapping[str, Array], gradient: Array) -> dict[str, Array]:
        self.tried += 1
        self.begun.set()
        assert not np.any(np.isnan(gradient))
        if not self.steps:
            await self.first.wait()
        if (gradient == BAD).any():
            raise self.error
        assert np.array_equal(x["b"], x["a"] + 1)
        self.steps.append(len(gradient))
        return {"a": gradient, "b": -gradient}

    async def finish(self) -> int:
        return 0


def offered(*, grouped: bool = True) -> tuple[OfferedNetwork, Network]:
    """A network with two inputs, in one group that takes them in reverse order."""
    group = {"group": "all"} if grouped else {}
    spec = {
        "name": "two",
        "inputs": {"a": {"shape": [2]}, "b": {"shape": [2]}},
        "nodes": [
            {"id": "more", "type": "ReLU", **group, "inputs": ["b"]},
            {"id": "sum", "type": "Add", **group, "inputs": ["more", "a"]},
        ],
        "loss": {"id": "loss", "type": "GivenGradient"},
        "optimizer": {"type": "SGD", "lr": 0.1},
        "experts": "train",
    }
    graph = load_spec(spec)
    info = NetworkInfo("00" * 16, "two", "", (), 1, "")
    network = OfferedNetwork(cast(Session, None), info, graph, Batcher(), ())
    fake = Network()
    network._trainer._network = cast(Any, fake)
    return network, fake


def call(network: OfferedNetwork, number: float, expert: int = 0) -> Awaitable[Sequence[Array]]:
    """One sample, whose gradient is `number`."""
    asked = network.experts[expert]
    a = np.ones((1, 2), np.float32)
    given = {"a": a, "b": a + 1}
    gradient = np.full((1, 2), number, np.float32)
    return network.backward(asked, [*(given[slot.of] for slot in asked.inputs), gradient])


async def answers(
    network: OfferedNetwork, fake: Network, calls: Sequence[Awaitable[Sequence[Array]]]
) -> list[Any]:
    """Results of the first call alone and the others as a batch, with errors inline."""
    async with asyncio.timeout(WAIT_S):
        tasks = [asyncio.ensure_future(each) for each in calls]
        await fake.begun.wait()
        fake.first.set()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        assert network._trainer._commit is not None
        network._trainer._commit.cancel()
        return found


async def test_a_packed_network_takes_calls_of_eight_samples() -> None:
    async def try_once(inputs: Mapping[str, Array], after_step: int) -> Array:
        assert len(inputs["tokens"]) == 1
        return -inputs["tokens"]

    graph, info = language_graph(max_length=CONTEXT), NetworkInfo("00" * 16, "lm", "", (), 1, "")
    network = OfferedNetwork(cast(Session, None), info, graph, Batcher(), ())
    cast(Any, network._router).try_once = try_once
    x = np.arange(8 * CONTEXT).reshape(8, CONTEXT)
    assert network.experts[0].samples_max == 8
    np.testing.assert_array_equal(await network.forward(network.experts[0], [x]), [-x])


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
async def test_nan_and_infinity_are_refused_before_batching(bad: float) -> None:
    network, fake = offered()
    found = await answers(network, fake, [call(network, n) for n in (1, 2, bad, 4)])
    assert isinstance(found[2], CallError)
    assert str(found[2]) == (
        "expert two.0 refuses the call: the gradient of sum contains NaN or infinity"
    )
    assert [float(found[n][0][0, 0]) for n in (0, 1, 3)] == [1, 2, 4]
    assert fake.steps == [1, 2]
    x = np.full((1, 2), bad, np.float32)
    with pytest.raises(CallError, match="a contains NaN or infinity"):
        await network.forward(network.experts[0], [x, x])


async def test_finite_numbers_whose_sum_overflows_are_accepted() -> None:
    network, fake = offered()
    largest = float(np.finfo(np.float32).max)
    found = await answers(network, fake, [call(network, largest)])
    assert float(found[0][0][0, 0]) == largest


@pytest.mark.parametrize("grouped", [True, False])
async def test_a_call_that_the_network_refuses_fails_alone(grouped: bool) -> None:
    network, fake = offered(grouped=grouped)
    found = await answers(network, fake, [call(network, n) for n in (1, 2, BAD, 4)])
    assert str(found[2]) == "network two: -1 is not taken"
    assert [float(found[n][0][0, 0]) for n in (0, 1, 3)] == [1, 2, 4]
    assert fake.steps == [1, 1, 1]


@pytest.mark.parametrize("kind", [RefusedError, UsageError, RemoteError])
async def test_a_possibly_applied_step_is_not_retried(kind: type[P2PNetError]) -> None:
    network, fake = offered()
    fake.error = kind("its gradients are lost")
    found = await answers(network, fake, [call(network, n) for n in (1, 2, BAD, 4)])
    assert [str(error) for error in found[1:]] == ["its gradients are lost"] * 3
    assert fake.tried == 2


async def test_all_experts_of_a_network_train_it_together() -> None:
    network, fake = offered()
    orders = {one.uid: [slot.of for slot in one.inputs] for one in network.experts}
    assert (orders["two.0"], orders["two/all.0"]) == (["a", "b"], ["b", "a"])
    part = list(orders).index("two/all.0")
    calls = [call(network, 1), call(network, 2), call(network, 3, part)]
    found = await answers(network, fake, calls)
    assert fake.steps == [1, 2]
    assert [[float(one[0, 0]) for one in each] for each in found] == [[1, -1], [2, -2], [-3, 3]]
