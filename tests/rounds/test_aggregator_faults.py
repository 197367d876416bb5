"""A trusted node's slow link, full disk or stall neither ends a job nor is blamed on volunteers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from community_rounds import Reply, Request, community, tamper
from job_swarm import FedSwarm
from paced_rounds import start, succeeds

from p2pnet.base.driver import loop_time
from p2pnet.errors import RefusedError, UnreachableError
from p2pnet.hops.refusals import BUSY, DRAINING
from p2pnet.rounds.community.member.aggregator import Aggregator
from p2pnet.rounds.community.orchestrator.backoff import Backoffs
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.rounds import ROUND_STALL_S
from p2pnet.rounds.timings import SILENT_PEER_S
from p2pnet.storage.blob_store import NoRoomError
from p2pnet.v1.pnode_pb2 import UpdateReport

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@pytest.fixture
def blamed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The groups that have had to sit out a round."""
    groups: list[str] = []
    for name in ("missed", "interrupted"):
        monkeypatch.setattr(Backoffs, name, lambda _, group, *rest: group and groups.append(group))
    return groups


def lost_rounds(swarm: FedSwarm) -> list[str]:
    return [event["reason"] for event in swarm.emitted("round_over") if "reason" in event]


@pytest.mark.release
async def test_a_copy_takes_as_long_as_the_uplink_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, delays = Aggregator.copy, [ROUND_STALL_S + 40]

    async def slowly(*args: Any) -> Reply:
        await asyncio.sleep(delays.pop() if delays else 0)
        return await copy(*args)

    monkeypatch.setattr(Aggregator, "copy", slowly)
    async with community(tmp_path, "ab", "") as swarm:
        network = await start(swarm, 1)
        await asyncio.sleep(ROUND_STALL_S)
        await succeeds(network)
        assert lost_rounds(swarm) == []


@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [
        (Aggregator, "copy", RefusedError("no other peer stored a copy", code=BUSY)),
        (RoundTrainer, "open_job", UnreachableError("the log cannot be read")),
    ],
)
async def test_rounds_wait_for_other_trusted_nodes_and_say_so(
    tmp_path: Path, blamed: list[str], owner: type, method: str, error: Exception
) -> None:
    async def fail(*args: object) -> None:
        raise error

    async with FedSwarm(tmp_path, "axy") as swarm:
        swarm.add("b", advertised_bytes=0, hosting=False)  # so the aggregator uploads its states
        swarm.found("ab")
        network = await start(swarm, 2)
        await swarm.until(lambda: swarm.emitted("round_begun"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, method, fail)
            await asyncio.sleep(100)
            assert str(error) in (await network.job())["detail"]
        await succeeds(network)
        assert (lost_rounds(swarm), blamed) == ([], [])


async def test_a_full_disk_is_not_the_authors_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blamed: list[str]
) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        keep = swarm["a"].blobs.local.keep

        async def no_room_for_downloads(data: Any, *rest: Any, **named: Any) -> None:
            if not isinstance(data, bytes):
                raise NoRoomError("no space for a state")
            await keep(data, *rest, **named)

        network = await start(swarm, 1)
        await swarm.until(lambda: swarm.emitted("round_begun"))
        monkeypatch.setattr(swarm["a"].blobs.local, "keep", no_room_for_downloads)
        await succeeds(network)
        assert blamed == []
        assert "disk or its quota is full" in swarm.emitted("left_out")[0]["reason"]


async def test_committed_updates_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        reports: list[Any] = []
        tamper(
            monkeypatch, swarm["a"], lambda request, _: reports or reports.extend(request.reports)
        )
        await start(swarm)
        await swarm.until(lambda: len(swarm.emitted("round_over")) >= 2)
        assert len(reports) > 1
        for signed in reports:
            assert not await swarm["a"].blobs.local.has(
                UpdateReport.FromString(signed.payload).update.digest
            )


@pytest.mark.parametrize(
    "stall_s", [SILENT_PEER_S + 15, pytest.param(120.0, marks=pytest.mark.release)]
)
async def test_a_stall_of_the_founder_loses_no_round_and_blames_nobody(
    tmp_path: Path, blamed: list[str], stall_s: float
) -> None:
    async with community(tmp_path, "a", "xyz") as swarm:
        network = await start(swarm, 2)
        await swarm.until(lambda: len(swarm.emitted("round_begun")) >= 2)
        swarm.freeze(swarm["a"].peer_id)
        await asyncio.sleep(stall_s)
        swarm.thaw(swarm["a"].peer_id)
        await succeeds(network)
        assert (lost_rounds(swarm), blamed) == ([], [])


async def test_a_volunteer_is_asked_again_soon_after_a_short_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    polled_at: list[float] = []

    def pause_for_five_seconds(request: Request, reply: Reply) -> None:
        polled_at.append(loop_time())
        if loop_time() < polled_at[0] + 5:
            raise RefusedError("this peer has paused", code=DRAINING)

    async with community(tmp_path, "a", "xy") as swarm:
        await start(swarm)
        await swarm.until(lambda: swarm.emitted("round_begun"))
        tamper(monkeypatch, swarm["x"], pause_for_five_seconds)
        await asyncio.sleep(20)
        assert any(5 <= at - polled_at[0] < 10 for at in polled_at)
