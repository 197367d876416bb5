"""A member keeps a model that answers, while it fetches the next one in the background."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from community_answers import OWNER, Club, a_club, factor, router_of
from memory_client import MemorySession
from memory_swarm import NOTICE_S
from own_node import SIZE_BYTES, asking, loaded, stored

from p2pnet.client import ownership
from p2pnet.client.inference.chat_lookup import find_for_chat
from p2pnet.client.inference.held_release import held_model
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference import serving
from p2pnet.vnode.inference.release_follower import RELEASE_EVERY_S
from p2pnet.vnode.inference.serving import IDLE_MODEL_S

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def chatting(club: Club) -> InferenceRouter:
    session = MemorySession(club.swarm, "m")
    return router_of(session, await find_for_chat(session, "club"))


async def held(club: Club) -> str:
    return (await held_model(MemorySession(club.swarm, "m"))).name


async def member_with_release(club: Club) -> Any:
    """Adds a member with memory for one release, whose user has asked model-2."""
    member = club.swarm.add("m", memory_limit_bytes=SIZE_BYTES)
    club.start("m")
    await club.release(2)
    assert await factor(await chatting(club)) == 2
    return member


async def test_old_release_answers_and_says_so_during_a_slow_download(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        member = await member_with_release(club)
        hold = member.blobs.hold

        async def slow_hold(*args: Any, **options: Any) -> None:
            await asyncio.sleep(25)
            await hold(*args, **options)

        member.blobs.hold = slow_hold
        await club.release(3)
        router = await chatting(club)
        assert await factor(router) == 2
        assert "has verified the new release, model-3" in await router.who_answers()
        assert (await MemorySession(club.swarm, "m").find("club")).name == "model-3"
        member.blobs.hold = hold
        await asyncio.sleep(25)
        assert await factor(await chatting(club)) == 3
        assert (club.saw_inputs(), stored(club, "m")) == ({"m"}, 2)


async def test_a_held_release_is_not_hashed_again_when_it_is_loaded(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        member = await member_with_release(club)
        member.host.pause()  # unloads it
        member.host.accept_again()
        with mock.patch.object(serving, "check_digest") as check_digest:
            assert await factor(await chatting(club)) == 2
        assert loaded(club, "m") == ["model-2"]
        check_digest.assert_not_called()


async def test_chat_waits_for_a_quick_download(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await member_with_release(club)
        await club.release(3)
        assert await factor(await chatting(club)) == 3
        assert club.saw_inputs() == {"m"}


@pytest.mark.parametrize("obstacle", ["wrong weights", "full disk", "pause"])
async def test_old_release_outlasts_a_failed_update(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, obstacle: str
) -> None:
    async with a_club(tmp_path) as club:
        member = await member_with_release(club)
        if obstacle == "full disk":
            member.store.room_bytes = lambda without: 0
        elif obstacle == "pause":
            member.host.pause()
        await club.release(3, digest="ab" * 32 if obstacle == "wrong weights" else "")
        await asyncio.sleep(6 * RELEASE_EVERY_S)
        warnings = [each.message for each in caplog.records if each.levelname == "WARNING"]
        assert sum("is not on this machine" in each for each in warnings) == (obstacle != "pause")
        club.swarm.kill(club.swarm["a"].peer_id)
        member.host.pause()  # unloads it
        member.host.accept_again()
        await asyncio.sleep(2 * NOTICE_S)
        assert await factor(await chatting(club)) == 2


@pytest.mark.parametrize("use", [Use.HOSTED, Use.ROUNDS, Use.TEXTS, Use.ACTIVATIONS])
async def test_following_takes_no_memory_from_other_work(tmp_path: Path, use: Use) -> None:
    async with a_club(tmp_path) as club:
        memory = (await member_with_release(club)).host._memory
        assert not memory.room_bytes(Use.ACTIVATIONS), "it is in use"
        await asyncio.sleep(IDLE_MODEL_S + 2 * RELEASE_EVERY_S)
        assert memory.reserve(use, "job", SIZE_BYTES, lambda: None)
        await club.release(3)
        await asyncio.sleep(3 * RELEASE_EVERY_S)
        assert (await held(club), loaded(club, "m")) == ("model-3", [])
        assert memory.size_bytes(use, "job") == SIZE_BYTES
        memory.release(use, "job")
        club.swarm.kill(club.swarm["a"].peer_id)
        assert await factor(await asking(club, "m")) == 3


async def test_pruned_release_answers_until_it_is_replaced(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        member = await member_with_release(club)
        old = await club.governor.find("club")
        member.host.pause()
        await club.release(3)
        await ownership.cancel(club.governor, old, OWNER)
        await asyncio.sleep(RELEASE_EVERY_S)
        await member.run(member.blobs.reclaimer._sweep())
        club.swarm.kill(club.swarm["a"].peer_id)
        member.host.accept_again()
        await asyncio.sleep(2 * NOTICE_S)
        assert await factor(await chatting(club)) == 2


async def test_member_that_leaves_the_community_deletes_its_release(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        (await member_with_release(club)).joined = None
        await asyncio.sleep(2 * RELEASE_EVERY_S)
        assert stored(club, "m") == 0
