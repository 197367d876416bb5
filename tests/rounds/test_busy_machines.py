"""A community's machines do not wait for bookkeeping, and its timeline shows what they do."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import chain, repeat
from unittest.mock import AsyncMock

import pytest
from community_rounds import cheat, counted, once, quarantined, resign, rows, tamper
from job_swarm import ended
from objective_jobs import imported, pairs
from paced_rounds import lab
from packed_rounds import committed, positions_in, slow_down, texts
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet.errors import RefusedError, UnreachableError
from p2pnet.graph.round_needs import DELTAS_MAX, IN_MEMORY_MAX, in_memory_bytes
from p2pnet.hops.refusals import DRAINING
from p2pnet.inspection.chrome_trace import chrome_trace
from p2pnet.inspection.job_timeline import job_timeline, timeline_json, timeline_lines
from p2pnet.inspection.timeline import timeline_of
from p2pnet.log.jobs import DONE
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, Progress
from p2pnet.rounds.community.member.aggregator import Aggregator
from p2pnet.rounds.community.orchestrator.coordinator import OUTGROWN
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.orchestrator import round_strategy
from p2pnet.rounds.orchestrator.round_strategy import GATHER_S
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.training.audit import audit
from p2pnet.vnode.hosting.reservations import Reservations, Use

__all__ = ["committed"]
pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


def commits(swarm):
    return [each["step"] for each in swarm.emitted("committed") if each["step"]]


async def test_invited_machines_train_the_first_round_which_nothing_overlaps(tmp_path):
    async with lab(tmp_path) as (swarm, base):
        cheat(swarm["z"])
        await (await base.adapter(2)).train(texts(32), batch_size=4)
        assert len(swarm.emitted("round_begun")[0]["hosts"]) == 4
        assert (counted(swarm)[0], quarantined(swarm)) == ("axy", ["z"])
        assert not any("reason" in each for each in swarm.emitted("round_over"))
        assert len(swarm.emitted("standing_gained")) == 2


async def test_invited_machines_do_not_wait_for_a_strangers_trial(tmp_path):
    now = asyncio.get_running_loop().time
    async with lab(tmp_path) as (swarm, base):
        swarm.add("s", ip="9.9.9.9")
        slow_down(swarm["s"], 2 * GATHER_S)
        await (await base.adapter(2)).begin_job(texts(32), batch_size=4)
        began = now()
        await swarm.until(lambda: swarm.emitted("round_begun"))
        assert now() - began < GATHER_S / 2
        assert len(swarm.emitted("round_begun")[0]["hosts"]) == 4


async def test_a_false_first_update_is_not_free_with_other_rounding(tmp_path, monkeypatch):
    async with lab(tmp_path) as (swarm, base):

        def round_differently(request, reply):
            reply.fingerprint = "other"
            resign(swarm["z"], reply.report, lambda report: setattr(report, "fingerprint", "other"))

        cheat(swarm["z"])
        tamper(monkeypatch, swarm["z"], round_differently)
        adapter = await base.adapter(2, rounds=1)
        await adapter.train(texts(32), batch_size=4)
        assert (await rows(swarm, adapter))["z"]["until_ms"]
        assert sum(swarm["z"].peer_id in e["hosts"] for e in swarm.emitted("round_begun")) == 1


@pytest.mark.parametrize("is_gradient", [True, False])
async def test_a_round_makes_room_for_machines_that_become_ready(
    tmp_path, monkeypatch, committed, is_gradient
):
    monkeypatch.setattr(JobView, "plans_gradients", is_gradient)
    now = asyncio.get_running_loop().time
    async with lab(tmp_path, invited="wxyz", pass_s=300 if is_gradient else 30) as (swarm, base):
        for name in "wxyz":
            swarm[name].host.compute.warm = once(partial(asyncio.sleep, 40))
        adapter = await base.adapter(2)
        await adapter.begin_job(texts(80), batch_size=4)
        began = now()
        await swarm.until(lambda: any(e["hosts"][1:] for e in swarm.emitted("round_begun")))
        assert now() - began < 100, "the first round alone takes 300 s"
        if is_gradient:
            assert swarm.emitted("round_over")[0]["reason"] == OUTGROWN


async def test_machines_that_arrive_within_seconds_interrupt_one_round(tmp_path, committed):
    async with lab(tmp_path, invited="uvwxyz", pass_s=300) as (swarm, base):
        for number, name in enumerate("uvwxyz"):
            swarm[name].host.compute.warm = once(partial(asyncio.sleep, 40 + 0.6 * number))
        adapter = await base.adapter(2)
        await adapter.begin_job(texts(80), batch_size=8)
        await swarm.until(lambda: swarm.emitted("round_begun")[1:])
        assert [len(each["hosts"]) for each in swarm.emitted("round_begun")] == [1, 7]


async def test_a_timeout_while_loading_does_not_cost_the_first_round(tmp_path, committed):
    async with lab(tmp_path, invited="xyz") as (swarm, base):
        outcomes = chain([UnreachableError("a download has timed out")], repeat(None))
        swarm["z"].host.compute.warm = AsyncMock(side_effect=outcomes)
        adapter = await base.adapter(2)
        await adapter.train(texts(16), batch_size=4)
        assert swarm["z"].peer_id in swarm.emitted("round_begun")[0]["hosts"]


async def test_steps_share_commits_which_an_audit_replays(tmp_path, monkeypatch, committed):
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with lab(tmp_path, "ab", "xy", pass_s=0.5) as (swarm, base):
        await emulate_rounding(swarm)
        adapter = await base.adapter(2, rounds=1)
        await adapter.train(texts(48), batch_size=4, validation=texts(2), validate_every=8)
        assert commits(swarm) == [8, 12]
        assert sum(row["samples"] for row in await adapter.credits()) == 48
        found = await adapter.audit(texts(48), batch_size=4)
        assert (found.is_clear, found.host, found.why) == (True, "", "")


@pytest.mark.parametrize("has_room", [True, False])
async def test_uncommitted_states_stay_in_memory_only_if_it_is_reserved(
    tmp_path, monkeypatch, committed, has_room
):
    make, room_bytes, kept = Aggregator._make, Reservations.room_bytes, []

    async def watched(aggregator, base, *rest):
        made, trainer = await make(aggregator, base, *rest), aggregator._trainer
        reserved = trainer._memory.size_bytes(Use.STATES, trainer)
        kept.append((len(aggregator._in_memory), reserved / in_memory_bytes(base.net.graph)))
        return made

    def limited(memory, use, *rest):
        return room_bytes(memory, use, *rest) if has_room or use is not Use.STATES else 0

    monkeypatch.setattr(Aggregator, "_make", watched)
    monkeypatch.setattr(Reservations, "room_bytes", limited)
    async with lab(tmp_path, "ab", "xy") as (_, base):
        await (await base.adapter(2, rounds=1)).train(texts(48), batch_size=4)
    assert positions_in(committed) == list(range(48))
    assert max(kept) == ((IN_MEMORY_MAX, 1) if has_room else (1, 0))


@pytest.mark.parametrize("fault", ["killed", "paused"])
async def test_a_fault_costs_at_most_a_minute_of_steps(tmp_path, monkeypatch, committed, fault):
    async with lab(tmp_path, "abc", "x", pass_s=5.0) as (swarm, base):
        adapter = await base.adapter(2, rounds=1)
        await adapter.begin_job(texts(80), batch_size=4)
        await swarm.until(lambda: commits(swarm) and len(counted(swarm)) > commits(swarm)[-1] + 1)
        assert 1 < commits(swarm)[0] <= 60 / 5
        leader, pauses = swarm.nodes[(await adapter.status()).orchestrator], [True]

        def pause_once(request, reply):
            if request.job and pauses and pauses.pop():
                raise RefusedError("this peer has paused", code=DRAINING)

        if fault == "killed":
            swarm.kill(leader.peer_id)
        else:
            tamper(monkeypatch, leader, pause_once)
        assert (await ended(adapter))["state"] == DONE
        assert positions_in(committed) == list(range(80))


async def test_a_trusted_node_that_has_missed_steps_follows_from_the_next_commit(
    tmp_path, monkeypatch
):
    refusals = []
    monkeypatch.setattr(Roster, "refused", lambda *given: refusals.append(given[3]))
    async with lab(tmp_path, "ab", "x") as (swarm, base):
        adapter = await base.adapter(2, rounds=1)
        leader = (await adapter.status()).orchestrator
        (late,) = (swarm[name] for name in "ab" if swarm[name].peer_id != leader)
        late.host.compute.warm = partial(swarm.until, lambda: len(counted(swarm)) > DELTAS_MAX + 3)
        await adapter.train(texts(80), batch_size=2)
        states = (await adapter._client.session.commit(adapter.info)).states.values()
        assert all(late.store.has(ref.digest.hex()) for ref in states)
    assert refusals == []


async def test_an_open_swarm_repeats_a_last_step_that_lacks_samples(
    tmp_path, monkeypatch, committed
):
    async with imported(tmp_path, "abcd") as (swarm, base):
        train = RoundTrainer.train

        async def pausing(trainer, start, peer, *rest):
            if peer == swarm["d"].peer_id and start.start.step == 2:
                raise RefusedError("this peer has paused", code=DRAINING)
            await asyncio.sleep(1)
            return await train(trainer, start, peer, *rest)

        monkeypatch.setattr(RoundTrainer, "train", pausing)
        await (await base.adapter(2, rounds=1)).train(texts(24), batch_size=8)
        assert any("last step" in each.get("reason", "") for each in swarm.emitted("round_over"))
        assert positions_in(committed) == list(range(24))


async def test_a_trusted_node_trains_a_last_step_that_volunteers_keep_missing(
    tmp_path, monkeypatch, committed
):
    monkeypatch.setattr(round_strategy, "LAST_STEP_RETRIES_MAX", 1)
    async with lab(tmp_path) as (swarm, base):
        train, missed = RoundTrainer.train, []

        async def pausing(trainer, start, peer, *rest):
            is_first = (attempt := len(swarm.emitted("round_begun"))) not in missed
            if peer != swarm["a"].peer_id and start.start.step == 2 and is_first:
                missed.append(attempt)
                raise RefusedError("this peer has paused", code=DRAINING)
            return await train(trainer, start, peer, *rest)

        monkeypatch.setattr(RoundTrainer, "train", pausing)
        await (await base.adapter(2, rounds=1)).train(texts(24), batch_size=8)
        assert missed
        assert swarm.names(swarm.emitted("round_begun")[-1]["hosts"]) == ["a"]
        assert positions_in(committed) == list(range(24))


@pytest.mark.parametrize("objective", [None, "dpo"])
async def test_a_trainer_that_is_used_again_gives_the_same_bits(tmp_path, monkeypatch, objective):
    train, compared = InnerLoop.train, []

    async def twice(loop, start, peer, data, assignment, progress):
        reused, _ = await train(loop, start, peer, data, assignment, Progress())
        loop.release()
        update, report = await train(loop, start, peer, data, assignment, progress)
        compared.append(update == reused)
        return update, report

    monkeypatch.setattr(InnerLoop, "train", twice)
    monkeypatch.setattr(JobView, "plans_gradients", property(lambda job: job.after % 2 == 0))
    async with imported(tmp_path, trusted="a") as (_, base):
        data, options = (
            (pairs(range(25)), {"objective": objective}) if objective else (texts(25), {})
        )
        await (await base.adapter(2)).train(data, batch_size=1, **options)
    assert compared[2:]
    assert all(compared)


async def test_the_timeline_accounts_for_all_of_each_machines_time(tmp_path):
    async with lab(tmp_path) as (swarm, base):
        adapter = await base.adapter(2, rounds=1)
        await adapter.train(texts(32), batch_size=4)
        timeline = await job_timeline(adapter._client.session, adapter.info, spans=True)
        totals = await job_timeline(adapter._client.session, adapter.info)
        assert (totals.totals, list(totals.spans)) == (timeline.totals, [])
        replays = len(swarm.emitted("repeated"))
    shown = timeline_json(timeline)
    assert len(shown["machines"]) == 4
    for machine in shown["machines"]:
        assert sum(machine["activities"].values()) == pytest.approx(shown["seconds"], abs=0.5)
        assert machine["activities"]["training"] >= 2
    assert shown["activities"]["verifying"] >= 2 * replays > 0
    assert sum(shown["waits"].values()) == pytest.approx(shown["activities"]["waiting"], abs=0.5)
    assert "% waiting: " in list(timeline_lines(shown))[1]
    spans = [e for e in chrome_trace(timeline_of(()), timeline)["traceEvents"] if e["ph"] == "X"]
    assert sum(each["dur"] for each in spans) == pytest.approx(4e6 * timeline.seconds, rel=0.01)
