"""What a governor submits belongs to the community, and needs only its trusted nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from communities import amended
from memory_client import InMemory, MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import SMALL, small_graph, submit

from p2pnet.base.clock import wall_ms
from p2pnet.client import auto_settings, ownership, submission
from p2pnet.client.networks import NetworkInfo, access_of
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.errors import NotFoundError, RefusedError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.network_json import status_json
from p2pnet.log.entries import parse_entry
from p2pnet.log.governed import governed
from p2pnet.records import credentials
from p2pnet.records.community import Community
from p2pnet.records.manifest import Terms, open_manifest
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.vnode.hosting.tenancy_shell import why_untrusted_hosts

pytestmark = pytest.mark.runs_on("virtual asyncio")

OWNER = keypair_of("owner")
VOLUNTEERS = "xyz"
WEIGHTS = {
    "fc1": encode_state(
        {PARAM + "weight": np.ones((8, 6), np.float32), PARAM + "bias": np.ones(8, np.float32)}, 0
    )
}


@asynccontextmanager
async def club(
    path: Path, trusted: str, **terms: Any
) -> AsyncIterator[tuple[MemorySwarm, MemorySession]]:
    """A community of these trusted nodes and three volunteers, and its governor's session."""
    async with MemorySwarm(path, trusted + VOLUNTEERS) as swarm:
        swarm.found(trusted, **terms)
        swarm.also[keypair_of("client").peer_id] = (OWNER.peer_id,)
        yield swarm, MemorySession(swarm)


async def with_weights(session: MemorySession, **options: Any) -> NetworkInfo:
    return await submission.submit(session, small_graph(), OWNER, WEIGHTS, **options)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(600):
        while not condition():  # noqa: ASYNC110, in virtual time
            await asyncio.sleep(0.5)


async def ready(session: MemorySession, network: NetworkInfo, after_term: int = 0) -> Any:
    async with asyncio.timeout(600):
        while True:
            status = await session.status(network)
            if status.state == "ready" and status.term > after_term:
                return status
            await asyncio.sleep(1)


async def peers_in_log(swarm: MemorySwarm, network: NetworkInfo) -> set[str]:
    """The names of all orchestrators, log replicas, hosts and holders that the log has had."""
    found: set[str] = set()
    for entry in map(parse_entry, (await swarm.log_of(network.network_id)).entries):
        refs = (*entry.claim.genesis.states.values(), *entry.commit.states.values())
        found |= {
            *entry.log_replicas,
            *entry.claim.hosts,
            *(p for ref in refs for p in ref.holders),
        }
    return set(swarm.names(sorted(found)))


def vouch_for(swarm: MemorySwarm, name: str, valid_s: int, by: str = "owner") -> None:
    issued = credentials.issue(keypair_of(by), swarm[name].peer_id, wall_ms(), valid_s * 1000)
    swarm[name].credentials = (issued.SerializeToString(),)


@pytest.mark.parametrize("trusted", ["a", "ab", "abc", "abcde", "abcdefghi"])
async def test_network_lives_on_the_trusted_nodes(tmp_path: Path, trusted: str) -> None:
    async with club(tmp_path, trusted) as (swarm, session):
        network = await with_weights(session)
        manifest, community = open_manifest(network.manifest), swarm.community
        assert manifest.community == community.community_id
        assert tuple(manifest.orchestrators) == tuple(manifest.log_replicas) == community.trusted
        states = await session.snapshot(network)
        assert {len(ref.holders) for ref in states.values()} == {min(len(trusted), 5)}
        assert await peers_in_log(swarm, network) == set(trusted)
        for name in VOLUNTEERS:
            assert not swarm[name].log_replica.histories()
            assert not list(swarm[name].store.written_at())


async def test_charter_governs_access_from_the_first_entry(tmp_path: Path) -> None:
    async with club(tmp_path, "a") as (swarm, session):
        network = await submit(session, "", hosts_min=0)
        history = await swarm.log_of(network.network_id)
        assert len(history.entries) == 1
        assert governed(history.access).newest == swarm.community.charter
        status = await session.status(network)
        graph = from_json(status.graph)
        assert graph.access.shown() == {"train": "owner", "infer": "anyone", "export": "anyone"}
        assert access_of(status, graph).governors == swarm.community.governors


@pytest.mark.medium
async def test_any_two_of_five_trusted_nodes_may_fail(tmp_path: Path) -> None:
    async with club(tmp_path, "abcde") as (swarm, session):
        network = await with_weights(session)
        states = await session.snapshot(network)
        for _ in range(2):
            status = await session.status(network)
            swarm.kill(status.orchestrator)
            await ready(session, network, status.term)
            await asyncio.sleep(120)  # long enough for other networks to replace a log replica
        history = await swarm.log_of(network.network_id)
        assert history.log_replicas == swarm.community.trusted
        assert await session.fetch((await session.snapshot(network))["fc1"], "")
        assert history.states["fc1"].digest == states["fc1"].digest
        assert await peers_in_log(swarm, network) == set("abcde")


@pytest.mark.parametrize("back", ["abc", "cde"])
@pytest.mark.more
async def test_any_majority_continues_after_all_have_left_in_turn(
    tmp_path: Path, back: str
) -> None:
    async with club(tmp_path, "abcde") as (swarm, session):
        network = await with_weights(session, orchestrator=swarm["a"].peer_id)
        await session.snapshot(network)
        for node in (swarm[name] for name in "abcde"):
            node.leave(lambda node=node: swarm.kill(node.peer_id))
            await until(lambda node=node: node.dead)
            await asyncio.sleep(60)
        swarm.records.clear()
        for name in back:
            swarm.restart(swarm[name].peer_id)
        await asyncio.sleep(60)
        status = await ready(session, await session.find("small"))
        assert swarm.names([status.orchestrator])[0] in back
        assert await session.fetch(status.states["fc1"], "")
        assert await peers_in_log(swarm, network) == set("abcde")


async def test_host_with_a_credential_holds_nothing_and_is_dropped_when_it_ends(
    tmp_path: Path,
) -> None:
    async with club(tmp_path, "a") as (swarm, session):
        vouch_for(swarm, "x", 100)
        vouch_for(swarm, "y", 100, by="stranger")
        network = await with_weights(session, terms=Terms(hosts_min=2))
        status = await session.status(network)
        assert set(swarm.names([row.host for row in status.locations])) == {"a", "x"}
        states = await session.snapshot(network)
        assert {tuple(swarm.names(ref.holders)) for ref in states.values()} == {("a",)}
        await asyncio.sleep(105)
        status = await session.status(network)
        assert status.state == "ready"
        assert set(swarm.names([row.host for row in status.locations])) == {"a"}


async def test_error_says_that_only_trusted_nodes_count(tmp_path: Path) -> None:
    async with club(tmp_path, "a") as (swarm, session):
        swarm["a"].advertised_bytes = 1000
        plan = await auto_settings.plan(session, small_graph(), 4)
        untrusted = [row["peer_id"] for row in plan["rejected"] if "not trusted" in row["reason"]]
        assert sorted(swarm.names(untrusted)) == list(VOLUNTEERS)
        for states in (WEIGHTS, {}):  # refused by the client, and by the orchestrator
            with pytest.raises(UsageError, match=r"^`p2pnet join --memory .* only trusted nodes"):
                await submission.submit(session, small_graph(), OWNER, states)


async def test_contradictions_are_refused_before_anything_is_stored(tmp_path: Path) -> None:
    async with club(tmp_path, "abc") as (swarm, session):
        x, a = swarm["x"].peer_id, swarm["a"].peer_id
        for options, why in (
            ({"terms": Terms(allow=(x,))}, "leave out --allow"),
            ({"terms": Terms(allow=(a,))}, "leave out --allow"),
            ({"orchestrator": x}, "is not a trusted node of club"),
            ({"state_url": "file:///states"}, "on its trusted nodes, not in file:///states"),
        ):
            with pytest.raises(UsageError, match=why):
                await with_weights(session, **options)
        with pytest.raises(UsageError, match="only the governors of club may submit"):
            await submission.submit(session, small_graph(), keypair_of("stranger"), WEIGHTS)
        with pytest.raises(UsageError, match="means its latest release"):
            await submission.submit(session, small_graph(name="club"), OWNER, WEIGHTS)
        for name in "bc":
            swarm.kill(swarm[name].peer_id)
        await asyncio.sleep(30)
        with pytest.raises(UsageError, match="needs 2 of its 3 trusted nodes online, but has 1"):
            await with_weights(session)
        swarm.community = Community(swarm.community.community_id)
        for call in (lambda: with_weights(session), lambda: session.find("small")):
            with pytest.raises(UsageError, match="has not been found yet"):
                await call()
        assert not list(swarm["a"].store.written_at())


async def test_client_refuses_what_the_charter_decides(tmp_path: Path) -> None:
    async with club(tmp_path, "a") as (swarm, _), InMemory(swarm, tmp_path) as client:
        client.owner = lambda: OWNER
        in_rounds = {**SMALL, "cut_every": 5, "rounds": {"steps": 5}}
        for spec, options, why in (
            (SMALL, {"access": {"train": "anyone"}}, r"decides who may train \(owner\)"),
            ({**SMALL, "access": {"train": "anyone"}}, {}, "decides who may train"),
            (SMALL, {"access": {"infer": "owner"}}, "decides who may infer"),
            (SMALL, {"charter": "0" * 32}, "leave out --charter"),
            (in_rounds, {"check": "auto"}, "decides how rounds are verified"),
            (in_rounds, {"check": "off"}, "decides how rounds are verified"),
        ):
            with pytest.raises(UsageError, match=why):
                await client.submit(spec, **options)
        agreeing = {**SMALL, "access": {"infer": "anyone"}}
        network = await client.submit(agreeing, charter=swarm.community.community_id)
        assert (await client.submit(SMALL, exist_ok=True)).info.manifest == network.info.manifest
        shown = status_json(await network.status())
        assert (shown["community"], shown["verified"]) == (swarm.community.community_id, False)
        assert "only the trusted nodes of club" in shown["verification"]


async def test_host_refuses_a_claim_that_names_an_untrusted_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with club(tmp_path, "a") as (swarm, session):
        network = await with_weights(session)
        why = partial(why_untrusted_hosts, swarm["a"], network.manifest)
        hosts = [swarm[name].peer_id for name in "ax"]
        assert "neither trusts peer" in why(hosts)
        vouch_for(swarm, "x", 100)
        assert not why(hosts)

        monkeypatch.setattr(Community, "may_host", lambda *_: True)
        swarm["x"].credentials = ()
        with pytest.raises(UsageError, match="cannot be placed"):
            await submit(session, "", name="spread", hosts_min=3)
        assert not [row for name in VOLUNTEERS for row in swarm[name].host.hosted()]


async def test_hosts_free_an_ended_network_without_its_orchestrator(tmp_path: Path) -> None:
    async with club(tmp_path, "abc") as (swarm, session):
        network = await submit(session, swarm["a"].peer_id, hosts_min=3)
        for name in "ab":
            swarm.kill(swarm[name].peer_id)
        await asyncio.sleep(30)
        assert swarm["c"].host.hosted()
        swarm.adopt(amended(swarm.community, OWNER, distrust=(swarm["a"].peer_id,)))
        await asyncio.sleep(15)
        assert not swarm["c"].host.hosted()
        assert (await session.look_up("small", ended=True)).network_id == network.network_id


class Outsider(MemorySession):
    def joined(self) -> Policy:
        return SWARM_POLICY


async def test_outsider_neither_takes_nor_shadows_a_name(tmp_path: Path) -> None:
    async with club(tmp_path, "abc") as (swarm, session):
        outsider, stranger = Outsider(swarm, "outsider"), keypair_of("stranger")
        with pytest.raises(UsageError, match="work only for their community"):
            await submission.submit(outsider, small_graph(), stranger, {})
        for name in VOLUNTEERS:
            swarm[name].joined = None
        theirs = await submission.submit(outsider, small_graph(), stranger, WEIGHTS)
        await outsider.snapshot(theirs)
        assert await peers_in_log(swarm, theirs) == set(VOLUNTEERS)
        assert await session.look_up("small") is await session.look_up(theirs.network_id) is None

        ours = await with_weights(session)
        named_like_its_id = small_graph(name=ours.network_id)
        outsider.look_up = lambda name: asyncio.sleep(0)  # it does not care that this is taken
        await submission.submit(outsider, named_like_its_id, stranger, {})
        for is_recorded in (True, False):
            if not is_recorded:
                swarm.records.clear()
            for name in ("small", ours.network_id):
                found = await session.locate(await session.find(name))
                assert (found.network_id, found.orchestrator) == (
                    ours.network_id,
                    ours.orchestrator,
                )
            assert [row["network_id"] for row in await session.networks()] == [ours.network_id]


async def test_network_ends_with_its_trusted_nodes_and_its_continuation_has_its_name(
    tmp_path: Path,
) -> None:
    async with club(tmp_path, "a") as (swarm, session):
        old = await with_weights(session)
        states = await session.snapshot(old)
        swarm.adopt(amended(swarm.community, OWNER, trust=(swarm["x"].peer_id,)))
        await asyncio.sleep(5)
        assert not swarm["a"].orchestrator.names()
        assert not swarm["a"].host.usage.vnodes
        assert await session.networks() == []
        assert (await session.look_up("small", ended=True)).network_id == old.network_id
        for call in (lambda: with_weights(session), lambda: session.find("small")):
            with pytest.raises(UsageError, match="still on the former trusted nodes"):
                await call()
        terms = Terms(predecessors=(old.network_id,))
        new = await submission.submit(session, small_graph(), OWNER, {}, terms=terms, kept=states)
        for ended in (False, True):
            assert (await session.look_up("small", ended=ended)).network_id == new.network_id

        await ownership.cancel(session, new, OWNER)  # the name is free, despite the first log
        swarm.records.clear()
        with pytest.raises(NotFoundError):
            await session.find("small")
        assert len((await with_weights(session)).lineage) == 1


async def test_restricted_states_are_for_governors_and_all_trusted_nodes(tmp_path: Path) -> None:
    async with club(tmp_path, "abc", access={"export": "owner"}) as (swarm, session):
        network = await with_weights(session)
        state = (await session.snapshot(network))["fc1"]
        for name in ("client", *"abc"):  # one of them orchestrates, and at most one other hosts
            assert await MemorySession(swarm, name).fetch(state, "")
        with pytest.raises(RefusedError, match="only the governors of small may have its weights"):
            await MemorySession(swarm, "x").fetch(state, "")
