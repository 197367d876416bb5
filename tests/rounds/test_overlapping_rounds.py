"""A community's rounds: they overlap, and move only what has changed."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from community_rounds import (
    Reply,
    Request,
    cheat,
    community,
    counted,
    quarantined,
    resign,
    rows,
    standings,
    tamper,
)
from job_swarm import FedSwarm, ended, submitted
from paced_rounds import BATCH, EPOCHS, start, succeeds
from packed_rounds import data as tokens
from packed_rounds import slow_down
from round_jobs import ROUNDS, assert_job_succeeds
from round_jobs import data as classes
from virtual_time import InlineCompute

from p2pnet.compute.state import decode_state, encode_state
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.log.jobs import FAILED
from p2pnet.rounds.algorithm import update_comparison
from p2pnet.rounds.algorithm.assignments import assignment_of, first, samples_of
from p2pnet.rounds.community.orchestrator import roster, verification_task
from p2pnet.rounds.community.orchestrator.aggregation import DISCARDED
from p2pnet.rounds.community.orchestrator.penalties import Penalties
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.verification_task import (
    Task,
)
from p2pnet.rounds.orchestrator.round_strategy import RoundStrategy, opened
from p2pnet.rounds.planning.round_plan import Idle
from p2pnet.rounds.timings import POLL_LEASE_S
from p2pnet.storage.blob_access import BlobAccess
from p2pnet.training.audit import audit
from p2pnet.v1 import pnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

SAMPLES = EPOCHS * len(tokens()[1])


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """How often each position of the job is in a committed update."""
    found, commit = Counter[int](), RoundStrategy._commit_rounds

    def noted(self: RoundStrategy, ledger: Any, reports: Any, *more: Any):
        for report in opened([report for each in reports.values() for report in each]):
            for each in first(assignment_of(report).positions, samples_of(report)):
                found.update(each)
        commit(self, ledger, reports, *more)

    monkeypatch.setattr(RoundStrategy, "_commit_rounds", noted)
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    return found


def order(swarm: FedSwarm) -> str:
    """A letter for each round that begins (b), is committed (c) or is discarded (d)."""
    letters = {"round_begun": "b", "round_over": "c"}
    return "".join(
        "d" if fields.get("reason") == DISCARDED else letters[name]
        for _, name, fields in swarm.events
        if name == "round_begun" or (name == "round_over" and "reason" not in fields)
        or fields.get("reason") == DISCARDED
    )  # fmt: skip


@pytest.mark.more
async def test_half_train_while_the_others_verify(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trained: Counter[int]
) -> None:
    fetched, check = list[tuple[str, bytes]](), BlobAccess.check

    async def noted(self: BlobAccess, digest: bytes, network_id: str, caller: Any) -> None:
        fetched.append((caller.peer_id, digest))
        await check(self, digest, network_id, caller)

    monkeypatch.setattr(BlobAccess, "check", noted)
    async with community(tmp_path, "a", "wxyz") as swarm:
        starts, replays = dict[bytes, pnode_pb2.RoundStart](), set[bytes]()

        def look(request: Request, reply: Reply) -> None:
            starts.update((each.digest, each) for each in request.starts)
            replays.add(pnode_pb2.UpdateReport.FromString(reply.repeated.payload).update.digest)

        tamper(monkeypatch, swarm["x"], look)
        network = await start(swarm)
        await succeeds(network)
        assert trained == Counter(range(SAMPLES))
        assert "bbcbcbc" in order(swarm), "a round begins before the last one is committed"
        assert set("".join(counted(swarm))) == set("awxyz")
        assert max(map(len, counted(swarm))) == 3
        cost, credits = (await network.status()).volunteers, await network.credits()
        own = sum(row["samples"] for row in credits if row["peer_id"] == swarm["a"].peer_id)
        assert cost.verified_samples == SAMPLES - own + 4, "all updates, and four trials"

        by_x = {digest for peer, digest in fetched if peer == swarm["x"].peer_id}
        whole = [each for each in starts.values() if each.weights[0].digest in by_x]
        assert [each.step for each in whole] == [0], "later it needs only deltas"
        by_a = Counter(digest for peer, digest in fetched if peer == swarm["a"].peer_id)
        assert len(replays) > 2
        assert all(by_a[digest] <= 1 for digest in replays), "only the author sends an update"

        await asyncio.sleep(POLL_LEASE_S + 1)
        kept = swarm["x"].blobs.local.retention._blobs.values()
        assert not [blob for blob in kept if network.info.network_id in blob.networks]
        assert (await network.audit(tokens(), epochs=EPOCHS, batch_size=BATCH)).is_clear


@pytest.mark.medium
async def test_a_network_without_a_max_length_trains(tmp_path: Path) -> None:
    async with community(tmp_path, "ab", "xy") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await network.begin_job(classes(), epochs=4, batch_size=16)
        await assert_job_succeeds(swarm, network)
        assert await standings(swarm, network) == {
            **dict.fromkeys("ab", "trusted"), **dict.fromkeys("xy", "standing")
        }  # fmt: skip
        log = await swarm.log_of(network.info.network_id)
        assert all(sorted(swarm.names(ref.holders)) == ["a", "b"] for ref in log.states.values())


@pytest.mark.more
@pytest.mark.parametrize("when", ["with-standing", "always"])
async def test_nothing_that_builds_on_a_false_update_is_committed(
    tmp_path: Path, when: str, trained: Counter[int]
) -> None:
    async with community(tmp_path, "a", "wxyz") as swarm:
        cheat(swarm["x"], when)
        network = await start(swarm)
        await succeeds(network)
        assert (quarantined(swarm), "x" in "".join(counted(swarm))) == (["x"], False)
        assert ("d" in order(swarm)) == (when == "with-standing"), "a trial is never built on"
        assert trained == Counter(range(SAMPLES))
        assert {(await standings(swarm, network))[name] for name in "wyz"} == {"standing"}
        assert (await network.audit(tokens(), epochs=EPOCHS, batch_size=BATCH)).is_clear


@pytest.mark.more
async def test_a_false_update_that_ruins_the_next_round_blames_nobody_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "a", "wxyz") as swarm:
        forged_at, failed, missed = list[int](), set[str](), set[str]()

        def overflow(name: str, request: Request, reply: Reply) -> None:
            if name == "x" and request.has_standing and reply.HasField("report"):
                forged_at.append(request.after_step)
            is_ruined = forged_at and request.after_step > forged_at[0] and not quarantined(swarm)
            if is_ruined and request.HasField("assignment"):
                failed.add(name)
                raise RefusedError("the weights are not finite", code=BAD_REQUEST)

        cheat(swarm["x"], "with-standing")
        for name in "awxyz":
            tamper(monkeypatch, swarm[name], partial(overflow, name))
        monkeypatch.setattr(roster.Roster, "missed", lambda _, group: missed.add(group))
        await succeeds(await start(swarm, 2))
        assert failed - {"x"}
        assert (quarantined(swarm), missed) == (["x"], set())


@pytest.mark.more
@pytest.mark.parametrize("who", ["a", "x"])
async def test_a_death_neither_skips_nor_repeats_samples(
    tmp_path: Path, who: str, trained: Counter[int]
) -> None:
    async with community(tmp_path, "abc", "xy") as swarm:
        slow_down(swarm["y"], 3.0)  # so that rounds leave gaps
        network = await start(swarm)
        await swarm.until(lambda: len(swarm.emitted("committed")) > 3)
        swarm.kill(swarm[who].peer_id)
        await succeeds(network)
        assert (trained, quarantined(swarm)) == (Counter(range(SAMPLES)), [])


@pytest.mark.more
async def test_rounds_go_on_during_validation_which_sees_only_commits(tmp_path: Path) -> None:
    async with community(tmp_path) as swarm:
        network = await start(swarm, validation=tokens(), validate_every=12)
        await succeeds(network)
        scored = [score["step"] for score in (await ended(network))["scores"]]
        assert len(scored) > 2
        assert {*scored} <= {event["step"] for event in swarm.emitted("committed")}
        assert "d" not in order(swarm)


def doubled(states: dict[str, bytes], in_float16: bool = False) -> dict[str, bytes]:
    tensors = {vnode: decode_state(state)[0] for vnode, state in states.items()}
    return {v: encode_state({n: 2 * a for n, a in each.items()}, 0) for v, each in tensors.items()}


@pytest.mark.more
@pytest.mark.parametrize("is_unstable", [True, False])
async def test_an_unstable_job_blames_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_unstable: bool
) -> None:
    if is_unstable:  # any change of the weights leads elsewhere
        monkeypatch.setattr(update_comparison, "perturbed", doubled)
    async with community(tmp_path) as swarm:
        x = swarm["x"]
        cheat(x, "with-standing")  # stands for a machine whose rounding diverges

        def round_differently(request: Request, reply: Reply) -> None:
            reply.fingerprint = "other"
            resign(x, reply.report, lambda report: setattr(report, "fingerprint", "other"))

        tamper(monkeypatch, x, round_differently)
        network = await start(swarm)
        await succeeds(network)
        row, status = (await rows(swarm, network))["x"], await network.status()
        reasons = {event["reason"] for event in swarm.emitted("repeated")} - {""}
        assert "x" not in "".join(counted(swarm))
        assert len(swarm.emitted("unstable")) == is_unstable
        if is_unstable:
            assert (reasons, row["standing"], row["until_ms"]) == (
                {verification_task.UNSTABLE},
                "standing",
                None,
            )
            assert status.round.note == Idle.UNSTABLE_JOB.value
        else:
            assert (reasons, row["standing"]) == ({verification_task.NOT_REPRODUCED}, "newcomer")


def test_instability_excuses_no_update_that_was_assigned_after_it_was_known() -> None:
    core, update = (
        Penalties.__new__(Penalties),
        Result("x", "x", b"false", "invented"),
    )
    early, late = Task(update, 0, 1.0), Task(update, 5, 1.0)
    core.is_unstable, core._excused = True, [early]
    assert (core._is_excused(early, update), core._is_excused(late, update)) == (True, False)


@pytest.mark.more
async def test_a_job_fails_if_it_fails_on_the_trusted_nodes(tmp_path: Path) -> None:
    async with community(tmp_path) as swarm:
        assert (await ended(await start(swarm, lr=1e30)))["state"] == FAILED
        assert quarantined(swarm) == []
