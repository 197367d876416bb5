"""A member with room runs its community's release for its own user, and for nobody else."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_answers import X, a_club, factor, graph_of
from memory_client import MemorySession
from own_node import SIZE_BYTES, asking, loaded, session_of, stored

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client.inference.own_node import OWN_NODE_RETRY_S
from p2pnet.client.inference.prompt_choice import store_choice
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.release_checks import committed
from p2pnet.errors import ForgedError, ResourceError
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference.own_release import WANTED_S
from p2pnet.vnode.inference.release_follower import RELEASE_EVERY_S, RELOAD_AFTER_S
from p2pnet.vnode.inference.serving import SERVING_LEASE_S_MAX

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_prompts_stay_on_a_member_that_answers_nobody_else(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        network = await club.release(2)
        club.start("x")
        await asyncio.sleep(60)
        assert (loaded(club, "x"), stored(club, "x")) == ([], 0), "until its user asks"
        router = await asking(club, "x")
        assert await factor(router) == 2
        assert club.saw_inputs() == {"x"}
        assert "your prompts do not leave it" in await router.who_answers()
        assert not club.swarm["x"].host.serving

        at = dict.fromkeys(network.vnodes, (club.swarm["x"].peer_id, SERVED_TERM))
        other = MemorySession(club.swarm, "y")
        stranger = InferenceRouter(other, network, graph_of(network.name), at=at)
        stranger._recipients._manifest.community = ""  # a client that would trust anybody
        with pytest.raises(TransientError, match="works only for the trusted nodes"):
            await stranger.try_once({"x": X})

        club.swarm.kill(club.swarm["a"].peer_id)
        await asyncio.sleep(2 * SERVING_LEASE_S_MAX)
        assert await factor(router) == 2, "it needs no trusted node any more"


async def test_export_reads_a_release_from_the_local_node_if_it_has_it(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2)
        await factor(await asking(club, "x"))
        for member, asked in (("x", {"x"}), ("y", {"y", "a"})):
            session = MemorySession(club.swarm, member)
            network = await session.find("club")
            _, states = await committed(session, network, graph_of(network.name))
            del club.swarm.sent_calls[:]
            assert (await fetch_weights(session, network, states))["one.weight"][0, 0] == 2
            sources = [call.to for call in club.swarm.sent_calls if call.method == "Blob/Get"]
            assert set(club.swarm.names(sources)) == asked


async def test_trusted_node_that_hosts_the_release_does_not_load_it_again(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2)
        assert await factor(await asking(club, "a")) == 2
        assert not club.swarm.emitted("serving")


@pytest.mark.parametrize("room_bytes", [SIZE_BYTES, 10 * SIZE_BYTES])
async def test_new_release_replaces_the_old_one(tmp_path: Path, room_bytes: int) -> None:
    async with a_club(tmp_path) as club:
        club.swarm.add("m", memory_limit_bytes=room_bytes)
        club.start("m")
        await club.release(2)
        assert await factor(await asking(club, "m")) == 2
        await club.release(3)
        await asyncio.sleep(3 * RELEASE_EVERY_S)
        assert "model-2" in loaded(club, "m"), "a reply may be in progress"
        await asyncio.sleep(SERVING_LEASE_S_MAX + RELOAD_AFTER_S)
        assert (loaded(club, "m"), stored(club, "m")) == (["model-3"], 2)
        assert await factor(await asking(club, "m")) == 3
        assert club.saw_inputs() == {"m"}


async def test_earlier_release_runs_here_only_while_it_is_used(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2)
        await club.release(3)
        assert await factor(await asking(club, "x", "club@2")) == 2
        assert club.saw_inputs() == {"x"}
        await asyncio.sleep(SERVING_LEASE_S_MAX + 1)
        assert (loaded(club, "x"), stored(club, "x")) == ([], 0)


async def test_unused_release_leaves_the_memory_and_is_followed_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert WANTED_S > 100
    monkeypatch.setattr("p2pnet.vnode.inference.own_release.WANTED_S", 100)
    async with a_club(tmp_path) as club:
        await club.release(2)
        await factor(await asking(club, "x"))
        club.start("x")
        await asyncio.sleep(101)
        assert (loaded(club, "x"), stored(club, "x")) == ([], 2)
        await club.release(3)
        await asyncio.sleep(2 * RELEASE_EVERY_S)
        assert (loaded(club, "x"), stored(club, "x")) == ([], 2)
        club.swarm.kill(club.swarm["a"].peer_id)
        assert await factor(await asking(club, "x")) == 3


@pytest.mark.parametrize(("room_bytes", "why"), [(0, "no memory"), (SIZE_BYTES - 1, "lacks the")])
async def test_member_without_room_asks_trusted_hosts(
    tmp_path: Path, room_bytes: int, why: str
) -> None:
    async with a_club(tmp_path) as club:
        club.swarm.add("m", memory_limit_bytes=room_bytes)
        await club.release(2)
        router = await asking(club, "m")
        assert await factor(router) == 2
        assert (club.saw_inputs(), stored(club, "m")) == ({"a"}, 0)
        said = await router.who_answers()
        assert "trusted hosts, which see your prompts" in said
        assert why in said


async def test_release_yields_and_returns_without_a_second_download(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_club(tmp_path) as club:
        host = club.swarm.add("m", memory_limit_bytes=SIZE_BYTES).host
        await club.release(2)
        router = await asking(club, "m")
        await factor(router)
        await store_choice(session_of(club, "m"), False)
        assert host._memory.reserve(Use.ROUNDS, "tuned", SIZE_BYTES, lambda: None)
        assert await factor(router) == 2
        assert "a" in club.saw_inputs()
        assert "trusted hosts answer, and see your prompts" in caplog.text
        host._memory.release(Use.ROUNDS, "tuned")
        await asyncio.sleep(OWN_NODE_RETRY_S)
        assert await factor(router) == 2
        assert not [call for call in club.swarm.sent_calls if call.method == "Blob/Get"]
        assert club.saw_inputs() == {"m"}


@pytest.mark.parametrize("name", ["club", "unreleased"])
async def test_local_inputs_fail_instead_of_leaving(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    async with a_club(tmp_path) as club:
        memory = club.swarm.add("m", memory_limit_bytes=SIZE_BYTES).host._memory
        await (club.release(2) if name == "club" else club.submit(name, 2))
        router = (await asking(club, "m", name)).local()
        assert await factor(router) == 2
        assert memory.reserve(Use.ROUNDS, "tuned", SIZE_BYTES, lambda: None)
        with pytest.raises(ResourceError, match=r"must stay on this machine.*lacks the memory"):
            await factor(router)
        memory.release(Use.ROUNDS, "tuned")
        assert await factor(router) == 2
        assert club.saw_inputs() == {"m"}
        assert "trusted hosts answer" not in caplog.text


async def test_weights_that_lack_the_charters_digest_are_not_run(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2, digest="ab" * 32)
        router = await asking(club, "x")
        with pytest.raises(ForgedError, match="lack the digest that its governors signed"):
            await router.try_once({"x": X})
        assert not loaded(club, "x")
        assert not club.saw_inputs()


async def test_held_release_answers_a_new_client_while_the_trusted_node_is_off(
    tmp_path: Path,
) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2)
        await factor(await asking(club, "x"))
        club.swarm.kill(club.swarm["a"].peer_id)
        host = club.swarm["x"].host
        host.pause()  # unloads it
        host.accept_again()
        await asyncio.sleep(SERVING_LEASE_S_MAX)
        for name in ("club", "club@v1"):
            assert await factor(await asking(club, "x", name)) == 2
        for member in "xy":
            found = await MemorySession(club.swarm, member).find("club")
            assert bool(found.held_graph) == (member == "x")
