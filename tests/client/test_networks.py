"""A client's calls to networks while orchestrators fail and are replaced."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm, Records
from memory_wire import PendingCall, keypair_of
from small_network import batch, plain, plain_output, small_graph, submit, train

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import ownership, submission
from p2pnet.client import session as module
from p2pnet.client.inference.batched import infer_all
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.compute.state import model_digest
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.orchestrator.controller_shell import (
    CLOSED_TTL_S,
    PUBLISH_TIMEOUT_S,
    SETTLED_TTL_S_MAX,
)
from p2pnet.records.keyspace import name_key, network_key
from p2pnet.records.manifest import Terms, open_manifest
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.records_pb2 import Record

pytestmark = pytest.mark.runs_on("virtual asyncio")

OWNER = keypair_of("owner")


def submissions(swarm: MemorySwarm) -> list[PendingCall]:
    return [call for call in swarm.sent_calls if call.method == "Orchestrator/Submit"]


async def test_every_call_works_after_the_orchestrator_dies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 4)
        swarm.kill(swarm["a"].peer_id)
        status = await session.status(network)  # before the failure has been detected
        assert status.orchestrator != swarm["a"].peer_id
        assert status.committed_step == 4
        messages = [
            record.message for record in caplog.records if record.name.startswith("p2pnet.client")
        ]
        assert (
            len(
                [
                    message
                    for message in messages
                    if message.startswith("waiting for the orchestrator")
                ]
            )
            == 1
        )
        weights = await fetch_weights(session, network, await session.snapshot(network))
        assert model_digest(weights) == plain(4)[0]
        x, _ = batch(1)
        outcome = await infer_all(InferenceRouter(session, network, small_graph()), {"x": x})
        assert not outcome.missing
        assert outcome.output == pytest.approx(plain_output(4, x), rel=1e-5)
        rows = await session.where_is(network)
        assert swarm["a"].peer_id not in [row.peer_id for row in rows]
        assert (await session.find("small")).orchestrator == status.orchestrator
        trained = await train(session, network, 6, first=5)
        assert trained.digest == plain(6)[0]
        # The new orchestrator is looked up once, not on every call.
        asked = len([call for call in swarm.sent_calls if call.method == "Orchestrator/Lease"])
        await session.status(network)
        leases = [
            call
            for call in swarm.sent_calls[asked:]
            if call.method == "Orchestrator/Lease" and call.source == keypair_of("client").peer_id
        ]
        assert len({call.to for call in leases}) <= 5


async def test_submitted_network_is_in_the_dht_at_once(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        swarm.storing_s = 1.0
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        rows = await session.where_is(network)
        assert [row.vnode for row in rows] == list(network.vnodes)
        swarm.storing_s = 1e6  # a submission does not wait forever for the DHT
        began = swarm.loop.time()
        await submit(session, swarm["a"].peer_id, name="another")
        assert swarm.loop.time() - began < 2 * PUBLISH_TIMEOUT_S


async def test_stale_record_still_leads_to_the_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        for name in "bcde":
            stale = replace(network, orchestrator=swarm[name].peer_id, term=0)
            found = await MemorySession(swarm).locate(stale)
            assert (found.orchestrator, found.term) == (swarm["a"].peer_id, 1)
            assert (await MemorySession(swarm).status(stale)).name == "small"
        swarm.dht_answers = False  # a host or log replica knows the orchestrator
        found = await MemorySession(swarm).locate(stale)
        assert found.orchestrator == swarm["a"].peer_id


async def test_call_times_out_without_any_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        for peer_id in list(swarm.nodes):
            swarm.kill(peer_id)
        began = swarm.loop.time()
        with pytest.raises(UnreachableError, match="cannot reach"):
            await session.status(network)
        assert 0.9 < (swarm.loop.time() - began) / module.ASK_LIMIT_S < 1.5


async def test_only_the_owner_cancels_and_only_once(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        await submit(session, swarm["a"].peer_id)
        network = await session.find("small")
        with pytest.raises(UsageError, match="only its owner can cancel it"):
            await ownership.cancel(session, network, keypair_of("another"))
        with pytest.raises(UsageError, match="at most 200"):
            await ownership.cancel(session, network, OWNER, "x" * 201)
        assert (await session.status(network)).state == "ready"
        await ownership.cancel(session, network, OWNER, "it is done")
        for command in (
            session.status(network),
            session.snapshot(network),
            ownership.cancel(session, network, OWNER),
            MemorySession(swarm).status(replace(network, orchestrator=swarm["b"].peer_id)),
        ):
            with pytest.raises(UsageError, match="owner has closed small: it is done"):
                await command


@pytest.mark.more
async def test_name_of_a_cancelled_network_is_soon_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    makers: dict[bytes, Callable[[], Signed]] = {}
    keep = Records.keep

    async def noted(records: Records, key: bytes, make: Callable[[], Signed]) -> int:
        makers[key] = make
        return await keep(records, key, make)

    def ttl_s(key: bytes) -> int:
        """The TTL that the record would get if it were renewed now."""
        return Record.FromString(makers[key]().payload).ttl_s

    monkeypatch.setattr(Records, "keep", noted)
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        keys = name_key("small"), network_key(network.network_id)
        assert all(SETTLED_TTL_S_MAX > ttl_s(key) > CLOSED_TTL_S for key in keys)
        await asyncio.sleep(2 * SETTLED_TTL_S_MAX)
        assert [ttl_s(key) for key in keys] == [SETTLED_TTL_S_MAX] * 2, "it has held for long"
        await ownership.cancel(session, network, OWNER)
        await asyncio.sleep(PUBLISH_TIMEOUT_S)
        assert [ttl_s(key) for key in keys] == [CLOSED_TTL_S, CLOSED_TTL_S]


async def test_cancellation_reaches_a_new_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        swarm.kill(swarm["a"].peer_id)
        await ownership.cancel(session, network, OWNER)
        assert (await swarm.log_of(network.network_id)).closing is not None


async def test_terms_are_in_the_manifest_and_enforced(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        terms = Terms((swarm["b"].peer_id, swarm["c"].peer_id), hosts_max=2)
        network = await submission.submit(session, small_graph(), OWNER, {}, terms=terms)
        assert network.orchestrator in terms.allow
        status = await session.status(network)
        assert len({location.host for location in status.locations}) <= 2
        manifest = open_manifest(submissions(swarm)[0].request.manifest)
        assert len(manifest.log_replicas) == 5
        with pytest.raises(UsageError, match="not in the list of allowed ones"):
            await submission.submit(
                session, small_graph(name="second"), OWNER, {}, swarm["a"].peer_id, terms
            )


async def test_manifest_names_the_store(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/shared"
    async with MemorySwarm(tmp_path, "abc", state_url=url) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        manifest = open_manifest(submissions(swarm)[0].request.manifest)
        assert manifest.state_url == url
        assert not manifest.log_replicas
        assert (await train(session, network, 3)).digest == plain(3)[0]


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("method", ["Orchestrator/Submit", "PNode/Allocate", "LogReplica/Accept"])
@pytest.mark.more
async def test_orchestrator_failure_during_submission_leaves_one_network(
    tmp_path: Path, method: str, when: str
) -> None:
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        killed: list[str] = []

        def hook(call: PendingCall) -> None:
            if call.method == method and not killed:
                killed.append(swarm["a"].peer_id)
                swarm.kill(swarm["a"].peer_id)

        hooks: list[Any] = swarm.before if when == "before" else swarm.after
        hooks.append(hook)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        assert killed
        manifests = {call.request.manifest.payload for call in submissions(swarm)}
        assert len(manifests) == 1
        assert network.orchestrator != swarm["a"].peer_id
        assert (await session.find("small")).network_id == network.network_id
        assert (await train(session, network, 4)).digest == plain(4)[0]


async def test_empty_swarm_is_reported(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        with pytest.raises(UnreachableError):
            await submit(session, keypair_of("nobody").peer_id)
        for peer_id in list(swarm.nodes):
            swarm.kill(peer_id)
        await asyncio.sleep(5)
        with pytest.raises(UsageError, match="no peer of the swarm can be reached"):
            await submit(session, "")
