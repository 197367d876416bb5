"""All displays of a job agree, and say what each machine does."""

import asyncio
from functools import partial
from itertools import pairwise

import pytest
from objective_jobs import imported
from paced_rounds import lab
from packed_rounds import slow_down, texts

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import short
from p2pnet.orchestrator.overview import SUMMARY_FRESH_S
from p2pnet.v1.orchestrator_pb2 import OverviewRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def slowly(run, *args):
    await asyncio.sleep(0.5)
    return await run(*args)


async def watched(network):
    """Yields a job's rows until it ends."""
    async with asyncio.timeout(1000):
        while (job := await network.job())["state"] in ("running", "waiting"):
            yield job
            await asyncio.sleep(SUMMARY_FRESH_S + 0.1)


async def test_members_see_the_count_of_train_which_moves_within_rounds(tmp_path):
    async with lab(tmp_path) as (swarm, base):
        adapter, counts, ends, activities = await base.adapter(2, rounds=10), set(), [], set()
        await adapter.begin_job(texts(160), batch_size=4)
        session, trusted, member = adapter._client.session, swarm["a"].peer_id, swarm["x"].peer_id
        async for job in watched(adapter):
            reply = await session.call(trusted, OverviewRequest(peer_id=member), timeout_s=5)
            progress, later = reply.jobs[0].progress, await adapter.job()
            assert job["steps_done"] <= int(progress.steps_done) <= later["steps_done"]
            assert not job["setback"]
            counts.add(job["steps_done"])
            activities |= {(row.peer_id, row.activity) for row in progress.machines}
            if job["steps_done"] >= 20:
                ends.append(loop_time() + (job["seconds_left"] or 0))
        assert max(new - old for old, new in pairwise(sorted(counts))) <= len(swarm.nodes)
        assert {peer for peer, _ in activities} == {member}
        assert {kind for _, kind in activities} >= {"training", "verifying", "waiting"}
        assert ends == pytest.approx([loop_time()] * len(ends), abs=20)  # a round's length


async def test_count_goes_back_with_the_name_of_the_machine_that_failed(tmp_path):
    async with lab(tmp_path) as (swarm, base):
        adapter, rows, killed = await base.adapter(2, rounds=20), [], ""
        await adapter.begin_job(texts(100), batch_size=4)
        async for job in watched(adapter):
            rows.append(job)
            for trainer in (await adapter.status()).round.trainers:
                if not killed and trainer.host != swarm["a"].peer_id and trainer.trained >= 8:
                    swarm.kill(killed := trainer.host)
    falls = [new for old, new in pairwise(rows) if new["steps_done"] < old["steps_done"]]
    assert falls
    assert all(short(killed) in job["setback"] for job in falls)


@pytest.mark.parametrize("rounds", [0, 10])
async def test_jobs_in_an_open_swarm_have_an_estimate_and_machines_too(tmp_path, rounds):
    async with imported(tmp_path, "ab") as (swarm, base):
        for node in swarm.nodes.values():
            slow_down(node, 2.0)
            if not rounds:  # which has no inner loop for that to slow down
                node.host.compute.run = partial(slowly, node.host.compute.run)
        adapter, ends, activities = await base.adapter(2, rounds=rounds), [], set()
        await adapter.begin_job(texts(80), batch_size=4)
        async for job in watched(adapter):
            assert not job["setback"]
            activities |= {row.activity for row in (await adapter.status()).job.progress.machines}
            if 5 <= job["steps_done"] < 20:
                ends.append(loop_time() + job["seconds_left"])
        assert "training" in activities
        assert max(abs(end - loop_time()) for end in ends) < 0.15 * loop_time()


async def test_cost_of_an_imported_model_is_no_more_than_that_of_its_job(tmp_path):
    async with imported(tmp_path, trusted="a") as (swarm, base):
        session, trusted = base._client.session, swarm["a"].peer_id
        before = (await session.call(trusted, OverviewRequest(), timeout_s=5)).cost
        await (await base.adapter(2)).begin_job(texts(8), batch_size=4)
        after = (await session.call(trusted, OverviewRequest(), timeout_s=5)).cost
    assert after.download_bytes / 2 < before.download_bytes < after.download_bytes
