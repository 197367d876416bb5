"""A community's inputs reach only trusted nodes and hosts with a governor's valid credential."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from background_serving import serve
from community_answers import LAYERS, Club, Outsider, X, a_club, factor, graph_of, router_of
from memory_client import MemorySession
from memory_swarm import NOTICE_S

from p2pnet.client.inference import batched
from p2pnet.client.inference.recipients import CHARTER_FRESH_S, Recipients
from p2pnet.client.inference.routing import TransientError
from p2pnet.errors import UnreachableError
from p2pnet.hops.refusals import STALE_TERM
from p2pnet.training.subgraphs import SubgraphCalls
from p2pnet.v1 import control_pb2, vnode_pb2
from p2pnet.v1.common_pb2 import Refusal
from p2pnet.vnode import router as hop_router

pytestmark = pytest.mark.runs_on("virtual asyncio")

CLIENTS = [MemorySession, Outsider]


def misled(session: MemorySession, *, serving: str = "", hosting: str = "") -> MemorySession:
    """Makes a session's node report that a peer serves every network, or hosts every VNode."""
    ask = session.ask_node

    async def ask_node(request: Any, timeout_s: float = 0.0) -> Any:
        reply = await ask(request)
        if isinstance(request, control_pb2.WhereIsRequest):
            reply.serving.extend(filter(None, [serving]))
            for row in reply.rows:
                row.peer_id = hosting or row.peer_id
        return reply

    session.ask_node = ask_node
    return session


async def ask_beside_a_pretender(club: Club, client: Any) -> set[str]:
    network = await club.submit("model", 3)
    router = router_of(misled(client(club.swarm, "user"), serving=club.swarm["x"].peer_id), network)
    assert [await factor(router) for _ in range(6)] == [3] * 6
    return club.saw_inputs()


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("credential", ["none", "a stranger's", "expired", "revoked", "another's"])
async def test_peer_that_claims_to_serve_gets_nothing(
    tmp_path: Path, client: Any, credential: str
) -> None:
    async with a_club(tmp_path) as club:
        match credential:
            case "a stranger's":
                club.vouch_for("x", by="stranger")
            case "expired":
                club.vouch_for("x", valid_s=1)
                await asyncio.sleep(2)
            case "revoked":
                club.vouch_for("x")
                await club.revoke("x")
                club.tell_revoked("x", to="a")
            case "another's":
                club.vouch_for("y")
                club.swarm["x"].credentials = club.swarm["y"].credentials
                club.swarm["y"].credentials = ()
        assert await ask_beside_a_pretender(club, client) == {"a"}


async def test_mutant_that_believes_member_records_sends_inputs_to_a_stranger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Recipients, "are_restricted", False)
    async with a_club(tmp_path) as club:
        assert "x" in await ask_beside_a_pretender(club, MemorySession)


async def test_outsider_without_the_charter_follows_the_manifest(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        club.swarm.records.clear()
        assert await ask_beside_a_pretender(club, Outsider) == {"a"}


@pytest.mark.parametrize("client", CLIENTS)
async def test_forged_allocation_gets_nothing(tmp_path: Path, client: Any) -> None:
    async with a_club(tmp_path) as club:
        network = await club.submit("model", 3)
        session = misled(client(club.swarm, "user"), hosting=club.swarm["x"].peer_id)
        with pytest.raises(TransientError, match="neither a trusted node"):
            await router_of(session, network).try_once({"x": X})
        with pytest.raises(TransientError, match="neither a trusted node"):
            await SubgraphCalls(session, network, graph_of("model")).forward("one", [X])
        assert not club.saw_inputs()


async def test_redirect_to_a_stranger_is_not_followed(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        network = await club.submit("model", 3)
        moved = Refusal(code=STALE_TERM, detail="moved", term=9, host=club.swarm["x"].peer_id)
        club.swarm["a"].answer_hop = lambda *_: (vnode_pb2.HopReply(refusal=moved), None)
        with pytest.raises(TransientError, match="neither a trusted node"):
            await router_of(club.governor, network).try_once({"x": X})
        assert club.saw_inputs() == {"a"}


@pytest.mark.parametrize("client", CLIENTS)
async def test_host_with_a_credential_answers_until_it_is_revoked(
    tmp_path: Path, client: Any
) -> None:
    async with a_club(tmp_path) as club:
        network = await club.submit("model", 3)
        club.vouch_for("x")
        async with serve(club.governor, network) as until:
            assert club.swarm.names((await until(1, 0)).peers) == ["x"]
            router = router_of(client(club.swarm, "user"), network)
            assert [await factor(router) for _ in range(4)] == [3] * 4
            assert club.saw_inputs() == {"a", "x"}
            await club.revoke("x")
            await asyncio.sleep(CHARTER_FRESH_S)
            assert [await factor(router) for _ in range(4)] == [3] * 4
            assert club.saw_inputs() == {"a"}
            assert "only trusted nodes and hosts with" in (await until(0, 0)).refused


@pytest.mark.parametrize("checks", [True, False], ids=["rule", "mutant"])
async def test_stage_forwards_nothing_to_a_host_that_it_knows_to_be_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checks: bool
) -> None:
    if not checks:
        monkeypatch.setattr(hop_router, "may_receive", lambda swarm, host: True)
    async with a_club(tmp_path) as club:
        club.vouch_for("x")
        club.vouch_for("y")
        club.swarm["a"].host.drain()
        club.swarm["a"].advertised_bytes = 0
        network = await club.submit("model", 3, hosts=2)
        rows = await club.governor.where_is(network, LAYERS)
        first, second = club.swarm.names([row.peer_id for row in rows])
        club.tell_revoked(second, to=first)
        router = router_of(club.governor, network)
        if checks:
            with pytest.raises(TransientError):
                await router.try_once({"x": X})
        else:
            await router.try_once({"x": X})
        assert (second in club.saw_inputs()) != checks


@pytest.mark.parametrize("client", CLIENTS)
async def test_one_sentence_says_that_no_trusted_node_is_up(tmp_path: Path, client: Any) -> None:
    async with a_club(tmp_path) as club:
        network = await club.submit("model", 3)
        session = misled(client(club.swarm, "user"), serving=club.swarm["x"].peer_id)
        club.swarm.kill(club.swarm["a"].peer_id)
        await asyncio.sleep(2 * NOTICE_S)
        (missing,) = (await batched.infer_all(router_of(session, network), {"x": X})).missing
        assert missing.reason.startswith("no trusted node of club is up, and prompts go to no")
        with pytest.raises(UnreachableError, match="no trusted node of club is up"):
            await Recipients(session, network.manifest).check_any_is_up()
        assert not club.saw_inputs()
