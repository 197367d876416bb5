"""A hivemind expert as a VNode: training, inference and failures.

A fake gateway computes the expert in plain torch, like a hivemind server.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hosting import allocate, place
from memory_client import MemorySession
from memory_swarm import MemorySwarm, Node
from memory_wire import keypair_of
from torch import nn

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.components import init_seed
from p2pnet.errors import RemoteError, SpecError, UsageError
from p2pnet.graph.catalogue.components import HIVEMIND
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.graph.stages import stages_of
from p2pnet.hivemind import remote_stages
from p2pnet.hivemind.gateway_calls import AttachedGateways
from p2pnet.hops.tensors import Array, pack_inline, unpack_inline
from p2pnet.testing.nodes.pnode import SimulatedPNode
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2, control_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

SEED = 5
LR = 0.05
SPEC: dict[str, Any] = {
    "name": "mixed",
    "inputs": {"x": {"shape": [6], "dtype": "float32"}},
    "nodes": [
        {"id": "fc1", "type": "Linear", "config": {"in_features": 6, "out_features": 8}},
        {"id": "far", "type": "HivemindExpert", "config": {"uid": "ffn.0", "output": [5]}},
        {"id": "act", "type": "ReLU"},
        {"id": "fc2", "type": "Linear", "config": {"in_features": 5, "out_features": 5}},
        # the expert's output has two consumers
        {"id": "sum", "type": "Add", "inputs": ["fc2", "far"]},
        {"id": "out", "type": "Linear", "config": {"in_features": 5, "out_features": 3}},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "Adam", "lr": 0.01},
    "learning": "chain",
    "seed": SEED,
    "cut_every": 3,
}
ORDER = ("fc1", "far", "act", "fc2", "sum", "out", "loss")


@pytest.fixture(autouse=True)
def _nodes_accept_gateways(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedPNode, "make_gateways", AttachedGateways)


def mixed(**changes: Any) -> CompiledGraph:
    return load_spec({**SPEC, **changes})


def batch(step: int, samples: int = 4) -> tuple[Array, Array]:
    rng = np.random.default_rng([SEED, step])
    return rng.standard_normal((samples, 6)).astype(np.float32), rng.integers(0, 3, samples)


def make_expert() -> nn.Linear:
    torch.set_num_threads(1)
    torch.manual_seed(99)
    return nn.Linear(8, 5)


class Gateway:
    """A fake gateway that serves one expert.

    `refuse` lists refusals for the next calls. If `silent`, it never answers.
    """

    def __init__(self, gateways: AttachedGateways) -> None:
        self.expert = make_expert()
        self.optimizer = torch.optim.SGD(self.expert.parameters(), lr=LR)
        self.calls: list[str] = []
        self.refuse: list[common_pb2.Refusal] = []
        self.silent = False
        self.gives: Callable[[torch.Tensor], torch.Tensor] = lambda output: output
        self._gateways = gateways

    @asynccontextmanager
    async def attached(self) -> AsyncIterator[None]:
        """Attaches the gateway for the duration of the block."""
        ready = asyncio.Event()
        task = asyncio.create_task(self._run(ready))
        await ready.wait()
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self, ready: asyncio.Event) -> None:
        async with aclosing(self._gateways.attach(HIVEMIND)) as calls:
            attached = (await anext(calls)).attached
            ready.set()
            async for call in calls:
                self._answer(attached, call)

    def _answer(self, attached: bytes, call: control_pb2.GatewayCall) -> None:
        self.calls.append("backward" if call.backward else "forward")
        assert call.expert == "ffn.0"
        if self.silent:
            return
        answer = control_pb2.GatewayAnswer(attached=attached, id=call.id)
        if self.refuse:
            answer.refusal.CopyFrom(self.refuse.pop(0))
        else:
            given = [torch.tensor(unpack_inline(tensor)) for tensor in call.tensors]
            answer.tensors.append(pack_inline(self._compute(given, call.backward).numpy()))
        self._gateways.answer(answer)

    def _compute(self, given: Sequence[torch.Tensor], backward: bool) -> torch.Tensor:
        x = given[0].requires_grad_(backward)
        with torch.set_grad_enabled(backward):
            output = self.expert(x)
        if not backward:
            return self.gives(output)
        output.backward(given[1])
        self.optimizer.step()
        self.optimizer.zero_grad()
        assert x.grad is not None
        return x.grad


def train_in_torch(steps: int, expert: nn.Module) -> tuple[dict[str, Array], list[float]]:
    """Trains the same network, and `expert`, in plain torch. Returns the weights and losses."""
    model = nn.ModuleDict()
    for node in SPEC["nodes"]:
        if node["type"] == "Linear":
            torch.manual_seed(init_seed(SEED, node["id"]))
            model[node["id"]] = nn.Linear(**node["config"])
    ours = torch.optim.Adam(model.parameters(), lr=0.01)
    theirs = torch.optim.SGD(expert.parameters(), lr=LR)
    losses = []
    for step in range(1, steps + 1):
        x, y = (torch.from_numpy(array) for array in batch(step))
        far = expert(model["fc1"](x))
        loss = nn.functional.cross_entropy(model["out"](model["fc2"](far.relu()) + far), y)
        for optimizer in (ours, theirs):
            optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        for optimizer in (ours, theirs):
            optimizer.step()
        losses.append(float(loss.detach()))
    return {name: p.detach().numpy() for name, p in model.named_parameters()}, losses


async def submit(session: Session, orchestrator: str, **changes: Any) -> NetworkInfo:
    return await submission.submit(session, mixed(**changes), keypair_of("owner"), {}, orchestrator)


async def train(session: Session, network: NetworkInfo, steps: int) -> tuple[Any, list[float], Any]:
    """Returns the weights, the losses, and the reasons for any recoveries."""
    run = TrainingRun(session, network)
    try:
        losses = []
        for step in range(1, steps + 1):
            x, y = batch(step)
            losses.append((await run.step({"x": x}, y)).loss)
        done = await run.finish()
    finally:
        await run.close()
    return await fetch_weights(session, network, done.states), losses, run.recoveries


def same(weights: dict[str, Array], expected: dict[str, Array]) -> bool:
    return sorted(weights) == sorted(expected) and all(
        np.array_equal(weights[name], expected[name]) for name in expected
    )


@asynccontextmanager
async def with_gateway(
    directory: Path, names: str = "abc", at: str = "b"
) -> AsyncIterator[tuple[MemorySwarm, MemorySession, Gateway]]:
    async with MemorySwarm(directory, names) as swarm:
        gateway = Gateway(swarm[at].gateways)
        async with gateway.attached():
            yield swarm, MemorySession(swarm), gateway


@pytest.mark.parametrize("names", ["b", "abc"], ids=["one host", "three hosts"])
async def test_training_matches_torch_bit_for_bit(tmp_path: Path, names: str) -> None:
    async with with_gateway(tmp_path, names) as (swarm, session, gateway):
        network = await submit(session, swarm["b"].peer_id)
        weights, losses, recoveries = await train(session, network, 7)
        expert = make_expert()
        expected, plain_losses = train_in_torch(7, expert)
        assert same(weights, expected)
        assert losses == pytest.approx(plain_losses, rel=1e-6)
        assert torch.equal(gateway.expert.weight, expert.weight)
        assert gateway.calls == ["forward", "backward"] * 7
        assert not recoveries
        located = {row.vnode: row.host for row in (await session.status(network)).locations}
        assert located["far"] == swarm["b"].peer_id


async def test_inference_calls_the_expert(tmp_path: Path) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id)
        router = InferenceRouter(session, network, mixed())
        x = batch(1)[0]
        model = {}
        for node in SPEC["nodes"]:
            if node["type"] == "Linear":
                torch.manual_seed(init_seed(SEED, node["id"]))
                model[node["id"]] = nn.Linear(**node["config"])
        with torch.no_grad():
            far = gateway.expert(model["fc1"](torch.from_numpy(x)))
            plain = model["out"](model["fc2"](far.relu()) + far).numpy()
        answers = await asyncio.gather(*(router.try_once({"x": x}) for _ in range(20)))
        for answer in answers:
            np.testing.assert_allclose(answer, plain, atol=1e-6)
        assert set(gateway.calls) == {"forward"}


async def test_a_failed_call_is_retried_without_losing_steps(tmp_path: Path) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id)
        no = common_pb2.Refusal(code=common_pb2.REFUSAL_CODE_FAILED, detail="too busy")
        gateway.refuse = [no, no]
        weights, _, recoveries = await train(session, network, 3)
        assert not recoveries
        assert gateway.calls == ["forward"] * 3 + ["backward"] + ["forward", "backward"] * 2
        assert same(weights, train_in_torch(3, make_expert())[0])


async def test_training_waits_for_an_unavailable_expert_and_resumes(
    tmp_path: Path,
) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id)
        gateway.silent = True
        asyncio.get_running_loop().call_later(60, setattr, gateway, "silent", False)
        weights, _, recoveries = await train(session, network, 3)
        assert recoveries
        assert "far: the hivemind expert ffn.0 cannot be used: the gateway" in recoveries[0]
        assert same(weights, train_in_torch(3, make_expert())[0])


async def test_a_lost_gateway_is_replaced_by_another_hosts(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        first, second = Gateway(swarm["b"].gateways), Gateway(swarm["c"].gateways)
        second.expert, second.optimizer = first.expert, first.optimizer
        run: TrainingRun | None = None
        losses: list[float] = []
        async with first.attached():
            network = await submit(session, swarm["a"].peer_id)
            run = TrainingRun(session, network)
            for step in (1, 2, 3):
                x, y = batch(step)
                losses.append((await run.step({"x": x}, y)).loss)
        async with second.attached():
            for step in (4, 5, 6):
                x, y = batch(step)
                losses.append((await run.step({"x": x}, y)).loss)
            await run.finish()
            await run.close()
            located = {row.vnode: row.host for row in (await session.status(network)).locations}
        assert located["far"] == swarm["c"].peer_id
        assert any("no gateway to hivemind is attached" in why for why in run.recoveries)
        assert losses == pytest.approx(train_in_torch(6, make_expert())[1], rel=1e-6)


async def test_a_standby_with_a_gateway_takes_over_without_repeating_a_step(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        gateways = {name: Gateway(swarm[name].gateways) for name in "bc"}
        first, second = gateways.values()
        second.expert, second.optimizer = first.expert, first.optimizer
        async with first.attached(), second.attached():
            network = await submit(session, swarm["a"].peer_id, replicas=2, cut_every=100)
            run = TrainingRun(session, network)
            losses = []
            for step in range(1, 7):
                x, y = batch(step)
                losses.append((await run.step({"x": x}, y)).loss)
                if step == 3:
                    located = (await session.status(network)).locations
                    [host] = [row.host for row in located if row.vnode == "far" and not row.standby]
                    swarm.kill(host)
            await run.finish()
            await run.close()
        assert losses == pytest.approx(train_in_torch(6, make_expert())[1], rel=1e-6)
        backward = sum(gateway.calls.count("backward") for gateway in gateways.values())
        assert backward == 6


async def test_each_micro_batch_is_a_separate_call(tmp_path: Path) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id, micro_batches=2)
        _, losses, _ = await train(session, network, 3)
        assert np.isfinite(losses).all()
        assert gateway.calls.count("forward") == gateway.calls.count("backward") == 6


async def test_a_permanent_refusal_is_a_usage_error(tmp_path: Path) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id)
        why = "ffn.0 takes float32[7] a sample"
        gateway.refuse = [common_pb2.Refusal(code=common_pb2.REFUSAL_CODE_BAD_REQUEST, detail=why)]
        with pytest.raises((RemoteError, UsageError), match=r"takes float32\[7\] a sample"):
            await train(session, network, 1)
        assert gateway.calls == ["forward"]


@pytest.mark.parametrize(
    ("gives", "why"),
    [
        (lambda output: output[:, :2], r"it returned float32\[4, 2\]"),
        (lambda output: output * torch.inf, "NaN or infinity"),
    ],
    ids=["shape", "infinity"],
)
async def test_the_experts_output_is_validated(
    tmp_path: Path, gives: Callable[[torch.Tensor], torch.Tensor], why: str
) -> None:
    async with with_gateway(tmp_path) as (swarm, session, gateway):
        network = await submit(session, swarm["a"].peer_id)
        gateway.gives = gives
        with pytest.raises((RemoteError, TransientError), match=why):
            await InferenceRouter(session, network, mixed()).try_once({"x": batch(1)[0]})


async def test_placement_without_a_gateway_fails_with_advice(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        with pytest.raises(UsageError, match="run `p2pnet gateway hivemind` there"):
            await submit(session, swarm["a"].peer_id)


async def test_a_host_without_a_gateway_refuses_the_expert(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        graph = mixed()
        reply = await allocate(swarm, "a", graph, ORDER)
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_NOT_GRANTED
        assert "far needs a peer with a gateway to hivemind" in reply.refusal.detail
        async with Gateway(swarm["a"].gateways).attached():
            await place(swarm, graph, dict.fromkeys(ORDER, "a"), by="b", term=2)


async def test_a_stopping_host_does_not_wait_for_the_expert(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        node: Node = swarm["b"]
        gateway = Gateway(node.gateways)
        gateway.silent = True
        async with gateway.attached():
            session = MemorySession(swarm)
            network = await submit(session, swarm["a"].peer_id)
            run = TrainingRun(session, network)
            x, y = batch(1)
            step = asyncio.ensure_future(run.step({"x": x}, y))
            await swarm.until(lambda: bool(gateway.calls))
            before = asyncio.get_running_loop().time()
            await node.run(node.host.close())
            assert asyncio.get_running_loop().time() - before < remote_stages.EXPERT_PATIENCE_S / 2
            step.cancel()
            await asyncio.gather(step, return_exceptions=True)
            await run.close()


def test_the_expert_is_its_own_stage() -> None:
    graph = mixed()
    stages = stages_of(graph, ORDER)
    assert [stage.nodes for stage in stages] == [
        ("fc1",), ("far",), ("act", "fc2", "sum", "out", "loss"),
    ]  # fmt: skip
    assert [stage.elsewhere for stage in stages] == ["", "hivemind", ""]


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"config": {"uid": "ffn"}}, "uid to be a hivemind uid"),
        ({"config": {"uid": "f" * 199 + ".0"}}, "at most 200"),
        ({"config": {}}, "needs the config key uid"),
        ({"inputs": ["fc1", "x"]}, "takes 1 input, not 2"),
    ],
)
def test_invalid_specs_are_refused(changes: dict[str, Any], why: str) -> None:
    nodes = [node | (changes if node["id"] == "far" else {}) for node in SPEC["nodes"]]
    with pytest.raises(SpecError, match=why):
        mixed(nodes=nodes)


def test_local_learning_is_refused() -> None:
    with pytest.raises(SpecError, match="learning: chain"):
        mixed(learning="local")


def test_the_graph_survives_a_json_round_trip() -> None:
    for output in ([5], 5):
        nodes = [
            node | ({"config": {"uid": "a/b.0.7", "output": output}} if node["id"] == "far" else {})
            for node in SPEC["nodes"]
        ]
        graph = mixed(nodes=nodes)
        assert from_json(graph.to_json()) == graph
        assert graph.node("far").state_bytes == 0
    same_shape = [{"id": "far", "type": "HivemindExpert", "config": {"uid": "ffn.0"}}]
    graph = mixed(nodes=same_shape)
    assert graph.node("far").output.shape == (6,)
    assert from_json(graph.to_json()) == graph
