"""A community's short job does not wait for downloads, and a small one says so."""

from __future__ import annotations

import asyncio
import re
from functools import partial
from pathlib import Path

import pytest
from community_rounds import community, counted, once
from job_swarm import ended
from packed_rounds import NODES, data, packed, slow_down
from tiny_language import CONTEXT, language_graph

from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.log.jobs import DONE
from p2pnet.rounds.orchestrator.round_strategy import GATHER_S
from p2pnet.rounds.timings import POLL_WAIT_S
from p2pnet.training.small_jobs import warn_if_small
from p2pnet.v1.log_pb2 import JobBegin

pytestmark = pytest.mark.runs_on("virtual asyncio")

LOADING_S = 100.0
PARTLY_FROZEN = [{**NODES[0], "trainable": False}, NODES[1]]


@pytest.mark.more
async def test_the_founder_begins_while_volunteers_are_loading(tmp_path: Path) -> None:
    now = asyncio.get_running_loop().time
    async with community(tmp_path, "a", "xy") as swarm:
        slow_down(swarm["a"], 0.1)
        for name in "xy":
            swarm[name].host.compute.warm = once(partial(asyncio.sleep, LOADING_S))  # type: ignore[method-assign]
        network = await packed(swarm, nodes=PARTLY_FROZEN)
        await network.begin_job(data(), batch_size=4)
        began = now()
        while not swarm.emitted("round_begun"):  # noqa: ASYNC110
            await asyncio.sleep(1)
        assert now() - began < GATHER_S + 15
        assert (await ended(network))["state"] == DONE
        assert len(counted(swarm)[0]) == 1


@pytest.mark.parametrize(
    ("terms", "is_first", "advice"),
    [
        (JobBegin(steps=5, epochs=1), True, "--epochs 6 --lr 0.001"),
        (JobBegin(steps=8, epochs=2, lr=0.001), True, "--epochs 8"),
        (JobBegin(steps=48, epochs=3), True, "--lr 0.001"),
        (JobBegin(steps=48, epochs=3), False, ""),
        (JobBegin(steps=48, epochs=3, lr=0.001), True, ""),
        (JobBegin(steps=500, epochs=1), True, ""),
    ],
)
async def test_a_small_job_names_the_flags_to_use(
    caplog: pytest.LogCaptureFixture, terms: JobBegin, is_first: bool, advice: str
) -> None:
    graph = with_adapters(language_graph(max_length=CONTEXT), Adaptation(rounds=30))
    warn_if_small(graph, terms, is_first=is_first)
    assert re.findall("`(.*)`", caplog.text) == [advice] * bool(advice)


@pytest.mark.parametrize("command", ["stop_job", "cancel"])
async def test_members_drop_their_work_when_a_job_is_ended(tmp_path: Path, command: str) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        for name in "axy":
            slow_down(swarm[name], 2.0)
        network = await packed(swarm)
        await network.begin_job(data(), batch_size=4, epochs=100)
        await swarm.until(lambda: len(swarm.emitted("round_begun")) >= 3)
        await getattr(network, command)()
        await asyncio.sleep(POLL_WAIT_S)
        assert [swarm[name].host._worker.activities() for name in "axy"] == [{}] * 3


@pytest.mark.parametrize("warmup", [1, 2000])
async def test_a_warmup_that_outlasts_the_job_is_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, warmup: int
) -> None:
    async with community(tmp_path, "a", "x") as swarm:
        await (await packed(swarm)).begin_job(data(), batch_size=4, warmup=warmup)
    assert ("lower --warmup" in caplog.text) == (warmup > 1)
