"""Prompts stay where their user was told, until the user allows other hosts for all programs."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from community_answers import Club, X, a_club, factor, graph_of, router_of
from own_node import SIZE_BYTES, asking, loaded, session_of

from p2pnet.base.owned_files import is_dedicated
from p2pnet.client.inference.chat_lookup import find_for_chat
from p2pnet.client.inference.prompt_choice import PromptChoice, store_choice
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.errors import ResourceError
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference.release_follower import RELEASE_EVERY_S
from p2pnet.vnode.inference.serving import SERVING_LEASE_S_MAX

pytestmark = pytest.mark.runs_on("virtual asyncio")

REFUSAL = r"must stay on this machine.*--no-local"


async def pause(club: Club, member: str) -> None:
    host = club.swarm[member].host
    host.drain()
    host.pause()
    host.drop_all()
    await asyncio.sleep(1)


@pytest.mark.parametrize("member", ["x", "a"], ids=["volunteer", "trusted"])
@pytest.mark.parametrize("has_chatted", [True, False])
async def test_paused_node_answers_only_its_own_user(
    tmp_path: Path, member: str, has_chatted: bool
) -> None:
    async with a_club(tmp_path) as club:
        network = await club.release(2)
        router = await asking(club, member)
        if has_chatted:
            await factor(router)
        await pause(club, member)
        assert not loaded(club, member)
        assert await factor(router) == 2
        assert club.saw_inputs() == {member}
        assert "your prompts do not leave it" in await router.who_answers()
        assert not club.swarm[member].host.serving
        if member == "a":
            at = dict.fromkeys(network.vnodes, (club.swarm["a"].peer_id, SERVED_TERM))
            other = InferenceRouter(session_of(club, "y"), network, graph_of(network.name), at=at)
            with pytest.raises(TransientError, match="has paused"):
                await other.try_once({"x": X})
        await asyncio.sleep(SERVING_LEASE_S_MAX + 1)
        assert not loaded(club, member), "its owner gets the memory back"


@pytest.mark.parametrize("has_chatted", [True, False])
async def test_lack_of_memory_fails_until_other_hosts_are_allowed(
    tmp_path: Path, has_chatted: bool
) -> None:
    async with a_club(tmp_path) as club:
        memory = club.swarm.add("m", memory_limit_bytes=SIZE_BYTES).host._memory
        await club.release(2)
        router = await asking(club, "m")
        if has_chatted:
            await factor(router)
        assert memory.reserve(Use.ROUNDS, "tuned", SIZE_BYTES, lambda: None)
        with pytest.raises(ResourceError, match=REFUSAL):
            await factor(router)
        assert club.saw_inputs() <= {"m"}
        await store_choice(session_of(club, "m"), False)  # in another program
        assert await factor(router) == 2
        assert club.saw_inputs() == {"a"}
        await store_choice(session_of(club, "m"), True)
        with pytest.raises(ResourceError, match=REFUSAL):
            await factor(router)
        assert not club.saw_inputs()


async def test_release_that_no_longer_fits_does_not_move(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.release(2)
        await factor(await asking(club, "x"))
        await club.release(3)
        club.swarm.add("m", memory_limit_bytes=SIZE_BYTES - 1)  # x, restarted with less --memory
        session = session_of(club, "m")
        session.prompt_choices = session_of(club, "x").prompt_choices
        with pytest.raises(ResourceError, match=REFUSAL):
            await factor(router_of(session, await session.find("club")))
        assert club.saw_inputs() == {"x"}


async def test_earlier_release_answers_while_a_paused_node_lacks_the_new_one(
    tmp_path: Path,
) -> None:
    async with a_club(tmp_path) as club:
        club.start("x")
        await club.release(2)
        await factor(await asking(club, "x"))
        await pause(club, "x")
        await club.release(3)
        await asyncio.sleep(2 * RELEASE_EVERY_S)
        session = session_of(club, "x")
        assert await factor(router_of(session, await find_for_chat(session, "club"))) == 2
        assert club.saw_inputs() == {"x"}


async def test_imported_model_stays_here_after_the_first_release(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        base, other = await club.submit("base", 5), await club.submit("other", 7)
        session = session_of(club, "x")
        choice = PromptChoice(session.prompt_choices, club.swarm.community.community_id)
        choice.note_run(replace(base, may_be_held=True))
        await club.release(2)
        assert await factor(await asking(club, "x", "base")) == 5
        assert club.saw_inputs() == {"x"}
        assert not choice.keeps_local(other, could_run=False)


async def test_choice_holds_for_one_community_and_a_damaged_one_allows_nothing(
    tmp_path: Path,
) -> None:
    folder, ours, theirs = tmp_path / "prompts", "a" * 32, "b" * 32
    PromptChoice(folder, ours).choose(local=False)
    assert PromptChoice(folder, ours).read() is False
    assert PromptChoice(folder, theirs).read() is None
    assert is_dedicated(tmp_path)
    (folder / ours).write_bytes(b"hos")
    assert PromptChoice(folder, ours).read() is True
