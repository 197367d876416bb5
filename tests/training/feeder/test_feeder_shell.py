"""`TrainingRun` in an in-memory swarm: failures on the way are hidden from the caller."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm, commits_of
from memory_wire import PendingCall, keypair_of
from scale import cases
from small_network import Trained, batch, plain, small_graph, submit, train
from training_runs import ahead, digest_of_run, fed

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import ownership, submission
from p2pnet.client.session import NetworkInfo
from p2pnet.compute.state import model_digest
from p2pnet.errors import (
    LocalError,
    NotFoundError,
    RefusedError,
    UnreachableError,
    UsageError,
)
from p2pnet.records.manifest import Terms
from p2pnet.training.feeder.feeder_shell import COPYING, TrainingRun
from p2pnet.training.feeder.orchestrator_link import ORCHESTRATOR_GONE_S
from p2pnet.v1 import common_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8


async def started(swarm: MemorySwarm, **changes: Any) -> tuple[MemorySession, NetworkInfo]:
    session = MemorySession(swarm)
    return session, await submit(session, swarm["a"].peer_id, **changes)


X, Y = batch(1)
WRONG: dict[str, tuple[dict[str, Any], Any, str]] = {
    "shape": ({"x": X[:, :5]}, Y, r"x must be \[6\] per sample, not \[5\]"),
    "dtype": ({"x": X.astype(np.int64)}, Y, "x must be float32"),
    "target's dtype": ({"x": X}, Y.astype(np.float32), "y must be int64"),
    "target's shape": ({"x": X}, Y[:, None], r"y must be \[\] per sample, not \[1\]"),
    "no samples dimension": ({"x": X}, np.array(1), "samples first"),
    "another input": ({"x": X, "z": X}, Y, "no input 'z'"),
    "no input": ({}, Y, "needs the input 'x'"),
    "lengths": ({"x": X}, Y[:2], "equally many inputs and targets"),
    "nothing": ({"x": X[:0]}, Y[:0], "at least 1"),
}


@pytest.mark.parametrize("what", WRONG)
async def test_invalid_batch_is_not_sent(tmp_path: Path, what: str) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        run = TrainingRun(*await started(swarm))
        x, y, why = WRONG[what]
        with pytest.raises(UsageError, match=why):
            await run.step(x, y)
        assert not [call for call in swarm.sent_calls if call.method == "VNode/Train"]
        assert (await run.step(*fed(1))).step == 1  # the run continues
        await run.close()


async def test_float64_and_int32_are_converted(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        for step in range(1, 4):
            x, y = batch(step)
            await run.step({"x": x.astype(np.float64)[:, ::1]}, y.astype(np.int32))
        await run.finish()
        again = await train(session, network, 4, first=4)
        assert again.digest == plain(4)[0]


def check(trained: Trained) -> None:
    assert trained.digest == plain(STEPS)[0]
    assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
    assert [r.loss for r in trained.results] == pytest.approx(plain(STEPS)[1], rel=1e-6)


@pytest.mark.runs_on("virtual asyncio", limit_s=300)
@pytest.mark.parametrize(
    ("report", "when", "cut_every"), cases([1, 3, 4], ["after", "before"], [1, 3])
)
@pytest.mark.more
async def test_broken_connection_is_reopened(
    tmp_path: Path, report: int, when: str, cut_every: int
) -> None:
    """It breaks at a host's report of step 5. The fourth report decides the step."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm, cut_every=cut_every)
        seen: list[PendingCall] = []

        def hook(call: PendingCall) -> None:
            if call.method == "Orchestrator/Report" and call.request.id.step == 5:
                seen.append(call)
                if len(seen) == report:
                    swarm.hang_up(swarm["a"].peer_id)

        hooks = swarm.before if when == "before" else swarm.after
        hooks.append(hook)
        trained = await train(session, network, STEPS)
        assert len(seen) >= 4
        check(trained)
        commits = commits_of(await swarm.log_of(network.network_id))
        assert commits == sorted(set(commits))


@pytest.mark.more
async def test_run_fails_when_no_peer_is_left(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        run = TrainingRun(*await started(swarm))
        await run.step(*fed(1))
        for peer_id in list(swarm.nodes):
            swarm.kill(peer_id)
        began = swarm.loop.time()
        with pytest.raises(UnreachableError, match="the orchestrator of small is gone"):
            await run.step(*fed(2))
        assert 0.9 < (swarm.loop.time() - began) / ORCHESTRATOR_GONE_S < 1.5
        with pytest.raises(UnreachableError):  # the error persists
            await run.finish()
        await run.close()


@pytest.mark.parametrize(("decided", "cut_every"), cases([1, 3, 4, 5], [1, 3]))
@pytest.mark.more
async def test_dead_orchestrator_is_replaced(tmp_path: Path, decided: int, cut_every: int) -> None:
    """The takeover is automatic. A commit of the step may be in progress when it dies."""

    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session, network = await started(swarm, cut_every=cut_every)
        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: len(swarm.emitted("decided")) == decided)
        swarm.kill(swarm["a"].peer_id)
        trained = await running
        check(trained)
        assert trained.recoveries
        commits = commits_of(await swarm.log_of(network.network_id))
        assert commits == sorted(set(commits))
        status = await session.status(network)
        assert status.orchestrator != swarm["a"].peer_id
        assert status.committed_step == STEPS


async def test_closing_the_network_ends_the_run(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        await run.step(*fed(1))
        await ownership.cancel(session, network, keypair_of("owner"), "the data was wrong")
        for _ in range(2):
            with pytest.raises(UsageError, match="closed small: the data was wrong"):
                await run.step(*fed(2))
        await run.close()
        with pytest.raises(UsageError, match="closed small: the data was wrong"):
            await TrainingRun(session, network).start()


@pytest.mark.more
async def test_run_waits_for_the_only_permitted_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, a = MemorySession(swarm), swarm["a"].peer_id
        network = await submission.submit(
            session, small_graph(), keypair_of("owner"), {}, a, Terms(allow=(a,))
        )
        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: len(swarm.emitted("decided")) == 4)
        swarm.hang_up(a)
        swarm.freeze(a)
        await asyncio.sleep(50)
        assert not running.done()
        swarm.thaw(a)
        check(await running)


@pytest.mark.more
async def test_frozen_orchestrator_is_replaced(tmp_path: Path) -> None:
    """Its lease expires meanwhile, and it is fenced when it resumes."""

    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session, network = await started(swarm)
        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: len(swarm.emitted("decided")) == 4)
        swarm.freeze(swarm["a"].peer_id)
        await swarm.until(lambda: len(swarm.emitted("taken_over")) == 1)
        swarm.thaw(swarm["a"].peer_id)
        check(await running)
        await asyncio.sleep(30)
        assert (await session.status(network)).orchestrator != swarm["a"].peer_id
        commits = commits_of(await swarm.log_of(network.network_id))
        assert commits == sorted(set(commits))


async def test_stall_is_reported_to_the_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm)

        def lose(call: PendingCall) -> None:
            if call.method == "Orchestrator/Report" and call.request.id.term == 1:
                raise UnreachableError("lost")

        swarm.before.append(lose)
        trained = await train(session, network, STEPS)
        check(trained)
        assert trained.recoveries == ["nothing was decided for 20 s"]


@pytest.mark.parametrize("how", ["dead", "silent"])
@pytest.mark.medium
async def test_unreachable_host_is_reported_to_the_orchestrator(tmp_path: Path, how: str) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm)
        where = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        host = where["fc1"] if where["fc1"] != swarm["a"].peer_id else where["loss"]
        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: len(swarm.emitted("decided")) == 4)
        if how == "dead":
            swarm.kill(host)
        else:
            swarm.freeze(host)
        trained = await running
        check(trained)
        assert trained.recoveries
        await asyncio.sleep(5)
        after = {location.host for location in (await session.status(network)).locations}
        assert host not in after


@pytest.mark.runs_on("virtual asyncio", limit_s=600)
async def test_refused_tensor_ends_the_run(tmp_path: Path) -> None:
    """The tensor is invalid, so a retry would fail again."""

    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        await run.step(*fed(1))

        def garble(call: PendingCall) -> None:
            if call.method == "VNode/Train" and call.request.source == "x":
                call.request.tensor.shape[:] = [2, 12]

        swarm.before.append(garble)
        began = swarm.loop.time()
        with pytest.raises(UsageError, match=r"float32\[6\] per sample"):
            await run.step(*fed(2))
        assert swarm.loop.time() - began < 5
        swarm.before.clear()
        await run.close()
        trained = await train(session, network, 4, first=2)
        assert trained.digest == plain(4)[0]


async def test_closing_the_run_fails_its_waiters(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        run = TrainingRun(*await started(swarm))
        await run.start()
        swarm.freeze(swarm["b"].peer_id)
        swarm.freeze(swarm["c"].peer_id)
        step = asyncio.ensure_future(run.step(*fed(1)))
        await asyncio.sleep(0.5)
        await run.close()
        with pytest.raises(LocalError, match="closed"):
            await step
        with pytest.raises(LocalError, match="closed"):
            await run.step(*fed(2))


async def test_an_empty_run_commits_nothing_and_ends(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        done = await run.finish()
        assert done.step == 0
        assert commits_of(await swarm.log_of(network.network_id)) == []
        assert (await train(session, network, 3)).digest == plain(3)[0]
        done = await TrainingRun(session, network).finish()
        assert done.step == 3
        assert len(done.states) == 6


async def test_slow_replication_is_reported(tmp_path: Path) -> None:
    messages: list[str] = []
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        swarm.latency_s = lambda call: 8.0 if call.method == "Blob/Put" else 0.0
        run = TrainingRun(session, network, messages.append)
        await run.step(*fed(1))
        await run.finish()
    assert messages == [COPYING]


@pytest.mark.more
async def test_concurrent_steps_run_in_order(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        results = await asyncio.gather(*(run.step(*fed(step)) for step in range(1, 7)))
        assert [result.step for result in results] == [1, 2, 3, 4, 5, 6]
        await run.finish()
        again = await train(session, network, STEPS, first=7)
        assert again.digest == plain(STEPS)[0]


async def test_unknown_network_is_an_error(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        with pytest.raises(NotFoundError, match="there is no network 'other'"):
            await session.find("other")
        with pytest.raises(NotFoundError, match="'Small' in this swarm, but one named 'small'"):
            await session.find("Small")
        assert (await session.find("small")).network_id == network.network_id
        assert (await session.find(network.network_id)).name == "small"
        rows = await session.where_is(network)
        assert [row.vnode for row in rows] == list(network.vnodes)
        with pytest.raises(NotFoundError, match="has no VNode 'fc9'"):
            await session.where_is(network, ["fc9"])


@pytest.mark.more
async def test_wrong_orchestrator_does_not_end_the_run(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        elsewhere = replace(network, orchestrator=swarm["b"].peer_id)
        check(await train(session, elsewhere, STEPS))


async def test_other_refusals_raise_an_error_with_their_code(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm)
        first = TrainingRun(session, network)
        await first.step(*fed(1))
        second = TrainingRun(MemorySession(swarm, "another client"), network)
        with pytest.raises(RefusedError, match="by somebody else") as refused:
            await second.step(*fed(1))
        assert refused.value.code == common_pb2.REFUSAL_CODE_BUSY
        with pytest.raises(RefusedError, match="by somebody else"):
            await second.finish()
        await second.close()
        assert (await first.step(*fed(2))).step == 2
        await first.finish()
        with pytest.raises(LocalError, match="finished"):
            await first.step(*fed(3))


@pytest.mark.more
async def test_wait_is_reported_with_its_reason(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm)
        notices: list[str] = []
        run = TrainingRun(session, network, notices.append)
        await run.step(*fed(1))
        swarm.freeze(swarm["a"].peer_id)
        swarm.hang_up(swarm["a"].peer_id)
        step = asyncio.ensure_future(run.step(*fed(2)))
        await asyncio.sleep(30)
        swarm.thaw(swarm["a"].peer_id)
        assert (await step).step == 2
        waits, goes_on = notices
        assert waits.startswith("waiting for the orchestrator of small")
        assert goes_on.startswith("training of small continues")
        await run.close()


@pytest.mark.more
async def test_uncommitted_batches_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No snapshot is due before step 1000, and only four batches may be held."""
    monkeypatch.setattr("p2pnet.training.feeder.feeder.HELD_STEPS_MAX", 4)

    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await started(swarm, cut_every=1000)
        run = TrainingRun(session, network)
        results = await asyncio.gather(*(run.step(*fed(step)) for step in range(1, 11)))
        assert [result.step for result in results] == list(range(1, 11))
        done = await run.finish()
        assert done.step == 10
        assert commits_of(await swarm.log_of(network.network_id)) == [4, 8, 10]
        weights = await fetch_weights(session, network, done.states)
        assert model_digest(weights) == plain(10)[0]
        assert not run.recoveries


@pytest.mark.more
async def test_next_batch_is_sent_before_a_step_is_decided(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm)
        run = TrainingRun(session, network)
        most = 0

        def watch(call: PendingCall) -> None:
            nonlocal most
            if call.method == "VNode/Train" and call.request.source == "x":
                most = max(most, call.request.id.step - len(swarm.emitted("decided")))

        swarm.before.append(watch)
        results = await ahead(run, STEPS)
        assert most == small_graph().window == 2
        assert [result.step for result in results] == list(range(1, STEPS + 1))
        assert await digest_of_run(session, network, run) == plain(STEPS)[0]


async def test_hosts_get_a_decision_even_without_a_following_batch(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await started(swarm, cut_every=1000)
        run = TrainingRun(session, network)
        await run.step(*fed(1))
        await asyncio.sleep(1)
        where = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        notifications = [call for call in swarm.sent_calls if call.method == "VNode/Decided"]
        assert {call.to for call in notifications} == {
            where[node] for node in ("fc1", "skip", "loss")
        }
        assert {call.request.step for call in notifications} == {1}
        await run.close()


SETTINGS: dict[str, dict[str, Any]] = {
    "micro-batches": {"micro_batches": 3},
    "clipping": {"clip_norm": 0.5, "micro_batches": 2},
    "zstd": {"codec": "zstd"},
    "fp16": {"codec": "fp16", "micro_batches": 2},
}


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=list(SETTINGS))
@pytest.mark.more
async def test_host_failure_keeps_results_bit_identical(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    async def trained(path: Path, kill: bool) -> str:
        async with MemorySwarm(path, "abcde") as swarm:
            session, network = await started(swarm, **settings)
            run = TrainingRun(session, network)
            running = asyncio.ensure_future(ahead(run, STEPS))
            await swarm.until(lambda: len(swarm.emitted("decided")) == 5)
            if kill:
                where = {
                    location.vnode: location.host
                    for location in (await session.status(network)).locations
                }
                swarm.kill(where["fc2"])
            assert [result.step for result in await running] == list(range(1, STEPS + 1))
            assert bool(run.recoveries) == kill
            return await digest_of_run(session, network, run)

    fault_free = await trained(tmp_path / "calm", False)
    assert await trained(tmp_path / "not calm", True) == fault_free


@pytest.mark.more
async def test_decided_steps_are_not_refed_after_a_failure_with_replicas(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session, network = await started(swarm, cut_every=1000, replicas=2)
        run = TrainingRun(session, network)
        running = asyncio.ensure_future(ahead(run, STEPS))
        await swarm.until(lambda: len(swarm.emitted("decided")) == 5)
        rows = (await session.status(network)).locations
        where = {row.vnode: row.host for row in rows if not row.standby}
        a = swarm["a"].peer_id
        swarm.kill(next(where[node] for node in ("fc1", "skip", "loss") if where[node] != a))
        results = await running
        assert all(result.known for result in results)
        again = [call.request.id for call in swarm.sent_calls if call.method == "VNode/Train"]
        assert (
            min(step_id.step for step_id in again if step_id.attempt) > 5 - small_graph().window + 1
        )
        assert max(step_id.term for step_id in again) == 1
        assert not run.recoveries
        assert await digest_of_run(session, network, run) == plain(STEPS)[0]
