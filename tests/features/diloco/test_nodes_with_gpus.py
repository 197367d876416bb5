"""Nodes on the stand-in for a GPU work beside CPUs, and switch to the CPU when they should."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import other_device as stand_in
import pytest
import torch
from job_swarm import submitted
from memory_client import MemorySession
from memory_swarm import MemorySwarm, Node
from memory_wire import keypair_of
from model_families import LLAMA
from other_device import DEVICE, other_device
from round_jobs import ROUNDS
from small_network import SMALL, plain, submit, train
from test_community_rounds import community, counted
from test_community_rounds import train as train_rounds

from p2pnet.client import submission
from p2pnet.features.language.checkpoints.random_weights import RandomWeights
from p2pnet.features.language.import_export import States, network_of
from p2pnet.features.language.inference.decoder import LanguageDecoder
from p2pnet.vnode import fingerprint
from p2pnet.vnode.executor import ComputePool

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

DROPOUT = [SMALL["nodes"][0], {"id": "drop", "type": "Dropout"}, *SMALL["nodes"][1:]]


@pytest.fixture
def add_gpu(monkeypatch: pytest.MonkeyPatch) -> Callable[[Node], ComputePool]:
    async def submit_job(job: Any) -> Any:
        await asyncio.sleep(0)
        with other_device():
            return job.call()

    def add(node: Node) -> ComputePool:
        compute: Any = node.host.compute
        compute.device, compute._submit = DEVICE, submit_job
        compute.run, compute.warm = ComputePool.run.__get__(compute), compute.ensure_fingerprint
        return node.host.compute

    monkeypatch.setattr(fingerprint, "model_of", lambda _: "a stand-in")
    return add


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
        compute, session = add_gpu(swarm["a"]), MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run_out_of_memory(monkeypatch, 22)
        trained = await train(session, network, 6)
    assert (compute.device, trained.digest) == ("cpu", plain(6)[0])
    assert len(trained.recoveries) == 1
    assert sum("has run out of memory" in message for message in caplog.messages) == 1


async def test_a_volunteer_counts_with_its_gpu_and_after_it_is_full(
    tmp_path: Path, add_gpu: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, volunteers="xy") as swarm:
        compute = add_gpu(swarm["x"])
        for name in "ay":
            await swarm[name].host.compute.ensure_fingerprint()
        network = await submitted(swarm, **ROUNDS, hosts_min=1, nodes=DROPOUT)
        await train_rounds(network, 2)
        assert (compute.device, counted(swarm)[-1]) == (DEVICE, "axy")
        run_out_of_memory(monkeypatch, 10)
        await train_rounds(network, 3)
        assert (compute.device, counted(swarm)[-1]) == ("cpu", "axy")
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
    def timed(decoder: LanguageDecoder) -> float:
        assert measure(decoder) > 0
        return 1.0 if decoder._runner.device == faster else 2.0

    measure = LanguageDecoder.do_time_decode
    monkeypatch.setattr(LanguageDecoder, "do_time_decode", timed)
    model = RandomWeights({"config.json": json.dumps(LLAMA | {"model_type": "llama"})}, 0)
    graph, plan = network_of(model, "lm", weights="int8")
    async with MemorySwarm(tmp_path, "a") as swarm:
        add_gpu(node := swarm["a"]).compares_devices = is_auto
        states, owner = States(graph, model, plan), keypair_of("owner")
        await submission.submit(MemorySession(swarm), graph, owner, states, node.peer_id)
        runner = await node.host._hosted.present()[0].ready()
        components = [runner.component(vnode) for vnode in graph.vnodes()]
        assert {(each.device.type, each.kernels) for each in components} == {(used, used == "cpu")}
