"""Hosts that round differently verify each other within a tolerance."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from corruptions import CORRUPTIONS, faulty_runner
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from rounding_emulation import emulate_rounding
from scale import first
from small_network import Trained, plain_weights, submit, train

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.hops.frames import Request
from p2pnet.hops.tensors import Array, encode
from p2pnet.net.rpc.methods import Caller
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 15
FAULTY_FROM = 4
BOTH = {"lanes": 2, "micro_batches": 2, "replicas": 2}  # both hosts compute and verify


async def check_weights(session: Session, network: NetworkInfo, trained: Trained) -> None:
    """Checks that the weights match plain torch up to rounding."""
    weights = await fetch_weights(session, network, trained.done.states)
    for name, right in plain_weights(len(trained.results)).items():
        np.testing.assert_allclose(weights[name], right, atol=1e-4, err_msg=name)


def quarantined(swarm: MemorySwarm) -> list[str]:
    return sorted(set(swarm.names([event["peer"] for event in swarm.emitted("condemned")])))


@pytest.mark.parametrize("check", ["auto", "all"])
@pytest.mark.more
async def test_machines_that_round_differently_verify_each_other(
    tmp_path: Path, check: str
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await emulate_rounding(swarm, b="exact")
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check=check)
        trained = await train(session, network, STEPS)
        assert not swarm.emitted("disputed")
        assert not trained.recoveries
        repeated = {event["step"] for event in swarm.emitted("repeated")}
        assert {(step - 1) // 3 for step in repeated} == set(range(STEPS // 3))
        await check_weights(session, network, trained)


@pytest.mark.parametrize("corruption", first(CORRUPTIONS, 3))
async def test_faulty_host_is_found_by_a_machine_that_rounds_differently(
    tmp_path: Path, corruption: str
) -> None:
    async with MemorySwarm(tmp_path, "ad") as swarm:
        await emulate_rounding(swarm, d="exact")
        session = MemorySession(swarm)
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: (corruption, FAULTY_FROM))
        network = await submit(session, swarm["a"].peer_id, check="auto", **BOTH)
        trained = await train(session, network, STEPS)
        assert quarantined(swarm) == ([] if corruption == "nan" else ["d"])
        await check_weights(session, network, trained)


@pytest.mark.parametrize(
    "settings",
    [
        {"replicas": 3},
        {"lanes": 2, "micro_batches": 2, "replicas": 2},
        {"clip_norm": 0.1, "micro_batches": 2},
        {"exchange": "int8"},
        {"codec": "int8"},
    ],
    ids=lambda settings: " ".join(f"{key}: {value}" for key, value in settings.items()),
)
@pytest.mark.more
async def test_honest_hosts_never_disagree(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        await emulate_rounding(swarm, b="exact", c="twice")
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check="all", **settings)
        trained = await train(session, network, STEPS)
        assert not swarm.emitted("disputed")
        assert not trained.recoveries
        compared = {
            event["step"] for event in swarm.emitted("repeated") if "within_rounding" in event
        }
        assert compared == set(range(1, STEPS + 1))


class Poisoner(StageRunner):
    """Trains with wrong labels, and states that it received those."""

    def do_forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array], *batch: int
    ) -> tuple[tuple[Array, ...], Metrics | None]:
        wrong = [np.zeros_like(array) if array.dtype.kind == "i" else array for array in inputs]
        return super().do_forward(stage, step, micro_batch, wrong, *batch)


async def test_host_that_trains_with_other_labels_is_excluded(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ad") as swarm:
        await emulate_rounding(swarm, d="exact")
        session = MemorySession(swarm)
        swarm["d"].host.compute.make_runner = Poisoner
        network = await submit(session, swarm["a"].peer_id, check="auto")
        await check_weights(session, network, await train(session, network, STEPS))
        assert swarm.names(swarm.emitted("disputed")[0]["hosts"]) == ["d"]


@pytest.mark.more
async def test_host_that_withholds_its_tensors_is_replaced(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "acd") as swarm:
        await emulate_rounding(swarm, c="exact", d="twice")
        session = MemorySession(swarm)
        usual = swarm["c"].answer_hop

        def answer(request: Request, payload: memoryview | None, caller: Caller) -> Any:
            if isinstance(request, vnode_pb2.StatedRequest):
                no = common_pb2.Refusal(code=common_pb2.REFUSAL_CODE_FAILED, detail="no")
                return vnode_pb2.HopReply(refusal=no), None
            return usual(request, payload, caller)

        swarm["c"].answer_hop = answer
        network = await submit(session, swarm["a"].peer_id, hosts_min=0, check="all", **BOTH)
        await check_weights(session, network, await train(session, network, STEPS))
        hosts = {location.host for location in (await session.status(network)).locations}
        assert sorted(swarm.names(list(hosts))) == ["a", "d"]


@pytest.mark.more
async def test_tensors_that_take_long_to_fetch_are_compared(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ac") as swarm:
        await emulate_rounding(swarm, c="exact")
        session = MemorySession(swarm)
        usual, fetched_at = swarm["c"].answer_hop, list[float]()

        async def slowly(reply: Any) -> Any:
            fetched_at.append(swarm.loop.time())
            await asyncio.sleep(fetched_at[0] + 45.0 - swarm.loop.time())
            return reply if isinstance(reply, tuple) else await reply

        def answer(request: Request, payload: memoryview | None, caller: Caller) -> Any:
            reply = usual(request, payload, caller)
            return slowly(reply) if isinstance(request, vnode_pb2.StatedRequest) else reply

        swarm["c"].answer_hop = answer
        network = await submit(session, swarm["a"].peer_id, check="all", **BOTH)
        trained = await train(session, network, 3)
        assert fetched_at
        assert not trained.recoveries
        await check_weights(session, network, trained)


@pytest.mark.more
async def test_orchestrator_settles_a_dispute_between_two_hosts(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "acd") as swarm:
        await emulate_rounding(swarm, c="exact", d="twice")
        session = MemorySession(swarm)
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: ("random", FAULTY_FROM))
        await submit(session, swarm["a"].peer_id, hosts_min=0, name="other")  # keeps node "a" busy
        network = await submit(session, swarm["a"].peer_id, hosts_min=0, check="auto")
        trained = await train(session, network, 60, pause_s=3.0)
        assert swarm.names(swarm.emitted("disputed")[0]["hosts"]) == ["c", "d"]
        hosts = {location.host for location in (await session.status(network)).locations}
        assert sorted(swarm.names(list(hosts))) == ["a", "c"]
        assert "c" not in quarantined(swarm)
        await check_weights(session, network, trained)


@pytest.mark.more
async def test_host_whose_tensors_contradict_its_signature_is_caught(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "acd") as swarm:
        await emulate_rounding(swarm, c="exact", d="twice")
        session, usual = MemorySession(swarm), swarm["c"].answer_hop

        def answer(request: Request, payload: memoryview | None, caller: Caller) -> Any:
            if isinstance(request, vnode_pb2.StatedRequest):
                tensor, data = encode(np.ones(3, np.float32))
                return vnode_pb2.HopReply(tensor=tensor), data
            return usual(request, payload, caller)

        swarm["c"].answer_hop = answer
        network = await submit(session, swarm["a"].peer_id, hosts_min=0, check="all", **BOTH)
        await check_weights(session, network, await train(session, network, STEPS))
        assert quarantined(swarm) == ["c"]
