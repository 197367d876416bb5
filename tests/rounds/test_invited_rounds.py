"""Seats and bans decide who trains in a community's rounds."""

from __future__ import annotations

from pathlib import Path

import pytest
from community_rounds import (
    cheat,
    community,
    counted,
    quarantined,
    rows,
    standings,
    start_job,
    train,
    trainers,
)
from invited_machines import ban, claim, invite, revoke
from job_swarm import ended

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.more
async def test_each_seat_behind_one_address_has_its_own_standing(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        for number, name in enumerate("wxyz", 1):
            swarm.add(name, ip=f"9.9.9.{number}")
        cheat(swarm["x"], "with-standing")
        secret = await invite(swarm, 3)
        assert [await claim(swarm, secret, name) for name in "xy"] == ["SEATED"] * 2
        network = await start_job(swarm)
        await ended(network)
        found = await standings(swarm, network)
        assert (quarantined(swarm), found["y"]) == (["x"], "standing")
        (left_out,) = (name for name in "wz" if found[name] == "none")

        assert await claim(swarm, secret, left_out) == "SEATED"
        assert await claim(swarm, secret, "the cheater's new key") == "FULL"
        await train(network)
        assert trainers(swarm, -5) == "awyz"

        await revoke(swarm)
        await train(network, 2)
        assert len(trainers(swarm, -2)) == 2, "the subnet has one standing again"


@pytest.mark.release
async def test_a_ban_during_a_job_frees_the_subnet_and_can_be_lifted(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        swarm.add("x", ip="9.9.9.1")
        network = await start_job(swarm)
        await swarm.until(lambda: "ax" in counted(swarm))
        await ban(swarm, "x")
        await ended(network)
        assert counted(swarm)[-1] == "a"
        swarm.add("y", ip="9.9.9.2")
        await train(network, 3)
        assert counted(swarm)[-1] == "ay"
        assert (await rows(swarm, network))["x"]["why"] == "a governor has banned it"

        await ban(swarm, "y")
        await ban(swarm, "x", lift=True)
        await train(network, 3)
        assert counted(swarm)[-1] == "ax"
