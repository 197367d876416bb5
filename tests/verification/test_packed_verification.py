"""`check` and `audit` of packed networks: faulty hosts are named, and correct ones are not."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from corruptions import faulty_runner
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from packed_network import batch, packed_graph, reference_digest, reference_weights, submit, train
from rounding_emulation import emulate_rounding
from scale import first
from virtual_time import InlineCompute

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.errors import UsageError
from p2pnet.graph.attestations import PACKS_MAX
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.training.audit import audit
from p2pnet.training.audit.audited_run import Audit, AuditedRun
from p2pnet.training.batches import validate_batch
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.network_data import NetworkData
from p2pnet.v1 import common_pb2
from p2pnet.verification.attempts import TensorOrder
from p2pnet.verification.step_verification import StepVerification

virtual = pytest.mark.runs_on("virtual asyncio")

STEPS = 2
CORRUPTIONS = first(["larger", "held", "one-off", "gradients", "random", "zeros", "stale"], 1)


def quarantined(swarm: MemorySwarm) -> list[str]:
    return sorted(set(swarm.names([event["peer"] for event in swarm.emitted("condemned")])))


@virtual
@pytest.mark.parametrize(
    "settings", first([{"lanes": 2, "clip_norm": 0.1}, {}, {"lanes": 3}], 1), ids=str
)
@pytest.mark.parametrize("rounds_alike", [True, False])
@pytest.mark.medium
async def test_correct_hosts_agree(
    tmp_path: Path, settings: dict[str, Any], rounds_alike: bool
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await emulate_rounding(swarm, **({} if rounds_alike else {"b": "exact"}))
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, 1, check="all", **settings)
        trained = await train(session, network, STEPS)
        assert (swarm.emitted("disputed"), trained.recoveries) == ([], [])
        repeated = [e for e in swarm.emitted("repeated") if rounds_alike or "within_rounding" in e]
        assert {event["step"] for event in repeated} == {1, 2}
        assert not rounds_alike or trained.digest == reference_digest(STEPS, **settings)


@virtual
@pytest.mark.parametrize("corruption", CORRUPTIONS)
@pytest.mark.parametrize("rounds_alike", [True, False])
@pytest.mark.more
@pytest.mark.ci_cases(
    "True-larger",
    "False-held",
    "True-one-off",
    "False-gradients",
    "True-random",
    "False-zeros",
    "True-stale",
)
async def test_faulty_host_is_quarantined(
    tmp_path: Path, corruption: str, rounds_alike: bool
) -> None:
    async with MemorySwarm(tmp_path, "abcd" if rounds_alike else "ad") as swarm:
        await emulate_rounding(swarm, **({} if rounds_alike else {"d": "exact"}))
        session, settings = MemorySession(swarm), {"lanes": 3, "replicas": 2}
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: (corruption, 1))
        network = await submit(
            session, swarm["a"].peer_id, len(swarm.nodes), check="auto", **settings
        )
        trained = await train(session, network, STEPS)
        assert quarantined(swarm) == ["d"]
        weights = await fetch_weights(session, network, trained.done.states)
        np.testing.assert_equal(weights, reference_weights(STEPS, lanes=3))


async def audited(session: Any, network: Any, steps: list[int], **settings: Any) -> Audit:
    handle = NetworkHandle(SimpleNamespace(session=session), network)
    handle._graph = packed_graph(**settings)
    run = AuditedRun(NetworkData(handle), await recognize(lambda epoch: map(batch, steps)))
    return await audit.audit(run, (0, len(steps)))


@virtual
@pytest.mark.medium
async def test_audit_refuses_commits_that_had_no_tiles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnet.log.new_entries.PROTOCOL_VERSION", 0)  # as before 0.7.0
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, 1)
        await train(session, network, STEPS)
        with pytest.raises(UsageError, match=r"earlier rules.*p2pnet 0\.6\.0 can"):
            await audited(session, network, [1, 2])


@virtual
@pytest.mark.parametrize("corruption", ["", *CORRUPTIONS])
@pytest.mark.medium
async def test_audit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, corruption: str) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(InlineCompute, "fingerprint_of", lambda self, device: "alike")
    monkeypatch.setattr(StepVerification, "_is_due", lambda *args, **named: False)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, settings = MemorySession(swarm), {"check": "auto", "lanes": 2}
        swarm["b"].host.faults.make_runner = faulty_runner(lambda: (corruption, 1))
        network = await submit(session, swarm["a"].peer_id, 1, **settings)
        await train(session, network, STEPS)
        found = await audited(session, network, [1, 2], **settings)
        if corruption:
            assert (found.wrong_steps, found.host) == ((1, 1), swarm["b"].peer_id)
            return
        assert found.verdict == "same"
        other = await audited(session, network, [1, 4], **settings)
        assert (other.host, other.why) == ("", "it was trained on other batches than these")


@pytest.mark.parametrize("settings", [{}, {"max_length": 0, "micro_batches": 2}], ids=str)
def test_one_wrong_input_excuses_the_sum(settings: dict[str, Any]) -> None:
    order, right = TensorOrder(packed_graph(**settings)), b"right"

    def is_at_fault(got: list[str], made: list[str]) -> bool:
        wrong = (dict.fromkeys(names, b"wrong") for names in (got, made))
        statement = Statement("host", *wrong, "", common_pb2.Signed())  # type: ignore[call-arg]
        return order.is_at_fault(statement, dict.fromkeys((*got, *made), right))

    assert not is_at_fault(["1/embed"], ["1/place", "place+0+0-1", "place|", "0%"])
    assert is_at_fault(["1/embed"], ["0/place"])
    assert is_at_fault(["1/place/0"], ["1/place"])
    assert is_at_fault([], ["place+0+0-1"])


def test_verified_step_has_a_limit() -> None:
    tokens = np.ones((PACKS_MAX + 1, 16), int)
    validate_batch(packed_graph(), tokens, tokens)
    with pytest.raises(UsageError, match="use a smaller batch size"):
        validate_batch(packed_graph(check="auto"), tokens, tokens)
