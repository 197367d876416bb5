"""A wait of over 5 s is reported once, with its reason. Work that makes progress is not."""

from __future__ import annotations

import asyncio
import logging
import queue
import re
from pathlib import Path

import pytest
from job_swarm import FedSwarm, ended, submitted
from memory_swarm import MemorySwarm
from round_jobs import BATCH, data

import p2pnet
from p2pnet.base import waits
from p2pnet.base.current_work import StatusLine, current_status
from p2pnet.base.keys import short
from p2pnet.base.waits import REPEAT_AFTER_S, REPORT_AFTER_S, Reporter, waiting, working
from p2pnet.client import datasets
from p2pnet.errors import UnreachableError
from p2pnet.inspection.job_json import WAITING
from p2pnet.log.jobs import DONE
from p2pnet.training import training_wait
from p2pnet.training.followed_jobs import follow

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> list[str]:
    """The messages that the command line would print."""
    messages: list[str] = []
    caplog.set_level(logging.INFO, waits.logger.name)
    monkeypatch.setattr(waits, "_LOGGED", Reporter(messages.append))
    return messages


async def test_only_new_reasons_are_reported_and_progress_is_silent() -> None:
    messages: list[str] = []
    with waiting("a peer", messages.append) as wait:
        for _ in range(5):
            await asyncio.sleep(REPORT_AFTER_S - 1)
            wait.restart()
        assert messages == []
        for why in ("1 MiB are free", "2 MiB are free", "it has paused"):
            wait.why = why
            await asyncio.sleep(REPORT_AFTER_S + 0.1)
        assert messages == [
            "waiting for a peer: 1 MiB are free",
            "waiting for a peer: it has paused",
        ]
        await asyncio.sleep(REPEAT_AFTER_S + REPORT_AFTER_S)
        assert len(messages) == 3
    await asyncio.sleep(2 * REPEAT_AFTER_S)
    assert len(messages) == 3


async def test_work_goes_to_the_status_line_and_to_pages(
    logged: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StatusLine, "is_on", True)
    page: list[str] = []
    with waits.reported_to(page.append), working("asking") as work, working("loading"):
        work.count(1, 4)
        assert current_status() == ("asking: 1 of 4", 0.25)
        await asyncio.sleep(3 * REPEAT_AFTER_S)
        assert current_status() == ("asking: 1 of 4; loading", 0.25)
    assert (logged, set(page)) == ([], {"asking: 1 of 4", "loading"})
    assert not current_status().text


async def test_without_a_status_line_work_is_logged_once_a_minute(logged: list[str]) -> None:
    with working("asking") as work, working("loading"):
        for done in range(33):
            work.count(done, 320)
            await asyncio.sleep(3)
    assert sorted(line.partition(":")[0] for line in logged) == ["asking", "asking", "loading"]


def test_ordinary_reasons_are_those_that_orchestrators_give() -> None:
    files = Path(p2pnet.__file__).with_name("rounds").rglob("*.py")
    source = "".join(file.read_text("utf-8") for file in files)
    own = {training_wait.COMPUTING_STEP, training_wait.PREPARING_DATA, training_wait.BETWEEN_ROUNDS}
    for reason in training_wait._ORDINARY_REASONS - own:
        for part in re.split("(?<=waits for )|(?<=is being )", reason):
            assert f'"{part}' in source, reason


def test_wait_that_blocks_its_thread_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "REPORT_AFTER_S", 0.01)
    messages: queue.Queue[str] = queue.Queue()
    with waiting("a download", messages.put):
        assert messages.get(timeout=60) == "waiting for a download"


async def test_job_reports_what_its_feeder_waits_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def away(*given: object) -> None:
        raise UnreachableError("its holders are offline")

    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await submitted(swarm)
        messages: list[str] = []
        with monkeypatch.context() as patch:
            patch.setattr(datasets, "fetch_near", away)
            await network.begin_job(data(), batch_size=BATCH)
            following = asyncio.ensure_future(follow(network._network, [], messages.append))
            await asyncio.sleep(2 * REPORT_AFTER_S)
            job = await network.job()
            assert job is not None
            assert (job["state"], job["detail"]) == (WAITING, "its holders are offline")
            assert messages == ["waiting for the training of small: its holders are offline"]
        await following
        assert (await ended(network))["state"] == DONE


async def test_attached_training_reports_why_it_stalls(tmp_path: Path, logged: list[str]) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm)
        x, y = data()
        await network.train_step(x[:BATCH], y[:BATCH])
        await asyncio.sleep(2 * REPORT_AFTER_S)
        assert logged == []  # the run is waiting for the program
        swarm["a"].host.compute.paused = True
        step = asyncio.ensure_future(network.train_step(x[:BATCH], y[:BATCH]))
        await asyncio.sleep(REPORT_AFTER_S + 1)
        assert logged == []  # a step may take this long
        await asyncio.sleep(REPEAT_AFTER_S)
        assert logged == [training_wait.COMPUTING_STEP]
        swarm["a"].host.compute.paused = False
        await step
        await network.finish()


async def test_calls_to_a_silent_peer_are_reported(tmp_path: Path, logged: list[str]) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        network = await submitted(swarm)
        swarm.freeze(swarm["a"].peer_id)
        export = asyncio.ensure_future(network.weights())
        await asyncio.sleep(REPORT_AFTER_S + 1)
        peer = short(swarm["a"].peer_id)
        assert logged == [f"waiting for peer {peer} to answer (Orchestrator/Status)"]
        swarm.thaw(swarm["a"].peer_id)
        assert await export
