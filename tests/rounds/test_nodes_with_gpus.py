"""Nodes on the stand-in for a GPU work beside CPUs, and switch to the CPU when they should."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import other_device as stand_in
import pytest
import torch
from community_rounds import community, quarantined, trainers
from community_rounds import train as train_rounds
from gpu_nodes import install_gpu
from job_swarm import submitted
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from model_families import LLAMA
from objective_jobs import GRPO, imported, prompts
from other_device import DEVICE
from round_jobs import ROUNDS
from small_network import SMALL, plain, submit, train

from p2pnet.client import submission
from p2pnet.errors import MalformedError
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import States, network_of
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.rounds.timings import POLL_LEASE_S
from p2pnet.verification.comparison_shell import Comparison
from p2pnet.vnode import fingerprint
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.host_shell import GPU_RELEASE_AFTER_S
from p2pnet.vnode.inference.decoder import Decoder

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

DROPOUT = [SMALL["nodes"][0], {"id": "drop", "type": "Dropout"}, *SMALL["nodes"][1:]]


def gpu_parameters() -> int:
    """How many tensors that have or need gradients are on the stand-in."""
    return sum(type(each) is stand_in.OnDevice and each.requires_grad for each in gc.get_objects())


@pytest.fixture
def releases(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """`gpu_parameters` at each time when torch was told to give its cached memory back."""
    found: list[int] = []
    real = torch.get_device_module
    module = SimpleNamespace(empty_cache=lambda: found.append(gpu_parameters()))
    monkeypatch.setattr(
        torch, "get_device_module", lambda name: module if name == DEVICE else real(name)
    )
    return found


@pytest.fixture
def add_gpu(monkeypatch: pytest.MonkeyPatch, releases: list[int]) -> Callable[..., ComputePool]:
    monkeypatch.setattr(fingerprint, "model_of", lambda _: "a stand-in")
    return install_gpu


def run_out_of_memory(monkeypatch: pytest.MonkeyPatch, products: int) -> None:
    left = iter(range(products))

    def multiply(*matrices: Any) -> Any:
        if next(left, None) is None:
            raise RuntimeError("MPS backend out of memory")
        return torch.mm(*matrices)

    monkeypatch.setitem(stand_in._KERNELS, "mm", multiply)


async def test_a_gpu_and_a_cpu_verify_each_others_steps(tmp_path: Path, add_gpu: Any) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        gpu, session = add_gpu(swarm["b"]), MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check="all", nodes=DROPOUT)
        assert not (await train(session, network, 4)).recoveries
        assert gpu.steps == 4
        assert gpu.fingerprint not in ("", swarm["a"].host.compute.fingerprint)
        assert not swarm.emitted("condemned")


async def test_a_host_whose_gpu_runs_out_of_memory_continues_on_the_cpu(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        compute, session = add_gpu(swarm["a"], ram_bytes=1 << 24), MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run_out_of_memory(monkeypatch, 22)
        trained = await train(session, network, 6)
        assert swarm["a"].host._memory.limit_bytes == 1 << 24
    assert (compute.device, trained.digest) == ("cpu", plain(6)[0])
    assert len(trained.recoveries) == 1
    assert sum("has run out of memory, so" in message for message in caplog.messages) == 1


async def test_a_volunteer_counts_with_its_gpu_and_after_it_is_full(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, volunteers="xy") as swarm:
        compute = add_gpu(swarm["x"])
        for name in "ay":
            await swarm[name].host.compute.ensure_fingerprint()
        network = await submitted(swarm, **ROUNDS, hosts_min=1, nodes=DROPOUT)
        await train_rounds(network)
        assert (compute.device, trainers(swarm)) == (DEVICE, "axy")
        run_out_of_memory(monkeypatch, 10)
        await train_rounds(network)
        assert (compute.device, trainers(swarm, -2)) == ("cpu", "axy")
        assert compute.fingerprint == swarm["a"].host.compute.fingerprint
        assert not any(event["reason"] for event in swarm.emitted("repeated"))


@pytest.mark.parametrize(
    ("is_auto", "faster", "used"),
    [(True, "cpu", "cpu"), (True, DEVICE, DEVICE), (False, "cpu", DEVICE)],
)
async def test_auto_decodes_on_the_faster_device(
    tmp_path: Path,
    add_gpu: Any,
    monkeypatch: pytest.MonkeyPatch,
    is_auto: bool,
    faster: str,
    used: str,
) -> None:
    def timed(decoder: Decoder) -> float:
        assert measure(decoder) > 0
        return 1.0 if decoder._runner.device == faster else 2.0

    measure = Decoder.do_time_decode
    monkeypatch.setattr(Decoder, "do_time_decode", timed)
    model = RandomWeights({"config.json": json.dumps(LLAMA | {"model_type": "llama"})}, 0)
    graph, plan = network_of(model, "lm", weights="int8")
    async with MemorySwarm(tmp_path, "a") as swarm:
        add_gpu(node := swarm["a"], is_auto=is_auto)
        states, owner = States(graph, model, plan), keypair_of("owner")
        await submission.submit(MemorySession(swarm), graph, owner, states, node.peer_id)
        runner = await node.host._hosted.present()[0].ready()
        components = [runner.component(vnode) for vnode in graph.vnodes()]
        assert {(each.device.type, each.kernels) for each in components} == {(used, used == "cpu")}


async def test_auto_decodes_on_the_cpu_what_the_gpu_refuses(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def timed(decoder: Decoder) -> float:
        if decoder._runner.device == DEVICE:
            raise MalformedError("its kernel cannot take this shape")
        return 1.0

    monkeypatch.setattr(Decoder, "do_time_decode", timed)
    async with imported(tmp_path) as (swarm, base):
        add_gpu(node := swarm["a"])
        node.host.drop_all()
        assert [piece async for piece in base.chat("Hi", tokens=2, temperature=0)]
        assert (await node.host._hosted.present()[0].ready()).device == "cpu"


@pytest.mark.parametrize("faster", ["cpu", DEVICE])
async def test_an_adapter_trains_on_the_gpu_and_decodes_on_the_faster_device(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch, faster: str
) -> None:
    def timed(decoder: Decoder) -> float:
        if decoder._graph.trainable:
            assert measure(decoder) > 0
            timed_on.append(decoder._runner.device)
        return 1.0 if decoder._runner.device == faster else 2.0

    async def noted(self: InnerLoop, *given: Any) -> Any:
        trained_on.add(self.device)
        return await inner_loop(self, *given)

    timed_on: list[str] = []
    trained_on: set[str] = set()
    measure, inner_loop = Decoder.do_time_decode, InnerLoop.train
    monkeypatch.setattr(Decoder, "do_time_decode", timed)
    monkeypatch.setattr(InnerLoop, "train", noted)
    async with imported(tmp_path, "a", trusted="a") as (swarm, base):
        add_gpu(node := swarm["a"])
        adapter = await base.adapter(2, rounds=2)
        for _ in range(2):
            await adapter.train([{"text": f"{n} is a number"} for n in range(3)], batch_size=3)
            (hosted,) = (each for each in node.host._hosted.present() if each.net.graph.trainable)
            assert (await hosted.ready()).device == faster
    assert (timed_on, trained_on) == (["cpu", DEVICE], {DEVICE})


@pytest.mark.parametrize("gpu", [{"memory_bytes": 1000}, {"is_slow": True}], ids=["small", "slow"])
async def test_beside_a_weak_gpu_the_cpu_trains_and_signs_as_a_cpu(
    tmp_path: Path, add_gpu: Any, gpu: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Comparison, "wrong")  # only hosts that round differently need it
    async with MemorySwarm(tmp_path, "ab") as swarm:
        compute, session = add_gpu(swarm["b"], **gpu), MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check="all")
        assert not (await train(session, network, 4)).recoveries
        runner = await swarm["b"].host._hosted.present()[0].ready()
        assert (runner.device, compute.steps, compute.device) == ("cpu", 4, DEVICE)


async def test_a_trusted_node_with_a_gpu_uses_its_cpu_only_for_grpo(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def noted(self: InnerLoop, *given: Any) -> Any:
        update, report = await inner_loop(self, *given)
        if self._compute is compute:
            used.add((self.device, report.fingerprint == volunteer.fingerprint))
        return update, report

    used: set[tuple[str, bool]] = set()
    inner_loop = InnerLoop.train
    monkeypatch.setattr(InnerLoop, "train", noted)
    texts = [{"text": f"{n} is a number"} for n in range(6)]
    async with imported(tmp_path, "ax", trusted="a") as (swarm, base):
        compute, volunteer = add_gpu(swarm["a"]), swarm["x"].host.compute
        await volunteer.ensure_fingerprint()
        adapter = await base.adapter(2, rounds=2)
        jobs: Any = [
            (texts, {"batch_size": 3}, DEVICE),
            (prompts(range(4)), GRPO, "cpu"),
            (texts, {"batch_size": 3}, DEVICE),
        ]
        for data, options, device in jobs:
            used.clear()
            await adapter.train(data, **options)
            assert used == {(device, device == "cpu")}
        assert quarantined(swarm) == []


@pytest.mark.parametrize("ending", ["pause", "end of the job", "out of memory"])
async def test_a_volunteer_gives_its_gpus_memory_back(
    tmp_path: Path, add_gpu: Any, releases: list[int], monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    gc.collect()
    before = gpu_parameters()
    async with community(tmp_path, volunteers="xy") as swarm:
        compute = add_gpu(swarm["x"])
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        job = asyncio.create_task(train_rounds(network, 2))
        await swarm.until(lambda: compute.steps > 0)
        assert releases == []
        if ending == "pause":
            swarm["x"].host.pause()
        elif ending == "out of memory":
            run_out_of_memory(monkeypatch, 0)
            await swarm.until(lambda: compute.device == "cpu")
        else:
            await job
            await asyncio.sleep(POLL_LEASE_S)
        await asyncio.sleep(2 * GPU_RELEASE_AFTER_S)
        assert releases == [before]
        await job


async def test_a_paused_host_gives_its_gpus_memory_back(
    tmp_path: Path, add_gpu: Any, releases: list[int]
) -> None:
    gc.collect()
    before = gpu_parameters()
    async with MemorySwarm(tmp_path, "a") as swarm:
        add_gpu(node := swarm["a"])
        session = MemorySession(swarm)
        await train(session, await submit(session, node.peer_id), 2)
        assert gpu_parameters() > before
        node.host.drain()
        node.host.pause()
        node.host.drop_all()
        await asyncio.sleep(2 * GPU_RELEASE_AFTER_S)
        assert releases == [before]


async def test_macs_of_one_model_verify_each_others_steps(tmp_path: Path, add_gpu: Any) -> None:
    with stand_in.apples_rules():
        async with MemorySwarm(tmp_path, "ab") as swarm:
            macs, session = [add_gpu(swarm[name]) for name in "ab"], MemorySession(swarm)
            network = await submit(session, swarm["a"].peer_id, check="all")
            assert not (await train(session, network, 4)).recoveries
            assert [mac.steps for mac in macs] == [4, 4]
            assert not swarm.emitted("condemned")


async def test_a_community_of_macs_trains(tmp_path: Path, add_gpu: Any) -> None:
    with stand_in.apples_rules():
        async with community(tmp_path, volunteers="xy") as swarm:
            for name in "axy":
                add_gpu(swarm[name])
            await train_rounds(await submitted(swarm, **ROUNDS, hosts_min=1))
            assert trainers(swarm) == "axy"
            assert not any(event["reason"] for event in swarm.emitted("repeated"))
