"""Calls to subgraphs, and networks that their callers train, compared with torch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import LATENCY_S, PendingCall, keypair_of
from small_network import small_graph
from torch import nn
from virtual_time import InlineCompute

from p2pnet import AsyncNetwork
from p2pnet.base.keys import KeyPair
from p2pnet.client import submission
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.components import init_seed
from p2pnet.errors import RefusedError, RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array, Buffer, encode, encode_all
from p2pnet.training.subgraphs import SubgraphCalls
from p2pnet.v1 import common_pb2, control_pb2, vnode_pb2
from p2pnet.vnode.training.step_shell import STEP_END_S

pytestmark = pytest.mark.runs_on("virtual asyncio")

TRAINED: dict[str, Any] = {
    "loss": {"id": "loss", "type": "GivenGradient"},
    "optimizer": {"type": "SGD", "lr": 0.1, "momentum": 0.9},
    "experts": "train",
}


class Connected:
    """The minimal client that an `AsyncNetwork` needs."""

    def __init__(self, session: Session) -> None:
        self.session = session

    def owner(self) -> KeyPair:
        return keypair_of("owner")


async def submit(session: Session, graph: CompiledGraph, orchestrator: str) -> NetworkInfo:
    return await submission.submit(session, graph, keypair_of("owner"), {}, orchestrator)


@asynccontextmanager
async def trained_by_callers(tmp_path: Path) -> AsyncIterator[tuple[MemorySwarm, AsyncNetwork]]:
    """The small network on one host, and a caller's view of it."""
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        info = await submit(session, small_graph(**TRAINED), swarm["a"].peer_id)
        yield swarm, AsyncNetwork(Connected(session), info)


def modules() -> nn.ModuleDict:
    """The small network's layers, with its initial weights."""
    made = nn.ModuleDict()
    for node in small_graph().nodes:
        if node.type == "Linear":
            torch.manual_seed(init_seed(5, node.id))
            made[node.id] = nn.Linear(**node.config)
    return made


def plain(model: nn.ModuleDict, x: torch.Tensor) -> torch.Tensor:
    out: torch.Tensor = model["out"](model["fc2"](torch.relu(model["fc1"](x))) + x)
    return out


def some(*shape: int, seed: int = 1) -> Array:
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


async def test_subgraph_matches_torch(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(experts="gradients")
        calls = SubgraphCalls(session, await submit(session, graph, swarm["a"].peer_id), graph)
        model = modules()
        for samples in (1, 32):
            x = torch.from_numpy(some(samples, 6, seed=samples)).requires_grad_()
            y = model["fc1"](x)
            gradient = torch.from_numpy(some(samples, 8, seed=2))
            y.backward(gradient)
            found = await calls.forward("fc1", [x.detach().numpy()])
            np.testing.assert_allclose(found[0], y.detach().numpy(), rtol=1e-6, atol=1e-6)
            back = await calls.backward("fc1", [x.detach().numpy()], [gradient.numpy()])
            assert x.grad is not None
            np.testing.assert_allclose(back[0], x.grad.numpy(), rtol=1e-6, atol=1e-6)
        # each of two inputs gets its own gradient
        one, other = some(3, 6), some(3, 6, seed=9)
        both = await calls.backward("skip", [one, other], [one])
        np.testing.assert_array_equal(both[0], one)
        np.testing.assert_array_equal(both[1], one)
        assert (await calls.forward("skip", [one, other]))[0].tolist() == (one + other).tolist()


async def test_group_is_called_with_one_request(tmp_path: Path) -> None:
    nodes = [dict(node) for node in small_graph_nodes()]
    for node in nodes[:3]:
        node["group"] = "ffn"

    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(nodes=nodes, experts="gradients")
        calls = SubgraphCalls(session, await submit(session, graph, swarm["a"].peer_id), graph)
        model = modules()
        x = torch.from_numpy(some(5, 6)).requires_grad_()
        y = model["fc2"](torch.relu(model["fc1"](x)))
        y.backward(torch.ones_like(y))
        before = len(swarm.sent_calls)
        found = await calls.forward("ffn", [x.detach().numpy()])
        assert sum(call.method == "VNode/Subgraph" for call in swarm.sent_calls[before:]) == 1
        np.testing.assert_allclose(found[0], y.detach().numpy(), rtol=1e-6, atol=1e-6)
        back = await calls.backward("ffn", [x.detach().numpy()], [np.ones((5, 6), np.float32)])
        assert x.grad is not None
        np.testing.assert_allclose(back[0], x.grad.numpy(), rtol=1e-6, atol=1e-6)


def small_graph_nodes() -> Sequence[dict[str, Any]]:
    from small_network import SMALL

    nodes: Sequence[dict[str, Any]] = SMALL["nodes"]
    return nodes


async def test_integer_inputs_have_no_gradient(tmp_path: Path) -> None:
    graph = small_graph(
        inputs={"t": {"shape": [2], "dtype": "int64"}, "x": {"shape": [2, 6]}},
        nodes=[
            {
                "id": "emb",
                "type": "Embedding",
                "config": {"num_embeddings": 5, "embedding_dim": 6},
                "inputs": ["t"],
            },
            {"id": "both", "type": "Add", "inputs": ["emb", "x"], "group": "g"},
            {"id": "flat", "type": "Flatten", "group": "g"},
        ],
        loss={"id": "loss", "type": "GivenGradient"},
        experts="gradients",
    )

    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        calls = SubgraphCalls(session, await submit(session, graph, swarm["a"].peer_id), graph)
        tokens = np.array([[0, 4], [1, 1]])
        assert await calls.backward("emb", [tokens], [some(2, 2, 6)]) == [None]
        emb = (await calls.forward("emb", [tokens]))[0]
        gradient = some(2, 12)
        for found in await calls.backward("g", [emb, some(2, 2, 6)], [gradient]):
            assert found is not None
            np.testing.assert_array_equal(found.reshape(2, 12), gradient)


@pytest.mark.parametrize(
    ("experts", "forward", "backward"),
    [("closed", False, False), ("forward", True, False), ("gradients", True, True)],
)
async def test_experts_setting_limits_the_calls(
    tmp_path: Path, experts: str, forward: bool, backward: bool
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(experts=experts)
        info = await submit(session, graph, swarm["a"].peer_id)
        calls = SubgraphCalls(session, info, graph)
        x, y = some(2, 6), some(2, 8)
        for allowed, call in (
            (forward, calls.forward("fc1", [x])),
            (backward, calls.backward("fc1", [x], [y])),
        ):
            if allowed:
                assert len(await call) == 1
            else:
                with pytest.raises(RefusedError, match=f"spec says experts: {experts}"):
                    await call
        with pytest.raises(UsageError, match=f"experts: {experts}"):
            await AsyncNetwork(Connected(session), info).backward(x, some(2, 3))


async def test_invalid_tensors_are_rejected_before_sending(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(experts="gradients", batch_max=8)
        calls = SubgraphCalls(session, await submit(session, graph, swarm["a"].peer_id), graph)
        before = len(swarm.sent_calls)
        for inputs, why in (
            ([some(2, 5)], r"x must be float32\[6\] per sample, not float32\[5\]"),
            ([some(2, 6).astype(np.float64)], "not float64"),
            ([some(2, 6), some(2, 6)], r"expected 1 tensors \(x\), not 2"),
            ([some(9, 6)], "1 to 8 samples"),
            ([some(0, 6)], "1 to 8 samples"),
        ):
            with pytest.raises(UsageError, match=why):
                await calls.forward("fc1", inputs)
        with pytest.raises(UsageError, match="no part 'fc9'"):
            await calls.forward("fc9", [some(2, 6)])
        assert not [call for call in swarm.sent_calls[before:] if call.method == "VNode/Subgraph"]


async def test_host_refuses_malformed_requests(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(experts="gradients", batch_max=8)
        info = await submit(session, graph, swarm["a"].peer_id)
        calls = SubgraphCalls(session, info, graph)
        await calls.forward("fc1", [some(2, 6)])
        good = next(
            call.request for call in reversed(swarm.sent_calls) if call.method == "VNode/Subgraph"
        )
        host = swarm["a"].peer_id

        async def asked(payload: bytes, **changes: Any) -> str:
            request = vnode_pb2.SubgraphRequest()
            request.CopyFrom(good)
            for name, value in changes.items():
                if name == "tensors":
                    del request.tensors[:]
                    request.tensors.extend(value)
                else:
                    setattr(request, name, value)
            reply, _ = await session.hop(host, request, memoryview(payload), timeout_s=5)
            return str(reply.refusal.detail)

        whole = bytes(2 * 6 * 4)
        head = good.tensors[0]
        short = type(head)()
        short.CopyFrom(head)
        short.shape[:] = [2, 5]
        large = type(head)()
        large.CopyFrom(head)
        large.shape[:] = [9, 6]
        zipped = type(head)()
        zipped.CopyFrom(head)
        zipped.codec = 2
        assert await asked(whole) == ""
        assert "no part" in await asked(whole, part="nothing")
        assert "takes 1 tensors" in await asked(whole, tensors=[])
        assert "takes 2 tensors" in await asked(whole, backward=True)
        assert "not float32[5]" in await asked(whole, tensors=[short])
        assert "at most 8 samples" in await asked(whole, tensors=[large])
        assert "must be sent raw" in await asked(whole, tensors=[zipped])
        assert "has a payload of 44, not 48" in await asked(whole[:-4])
        assert "52 bytes for tensors of 48" in await asked(whole + b"1234")
        np.testing.assert_allclose(  # the host still works
            (await calls.forward("fc1", [np.zeros((1, 6), np.float32)]))[0].shape, (1, 8)
        )


async def test_host_refuses_invalid_subgraph_training(tmp_path: Path) -> None:
    async with trained_by_callers(tmp_path) as (swarm, network):
        x, gradient = some(2, 6), some(2, 8)
        await network.backward_parts({"fc1": [x, gradient]})
        asked = [call for call in swarm.sent_calls if call.method == "VNode/Subgraphs"]
        good = asked[0].request
        payload = encode_all([x, gradient])[1]

        async def refused(payload: Buffer, *parts: str) -> str:
            request = vnode_pb2.SubgraphsRequest()
            request.CopyFrom(good)
            request.id.step = 2
            del request.parts[:]
            for part in parts:
                request.parts.add(part=part, tensors=good.parts[0].tensors)
            reply, _ = await swarm.ask_hop("a", request, payload)
            return str(reply.refusal.detail)

        assert "no part 'loss' here" in await refused(payload, "loss")
        assert "takes 3 tensors" in await refused(payload, "skip")
        assert "one batch only" in await refused(payload, "fc1", "fc1")
        assert "has a payload of 60, not 64" in await refused(memoryview(payload)[:-4], "fc1")
        with pytest.raises(UsageError, match="no part 'fc9'"):
            await network.backward_parts({"fc9": [x, gradient]})
        with pytest.raises(UsageError, match="expected 2 tensors"):
            await network.backward_parts({"fc1": [x]})
        with pytest.raises(UsageError, match="1 to 256 parts, not 0"):
            await network.backward_parts({})
        bad = gradient.copy()
        bad[0, 0] = np.inf
        with pytest.raises(UsageError, match="NaN or infinity in step 2"):
            await network.backward_parts({"fc1": [x, bad]})
        await network.backward_parts({"fc1": [x, gradient]})  # the host still works
        assert (await network.status()).step == 2

    async with MemorySwarm(tmp_path / "other", "a") as swarm:
        session = MemorySession(swarm)
        info = await submit(session, small_graph(experts="gradients"), swarm["a"].peer_id)
        request = vnode_pb2.SubgraphsRequest()
        request.CopyFrom(good)
        request.id.network_id = info.network_id
        for parts in (good.parts, []):
            del request.parts[:]
            request.parts.extend(parts)
            reply, _ = await swarm.ask_hop("a", request, payload if parts else None)
            assert reply.refusal.code == common_pb2.REFUSAL_CODE_NOT_GRANTED


async def test_subgraph_is_found_after_it_moves(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        graph = small_graph()
        info = await submit(session, graph, swarm["a"].peer_id)
        calls = SubgraphCalls(session, info, graph)
        x = some(4, 6)
        before = await calls.forward("fc1", [x])
        row = next(row for row in await session.where_is(info) if row.vnode == "fc1")
        swarm.kill(row.peer_id)
        async with asyncio.timeout(120):
            while True:
                try:
                    after = await calls.forward("fc1", [x])
                    break
                except TransientError:
                    await asyncio.sleep(0.5)  # virtual time
        np.testing.assert_array_equal(after[0], before[0])


@pytest.mark.parametrize(
    ("hosts", "changes"),
    [
        ("a", {}),
        ("a", {"clip_norm": 0.5}),
        ("abcd", {}),
        ("abcd", {"clip_norm": 0.5}),
        ("abcd", {"replicas": 2}),
    ],
)
@pytest.mark.more
async def test_callers_train_a_network_like_torch(
    tmp_path: Path, hosts: str, changes: dict[str, Any]
) -> None:
    torch.set_num_threads(1)
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session = MemorySession(swarm)
        if len(hosts) == 1:  # one stream keeps the order; in-memory messages may not
            swarm.latency_s = lambda call: (
                LATENCY_S / 2 if call.method == "VNode/Decided" else LATENCY_S
            )
        graph = small_graph(**TRAINED, **changes)
        info = await submit(session, graph, swarm["a"].peer_id)
        network = AsyncNetwork(Connected(session), info)
        router = InferenceRouter(session, info, graph)
        model = modules()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for step in range(1, 9):
            x = torch.from_numpy(some(4, 6, seed=step)).requires_grad_()
            gradient = torch.from_numpy(some(4, 3, seed=100 + step))
            found = await network.backward(x.detach().numpy(), gradient.numpy())
            optimizer.zero_grad()
            plain(model, x).backward(gradient)
            if graph.clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), graph.clip_norm)
            optimizer.step()
            assert x.grad is not None
            np.testing.assert_allclose(found["x"], x.grad.numpy(), rtol=1e-6, atol=1e-6)
            # a call right afterwards sees the step
            parts = await network.parts()
            out = await parts.forward("fc1", [x.detach().numpy()])
            whole = await router.try_once({"x": x.detach().numpy()})
            with torch.no_grad():
                for given, expected in ((out[0], model["fc1"](x)), (whole, plain(model, x))):
                    np.testing.assert_allclose(given, expected.numpy(), rtol=1e-5, atol=1e-6)
        weights = await network.weights()
        for name, tensor in model.state_dict().items():
            np.testing.assert_allclose(weights[name], tensor.numpy(), rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize(
    ("hosts", "changes"),
    [
        ("a", {}),
        ("abcd", {}),
        ("abcd", {"clip_norm": 0.5}),
        ("abcd", {"replicas": 2, "optimizer": {"type": "Adam", "lr": 0.01}}),
    ],
)
@pytest.mark.more
async def test_subgraphs_are_trained_separately_like_torch(
    tmp_path: Path, hosts: str, changes: dict[str, Any]
) -> None:
    """Trains one subgraph, several, or all. A host dies after a snapshot, and before one."""

    torch.set_num_threads(1)
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session = MemorySession(swarm)
        graph = small_graph(**{**TRAINED, **changes})
        info = await submit(session, graph, swarm["a"].peer_id)
        network = AsyncNetwork(Connected(session), info)
        model = modules()
        optimizer: torch.optim.Optimizer
        if graph.optimizer.type == "Adam":
            optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        else:
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for step in range(1, 13):
            if step in (5, 9) and len(hosts) > 1:
                rows = await session.where_is(info, ("fc1",))
                swarm.kill(next(row.peer_id for row in rows if row.role != "standby"))
            optimizer.zero_grad()
            if step % 4 == 0:
                x = torch.from_numpy(some(4, 6, seed=step))
                gradient = torch.from_numpy(some(4, 3, seed=100 + step))
                await network.backward(x.numpy(), gradient.numpy())
                plain(model, x).backward(gradient)
            else:
                chosen = [("fc1",), ("out", "fc1"), ("fc2",)][step % 3]
                batches, expected = {}, {}
                for part in chosen:
                    layer = model[part]
                    samples = step + len(part)  # each has its own batch size
                    x = torch.from_numpy(some(samples, layer.in_features, seed=step))
                    gradient = torch.from_numpy(some(samples, layer.out_features, seed=step))
                    batches[part] = [x.numpy(), gradient.numpy()]
                    expected[part] = x.requires_grad_()
                    layer(x).backward(gradient)
                found = await network.backward_parts(batches)
                assert list(found) == list(chosen)
                for part, x in expected.items():
                    [given] = found[part]
                    assert given is not None
                    assert x.grad is not None
                    np.testing.assert_allclose(given, x.grad.numpy(), rtol=1e-5, atol=1e-6)
            if graph.clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), graph.clip_norm)
            optimizer.step()
        weights = await network.weights()
        for name, tensor in model.state_dict().items():
            np.testing.assert_allclose(weights[name], tensor.numpy(), rtol=1e-5, atol=1e-6)
        assert bool(network.recoveries) == (len(hosts) > 1)


async def test_trainer_reads_its_writes_while_steps_are_replayed(tmp_path: Path) -> None:
    torch.set_num_threads(1)
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        graph = small_graph(**TRAINED)
        info = await submit(session, graph, swarm["a"].peer_id)
        network = AsyncNetwork(Connected(session), info)
        model = modules()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        x, gradient = some(4, 6), some(4, 3)
        for _ in range(5):  # the snapshot is of step 3
            await network.backward(x, gradient)
            optimizer.zero_grad()
            plain(model, torch.from_numpy(x)).backward(torch.from_numpy(gradient))
            optimizer.step()
        assert network.uncommitted_step == 5
        rows = await session.where_is(info, ("fc1",))
        swarm.kill(rows[0].peer_id)
        swarm.latency_s = lambda pending: 1.0 if pending.method == "VNode/Train" else LATENCY_S

        async def ask(call: Callable[[], Awaitable[Any]]) -> Any:
            while True:
                try:
                    return await call()
                except TransientError:
                    await asyncio.sleep(0.1)

        parts, router = await network.parts(), InferenceRouter(session, info, graph)
        async with asyncio.timeout(120):
            [hidden], output = await asyncio.gather(
                ask(lambda: parts.forward("fc1", [x], after_step=5)),
                ask(lambda: router.try_once({"x": x}, after_step=5)),
            )
        with torch.no_grad():
            expected = model["fc1"](torch.from_numpy(x)).numpy()
            np.testing.assert_allclose(hidden, expected, rtol=1e-5, atol=1e-6)
            expected = plain(model, torch.from_numpy(x)).numpy()
            np.testing.assert_allclose(output, expected, rtol=1e-5, atol=1e-6)
        assert await network.finish() == 5
        assert network.uncommitted_step == 0


async def test_slow_step_never_exposes_older_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = InlineCompute.run

    async def slowly(self: InlineCompute, fn: Callable[..., Any], *args: Any) -> Any:
        if getattr(fn, "__name__", "") == "do_apply":
            await asyncio.sleep(2 * STEP_END_S)
        return await real(self, fn, *args)

    monkeypatch.setattr(InlineCompute, "run", slowly)

    async with trained_by_callers(tmp_path) as (_, network):
        parts, x = await network.parts(), some(4, 6)
        before = await parts.forward("fc1", [x])
        await network.backward(x, some(4, 3))
        after = await parts.forward("fc1", [x])
        assert not np.array_equal(after[0], before[0])


async def test_lost_gradients_are_reported(tmp_path: Path) -> None:
    async with trained_by_callers(tmp_path) as (swarm, network):
        x, gradient = some(2, 6), some(2, 3)
        await network.backward(x, gradient)

        def hook(call: PendingCall) -> None:
            if call.method == "VNode/Gradient":
                raise UnreachableError("a tree fell on the line")

        swarm.before.append(hook)
        with pytest.raises(RemoteError, match="step 2 of small is done, but its gradients"):
            await network.backward(x, gradient)
        swarm.before.remove(hook)
        await network.backward(x, gradient)
        assert (await network.status()).step == 3, "the lost one counts"


async def test_invalid_batch_does_not_end_the_run(tmp_path: Path) -> None:
    async with trained_by_callers(tmp_path) as (_, network):
        good = [network.backward(some(2, 6), some(2, 3)) for _ in range(4)]
        bad = network.backward(some(2, 5), some(2, 3))
        found = await asyncio.gather(*good[:2], bad, *good[2:], return_exceptions=True)
        assert isinstance(found.pop(2), UsageError)
        assert [list(gradients) for gradients in found] == [["x"]] * 4
        assert (await network.status()).step == 4


async def test_host_refuses_gradient_requests_for_distant_steps(tmp_path: Path) -> None:
    async with trained_by_callers(tmp_path) as (_, network):
        calls = await network.parts()
        for _ in range(1, 7):
            await network.backward(some(2, 6), some(2, 3))
        for step in (0, 1, 11, 10**9):
            with pytest.raises(
                TransientError, match=f"the gradient of x in step {step} is not kept here"
            ):
                await calls.input_gradients(step, 2)
        early = asyncio.ensure_future(calls.input_gradients(7, 2))
        await asyncio.sleep(1)
        assert not early.done(), "that of the next step is waited for"
        found = await network.backward(some(2, 6), some(2, 3))
        np.testing.assert_array_equal((await early)["x"], found["x"])
        with pytest.raises(TransientError, match=r"float32\[2, 6\] instead of x"):
            await calls.input_gradients(7, 3)


class Moving:
    """A fake session to two hosts, between which the consumers of one input move."""

    def __init__(self) -> None:
        self.term = 1
        self.here = {"A": ["a"], "B": ["b"]}
        self.gradients = {"a": np.ones((2, 4), np.float32), "b": np.full((2, 4), 10, np.float32)}

    def host_of(self, vnode: str) -> str:
        return next(host for host, vnodes in self.here.items() if vnode in vnodes)

    async def where_is(self, info: object, vnodes: Sequence[str]) -> list[control_pb2.WhereIsRow]:
        return [
            control_pb2.WhereIsRow(
                vnode=vnode, role="primary", peer_id=self.host_of(vnode), term=self.term
            )
            for vnode in vnodes
        ]

    async def hop(
        self, host: str, request: vnode_pb2.GradientRequest, payload: object, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        if request.id.term != self.term or request.vnode not in self.here[host]:
            code = common_pb2.REFUSAL_CODE_STALE_TERM
            to = self.host_of(request.vnode)
            no = common_pb2.Refusal(code=code, term=self.term, host=to)
            return vnode_pb2.HopReply(refusal=no), None
        total = np.sum([self.gradients[vnode] for vnode in self.here[host]], axis=0)
        head, data = encode(total)
        return vnode_pb2.HopReply(tensor=head), memoryview(data)


@pytest.mark.runs_on("asyncio")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"A": ["a"], "B": ["b"]}, {"A": ["a", "b"], "B": []}),
        ({"A": ["a", "b"], "B": []}, {"A": ["a"], "B": ["b"]}),
        ({"A": ["a"], "B": ["b"]}, {"A": ["b"], "B": ["a"]}),
    ],
    ids=["together", "apart", "crossed"],
)
async def test_move_neither_loses_nor_doubles_a_gradient(
    before: dict[str, list[str]], after: dict[str, list[str]]
) -> None:
    wide = {"in_features": 4, "out_features": 4}
    graph = small_graph(
        **TRAINED,
        inputs={"x": {"shape": [4]}},
        nodes=[
            {"id": "a", "type": "Linear", "config": wide, "inputs": ["x"]},
            {"id": "b", "type": "Linear", "config": wide, "inputs": ["x"]},
            {"id": "s", "type": "Add", "inputs": ["a", "b"]},
        ],
    )

    session = Moving()
    calls = SubgraphCalls(cast(Session, session), cast(NetworkInfo, _Info()), graph)
    for step, (term, here) in enumerate([(1, before), (2, after), (3, before)], 1):
        session.term, session.here = term, here
        if step > 1:
            # the cached places are stale, and are looked up again
            with pytest.raises(TransientError):
                await calls.input_gradients(step, 2)
        found = await calls.input_gradients(step, 2)
        np.testing.assert_array_equal(found["x"], np.full((2, 4), 11, np.float32))


class _Info:
    network_id, name, manifest = "n", "small", None


async def test_nan_gradient_is_refused_and_training_continues(tmp_path: Path) -> None:
    async with trained_by_callers(tmp_path) as (_, network):
        x, gradient = some(2, 6), some(2, 3)
        await network.backward(x, gradient)
        bad = gradient.copy()
        bad[1, 1] = np.nan
        with pytest.raises(UsageError, match="NaN or infinity in step 2"):
            await network.backward(x, bad)
        await network.backward(x, gradient)
        assert (await network.status()).step == 2


async def test_invalid_answers_from_a_host_are_rejected(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        graph = small_graph()
        calls = SubgraphCalls(session, await submit(session, graph, swarm["a"].peer_id), graph)
        x = some(2, 6)
        for reply, payload in _invalid_answers():

            async def wrong_hop(*_: Any, answer: Any = (reply, payload), **__: Any) -> Any:
                return answer

            session.hop = wrong_hop  # type: ignore[method-assign]
            with pytest.raises(TransientError, match="sent an invalid answer"):
                await calls.forward("fc1", [x])


def _invalid_answers() -> list[tuple[vnode_pb2.HopReply, memoryview | None]]:
    head, data = encode(some(2, 8))
    other, more = encode(some(2, 7))
    whole = memoryview(data)
    return [
        (vnode_pb2.HopReply(), None),
        (vnode_pb2.HopReply(tensors=[other]), memoryview(more)),
        (vnode_pb2.HopReply(tensors=[head, head]), memoryview(bytes(data) * 2)),
        (vnode_pb2.HopReply(tensors=[head]), whole[:-4]),
        (vnode_pb2.HopReply(tensors=[head]), memoryview(bytes(data) + b"1234")),
        (vnode_pb2.HopReply(tensors=[head]), None),
    ]
