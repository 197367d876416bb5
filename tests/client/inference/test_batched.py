"""Batched inference: ordering, backpressure, batching across clients, and missing samples."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of
from small_network import plain_output, small_graph, submit
from virtual_time import InlineCompute

from p2pnet.client import submission
from p2pnet.client.inference import batched as client
from p2pnet.client.inference.batched import Chunk, Missing
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.compute.components import init_seed
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph()


def samples(count: int, seed: int = 1) -> Array:
    return np.random.default_rng(seed).standard_normal((count, 6)).astype(np.float32)


def is_right(output: Array, x: Array) -> bool:
    return np.allclose(output, plain_output(0, x), rtol=1e-5, atol=1e-6)


async def test_chunks_arrive_in_order_with_backpressure(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        x = samples(256 * 9 + 7)
        found, first = [], 0
        async for item in client.infer(InferenceRouter(session, network, GRAPH), {"x": x}):
            assert isinstance(item, Chunk)
            assert item.first == first
            first += len(item.output)
            found.append(item.output)
            if len(found) == 1:
                await asyncio.sleep(5)
                asked = {
                    call.request.request_id
                    for call in swarm.sent_calls
                    if call.method == "VNode/Forward"
                }
                assert len(asked) == client.CHUNKS_AT_ONCE
        assert is_right(np.concatenate(found), x)


async def test_concurrent_clients_are_batched_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    real = StageRunner.do_infer

    def counted(self: StageRunner, nodes: Any, inputs: Any, *rest: Any, **more: Any) -> Any:
        sizes.append(len(next(iter(inputs.values()))))
        return real(self, nodes, inputs, *rest, **more)

    async def slow(self: InlineCompute, fn: Any, *args: Any) -> Any:
        await asyncio.sleep(0.1)
        return fn(*args)

    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        # the first request instantiates the VNodes
        await client.infer_all(InferenceRouter(session, network, GRAPH), {"x": samples(1)})
        monkeypatch.setattr(StageRunner, "do_infer", counted)
        monkeypatch.setattr(InlineCompute, "run", slow)
        given = [samples(3, seed=n) for n in range(16)]
        outcomes = await asyncio.gather(
            *(
                client.infer_all(
                    InferenceRouter(MemorySession(swarm, f"c{n}"), network, GRAPH), {"x": x}
                )
                for n, x in enumerate(given)
            )
        )
        for x, outcome in zip(given, outcomes, strict=True):
            assert is_right(outcome.output, x)
        assert sum(sizes) == 48
        assert len(sizes) <= 3, "16 requests in a few runs"


@pytest.mark.medium
async def test_one_bad_sample_costs_one_row(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        x = samples(600)
        x[300, 2] = np.inf
        x[599, 0] = np.nan
        began = swarm.loop.time()
        outcome = await client.infer_all(InferenceRouter(session, network, GRAPH), {"x": x})
        assert swarm.loop.time() - began < 5, "what can never be is not tried for a minute"
        assert [(lost.first, lost.last) for lost in outcome.missing] == [(300, 300), (599, 599)]
        assert "NaN or infinity" in outcome.missing[0].reason
        good = np.delete(np.arange(600), [300, 599])
        assert is_right(outcome.output[good], x[good])
        assert np.isnan(outcome.output[[300, 599]]).all()


async def test_missing_samples_have_a_location_and_a_reason(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        x = samples(1024)
        items: list[Chunk | Missing] = []
        lost: list[bytes] = []

        def hook(call: PendingCall) -> None:
            if call.method == "VNode/Forward" and len(items) >= 1:
                lost.append(call.request.request_id)
                raise UnreachableError("a tree fell on the line")

        swarm.before.append(hook)
        async for item in client.infer(
            InferenceRouter(session, network, GRAPH), {"x": samples(2048)}
        ):
            items.append(item)
        assert lost
        done = [item for item in items if isinstance(item, Chunk)]
        missing = [item for item in items if isinstance(item, Missing)]
        assert len(done) == client.CHUNKS_AT_ONCE
        assert (missing[0].first, missing[0].last) == (1024, 1279)
        assert {lost.vnode for lost in missing} <= {"fc1", "skip"}
        assert {lost.host for lost in missing} == {swarm["a"].peer_id}
        assert "a tree fell on the line" in str(missing[0])
        assert "samples 1024 to 1279 are missing" in str(missing[0])
        assert len(x) == 1024


async def test_inputs_need_the_same_number_of_samples(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        with pytest.raises(UsageError, match="no input 'z'"):
            await client.infer_all(
                InferenceRouter(session, network, GRAPH), {"x": samples(3), "z": samples(4)}
            )


async def test_several_inputs_each_with_its_dtype(tmp_path: Path) -> None:
    graph = load_spec(
        {
            "name": "two-inputs",
            "inputs": {
                "tokens": {"shape": [4], "dtype": "int64"},
                "x": {"shape": [4, 6], "dtype": "float32"},
            },
            "nodes": [
                {
                    "id": "embed", "type": "Embedding", "inputs": ["tokens"],
                    "config": {"num_embeddings": 9, "embedding_dim": 6},
                },
                {"id": "sum", "type": "Add", "inputs": ["embed", "x"]},
            ],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
            "seed": 1,
        }
    )  # fmt: skip

    import torch

    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        network = await submission.submit(
            session, graph, keypair_of("owner"), {}, swarm["a"].peer_id
        )
        rng = np.random.default_rng(1)
        # a narrower integer type is accepted
        tokens = rng.integers(0, 9, (300, 4)).astype(np.int32)
        x = rng.standard_normal((300, 4, 6)).astype(np.float32)
        router = InferenceRouter(session, network, graph)
        outcome = await client.infer_all(router, {"x": x, "tokens": tokens})
        torch.manual_seed(init_seed(1, "embed"))
        embedded = torch.nn.Embedding(9, 6)(torch.from_numpy(tokens)).detach().numpy()
        np.testing.assert_allclose(outcome.output, embedded + x, rtol=1e-6)
        with pytest.raises(UsageError, match="same number of samples"):
            await client.infer_all(router, {"x": x, "tokens": tokens[:7]})
        tokens[17, 2] = 9
        outcome = await client.infer_all(router, {"x": x, "tokens": tokens})
        assert [(lost.first, lost.last) for lost in outcome.missing] == [(17, 17)]


@pytest.mark.more
async def test_latency_stays_low_while_vnodes_move(tmp_path: Path) -> None:
    """One input of `skip` may be at its old host, and the other at its new one."""
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        loop, x = asyncio.get_running_loop(), samples(8)

        async def ask(number: int) -> float:
            await asyncio.sleep(number * 0.001)
            began = loop.time()
            outcome = await client.infer_all(InferenceRouter(session, network, GRAPH), {"x": x})
            assert is_right(outcome.output, x)
            return loop.time() - began

        asked = [asyncio.ensure_future(ask(number)) for number in range(60)]
        rows = await session.where_is(network)
        leaving = next(row.peer_id for row in rows if row.peer_id != swarm["a"].peer_id)
        await swarm.leave(leaving)
        assert max(await asyncio.gather(*asked)) < 2
