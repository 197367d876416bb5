"""A queued job waits for another network's job, through restarts and moves, however that ends."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner
from community_club import Club
from job_swarm import FedSwarm, data, ended, submitted
from queued_jobs import check_queued
from queued_jobs import outcome as outcome
from small_network import SMALL
from validated_jobs import ROUNDS

from p2pnet.cli import cli
from p2pnet.cli.jobs import _jobs_text
from p2pnet.errors import UsageError
from p2pnet.rounds.worker import DilocoWorker

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@pytest.mark.parametrize("end", ["done", "failed", "stopped", "cancelled"])
async def test_it_starts_when_the_earlier_job_ends(
    tmp_path: Path, outcome: list[str], end: str
) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        first = await submitted(swarm)
        second = await submitted(swarm, name="second", **(ROUNDS if end == "failed" else {}))
        await first.begin_job(data(), batch_size=10)
        await second.begin_job(data(), batch_size=10, after="small")
        await check_queued(second)
        if end == "done":  # another orchestrator takes both over
            swarm.kill(swarm["a"].peer_id)
            await check_queued(second)
        outcome.append(end)
        if end == "stopped":  # and queued the other way round, which is no deadlock
            await first.stop_job()
            await first.begin_job(data(), batch_size=10, after="second")
        elif end == "cancelled":
            await first.cancel()
        job = await asyncio.wait_for(ended(second), 300)
        assert (job["state"], job["step"]) == ("done", 5)
        assert ("small, which failed: bad data" in "".join(_jobs_text([job]))) == (end == "failed")


@pytest.mark.parametrize("end", ["done", "cancelled"])
@pytest.mark.release
async def test_the_queue_moves_with_a_community_and_occupies_no_member(
    tmp_path: Path, outcome: list[str], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    polls, answer = [], DilocoWorker.round
    monkeypatch.setattr(DilocoWorker, "round", lambda *args: polls.append(args) or answer(*args))
    async with FedSwarm(tmp_path, "az") as swarm:
        club = Club(swarm, "a")
        first = await club.founder.submit(SMALL)
        second = await club.founder.submit(SMALL | ROUNDS | {"name": "second"})
        await first.begin_job(data(), batch_size=10)
        await second.begin_job(data(), batch_size=10, after="small")
        await club.replace(add="z", remove="a")
        await check_queued(second := await club.founder.network("second"))
        assert not polls
        outcome.append(end)
        if end == "cancelled":
            await (await club.founder.network("small")).cancel()
        assert (await asyncio.wait_for(ended(second), 300))["state"] == "done"
        assert polls


async def test_what_cannot_be_queued_is_refused(tmp_path: Path, outcome: list[str]) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        first, second = await submitted(swarm), await submitted(swarm, name="second")
        with pytest.raises(UsageError, match="small has no job to wait for"):
            await second.begin_job(data(), after="small")
        await first.begin_job(data())
        with pytest.raises(UsageError, match="must name another network"):
            await first.begin_job(data(), after="small")


def test_after_needs_detach() -> None:
    result = CliRunner().invoke(cli, ["train", "second", "--after", "small"])
    assert "add --detach" in f"{result.output} {result.exception}"
