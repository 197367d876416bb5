"""Members cannot keep the trusted nodes busy with loading superseded networks."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_club import UNUSED_S, founded, hosted, loss, release
from job_swarm import data

from p2pnet.errors import P2PNetError
from p2pnet.orchestrator import stored_networks

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def test_a_load_needs_permission_and_an_export_needs_no_load(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        for number in (1, 2):
            await release(club, f"w{number}", 0.02 * number)
        await club.founder.propose(access={"infer": "owner"})
        await asyncio.sleep(UNUSED_S)
        before = await hosted(club)
        for name in ("w1", "club@v1"):
            with pytest.raises(P2PNetError, match="may use it"):
                await loss(club, name)
            assert await (await club.bob.network(name)).digest()
        assert await hosted(club) == before


async def test_members_share_a_few_loads_and_governors_have_no_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_networks, "MEMBER_LOADS_MAX", 1)
    monkeypatch.setattr(stored_networks, "MEMBER_LOADS_WINDOW_S", UNUSED_S)
    async with founded(tmp_path, "a") as club:
        for number in (1, 2):
            await release(club, f"w{number}", 0.02 * number)
        await asyncio.sleep(UNUSED_S)
        expected = await loss(club, "club@v1")
        with pytest.raises(P2PNetError, match="try again in"):
            await loss(club, "w1")
        assert await loss(club, "club@v1") == expected
        assert (await (await club.founder.network("w1")).evaluate(data()))["loss"] == expected
        await asyncio.sleep(UNUSED_S)
        assert await loss(club, "w1") == expected
