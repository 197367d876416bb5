"""The charter decides whether registered machines are sampled, and releases say if they were."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from community_club import Club, founded
from invited_machines import claim
from job_swarm import ended
from round_jobs import BATCH, ROUNDS, data
from small_network import SMALL

from p2pnet import AsyncNetwork
from p2pnet.bootstrap.link import parse_link
from p2pnet.demo.faults import Faults
from p2pnet.log.jobs import DONE
from p2pnet.rounds.community.orchestrator import screens, trust

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def train(network: AsyncNetwork) -> int:
    """Trains three rounds, and returns the last step."""
    await network.begin_job(data(), epochs=2, batch_size=BATCH)
    assert (await ended(network))["state"] == DONE
    return int((await network.status()).step)


async def verification(club: Club, of: str = "model") -> dict[str, Any]:
    await club.founder.propose(release="latest", of=of, compare=False)
    return dict((await club.bob.releases())[-1]["verification"])


@pytest.mark.release
async def test_unverified_updates_are_reported_until_they_are_reverted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(trust, "REGISTERED_RATE", 0.0)
    monkeypatch.setattr(screens.Screens, "screen_round", lambda self, sketches: list(sketches))
    async with founded(tmp_path, "a") as club:
        network = await club.founder.submit(SMALL | ROUNDS | {"name": "model", "keep": 16})
        clean_step = await train(network)
        made = await club.founder.invite(machines=2, registered=True)
        assert made["proposal"] is None
        assert (await verification(club))["method"] == "all"
        for name in "xy":
            await claim(club.swarm, parse_link(made["link"]).secret, name)
        await train(network)
        assert not (await network.status()).volunteers.note

        await club.founder.propose(sample_registered=False)
        faults = club.swarm["x"].host.faults
        monkeypatch.setattr(faults, "pseudo_gradient", Faults(print, "always").pseudo_gradient)
        notices: list[str] = []
        await network.train(data(), epochs=2, batch_size=BATCH, on_notice=notices.append)
        advice = f"`p2pnet revert model --to {clean_step}`"
        assert advice in (await network.status()).volunteers.note
        assert sum(advice in notice for notice in notices) == 1
        found = await verification(club)
        assert (found["method"], found["unverified_updates"]) == ("registered", 6)
        assert advice in caplog.text

        await network.revert(clean_step)
        assert not (await network.status()).volunteers.note
        await club.founder.propose(sample_registered=True)
        rounds_before = len(club.swarm.emitted("round_over"))
        await train(network)
        rounds = club.swarm.emitted("round_over")[rounds_before:]
        updates = sum(club.swarm["y"].peer_id in each["counted"] for each in rounds)
        await club.replace(add="z")  # which moves the network
        assert (await verification(club))["unverified_updates"] == updates > 0


async def test_a_release_names_other_kinds_of_verification(tmp_path: Path) -> None:
    async with founded(tmp_path, "a", check="auto") as club:
        await train(await club.founder.submit(SMALL | ROUNDS | {"name": "model"}))
        await club.founder.propose(check="all")
        found = await verification(club)
        assert (found["method"], found["unverified_updates"]) == ("auto", None)
        await club.train()
        assert (await verification(club, "small"))["method"] == "trusted"


async def test_one_of_two_governors_cannot_allow_sampling(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        row = await club.founder.propose(add_governors=[club.bob.owner().peer_id], threshold=2)
        await club.bob.sign(row["id"])
        first, second = [await club.founder.invite(machines=1, registered=True) for _ in range(2)]
        assert first["proposal"] == second["proposal"]
        assert not (await club.founder.charter())["sample_registered"]
        await club.bob.sign(first["proposal"])
        assert (await club.founder.charter())["sample_registered"]
