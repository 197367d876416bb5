"""A community's name means its latest release, and no network shadows it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_answers import Club, Outsider, a_club
from memory_swarm import NOTICE_S
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.client import submission
from p2pnet.client.networks import NetworkInfo
from p2pnet.errors import NotFoundError, UnreachableError

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def strangers_network(club: Club, name: str) -> NetworkInfo:
    node = club.swarm.add("outside")
    node.joined = None
    session, graph = Outsider(club.swarm, "stranger"), small_graph(name=name)
    return await submission.submit(session, graph, keypair_of("stranger"), {}, node.peer_id)


async def test_name_means_the_latest_release_or_that_of_a_step(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        find = club.governor.find
        with pytest.raises(NotFoundError, match=r"none yet: .* add a model with `p2pnet import`"):
            await find("club")
        await club.submit("base", 1)
        with pytest.raises(NotFoundError, match=r"none yet: .* use base$"):
            await find("club")
        for step in (2, 3):
            made, found = await club.release(step), await find("club")
            assert (found.network_id, found.release.step) == (made.network_id, step)
        assert (await find("club@2")).name == "model-2"
        assert (await find(found.charter)).network_id == made.network_id
        with pytest.raises(NotFoundError, match="no step 7, but step 2, 3"):
            await find("club@7")
        with pytest.raises(NotFoundError, match="--step chooses a release"):
            await find("base@2")
        with pytest.raises(NotFoundError, match="use 'club' for the community's latest release"):
            await find("Club")

        club.swarm.kill(club.swarm["a"].peer_id)
        await asyncio.sleep(2 * NOTICE_S)
        for key in [
            key for key, held in club.swarm.records.items() if club.swarm["a"].peer_id in held
        ]:
            del club.swarm.records[key]
        for name in ("club", "base"):
            with pytest.raises(UnreachableError, match="the trusted nodes of club are offline"):
                await find(name)


async def test_strangers_network_does_not_shadow_the_name(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_club(tmp_path) as club:
        release, outsider = await club.release(2), Outsider(club.swarm, "user")
        with pytest.raises(NotFoundError, match="community club, give its link as --bootstrap"):
            await outsider.find("club")
        theirs = await strangers_network(club, "club")
        assert (await club.governor.find("club")).network_id == release.network_id
        assert (await outsider.find("club")).network_id == theirs.network_id
        assert "club is a network that anybody may have submitted" in caplog.text


async def test_strangers_network_does_not_shadow_the_id(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        release, charter_id = await club.release(2), club.swarm.community.community_id
        await strangers_network(club, charter_id)
        found = await Outsider(club.swarm, "user").find(charter_id)
        assert found.network_id == release.network_id


async def test_network_whose_name_only_looks_like_an_id_is_found(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        theirs = await strangers_network(club, "ab" * 16)
        assert (await Outsider(club.swarm, "user").find("ab" * 16)).network_id == theirs.network_id
