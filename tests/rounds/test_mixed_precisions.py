"""Rounds among cards and CPUs: how they are planned, and who verifies their updates."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from community_rounds import Reply, Request, cheat, counted, resign, standings, tamper
from job_swarm import FedSwarm
from objective_jobs import imported, pairs
from packed_rounds import Rounds, committed, slow_down, texts
from planner_inputs import AFTER, AUTO, ledger

from p2pnet import AsyncNetwork
from p2pnet.base.keys import sha256
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.graph.attestations import as_coarse
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.rounds.algorithm.precision import (
    FLOAT16_STEPS_MIN,
    MIXED_STEPS_MAX,
    Rounding,
    mixes_precisions,
)
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.verification_queue import VerificationQueue
from p2pnet.rounds.community.orchestrator.verification_task import (
    NOT_REPRODUCED,
    UNDECIDED,
    Ruling,
    Task,
)
from p2pnet.rounds.planning.community_planner import plan_community_round
from p2pnet.rounds.planning.community_view import CommunityView, Machine
from p2pnet.rounds.planning.round_plan import RoundPlan
from p2pnet.rounds.planning.round_sizes import Conditions

__all__ = ["committed"]
pytestmark = pytest.mark.runs_on("virtual asyncio")

CPU, OTHER_CPU = Rounding("aaaaaaa0aaaaaaaa"), Rounding("aaaaaaa0bbbbbbbb")
CARD, OTHER_CARD = (Rounding(as_coarse(each.fingerprint)) for each in (CPU, OTHER_CPU))


@pytest.mark.parametrize(
    ("machines", "is_mixed"),
    [
        ((CPU, OTHER_CPU), False),
        ((CARD, CARD), False),
        ((CPU, CARD), True),
        ((CARD, OTHER_CARD), True),
        ((CARD, CARD._replace(software="newer")), True),
    ],
)
def test_only_float16_beside_other_rounding_mixes_precisions(
    machines: tuple[Rounding, ...], is_mixed: bool
) -> None:
    assert mixes_precisions(machines) == is_mixed


def plan_for(volunteers: int, *, is_mixed: bool) -> RoundPlan:
    """A round of a long job with much overhead, which makes rounds long."""
    usual = Machine(observed_speed=1.0, gflops=100.0)
    machines = {f"x{number}": usual for number in range(volunteers)}
    machines["T"] = replace(usual, is_trusted=True)
    given = Conditions(speed=1.0, overhead_s=100.0, has_aggregator=True)
    job = ledger(100_000, AUTO, keeps_work=False).view(AFTER, given)
    view = CommunityView(machines=machines, aggregator="T", mixes_precisions=is_mixed)
    plan = plan_community_round(job, view, random.Random(0)).outcome
    assert isinstance(plan, RoundPlan)
    return plan


@pytest.mark.parametrize("is_mixed", [False, True])
def test_a_mixed_round_is_short_and_has_8_bits(is_mixed: bool) -> None:
    plan = plan_for(6, is_mixed=is_mixed)
    assert {each.has_8_bits for each in plan.assignments.values()} == {is_mixed}
    assert (plan.steps <= MIXED_STEPS_MAX) == is_mixed
    assert plan.job.choice.last_steps >= 2 * FLOAT16_STEPS_MIN or not is_mixed


@pytest.mark.parametrize("volunteers", [0, 1])
def test_a_trusted_node_that_trains_alone_keeps_its_long_rounds(volunteers: int) -> None:
    plan = plan_for(volunteers, is_mixed=True)
    assert (list(plan.assignments), plan.steps > MIXED_STEPS_MAX) == (["T"], True)


@pytest.mark.parametrize(
    ("planned", "is_judged"),
    [
        ({"allows_float16": True}, False),
        ({"allows_float16": True, "is_mixed": True}, True),
        ({}, True),
    ],
    ids=["planned for CPUs", "mixed", "short"],
)
def test_a_card_referees_only_what_it_can_reproduce(planned: Any, is_judged: bool) -> None:
    queue = VerificationQueue(
        "T",
        random.Random(0),
        100.0,
        can_reproduce=lambda _, update: update.is_reproducible_with(CARD),
    )
    queue.open(task := Task(Result("x", "x", b"true", CPU.fingerprint, **planned), 0, 10.0))
    effects = queue.advance({"T": CARD.fingerprint}, 0.0)
    assert (task.referee, effects) == (("T", []) if is_judged else ("", [Ruling(task, UNDECIDED)]))


@asynccontextmanager
async def with_cards(
    path: Path, monkeypatch: pytest.MonkeyPatch, cards: str, trusted: str = "a"
) -> AsyncIterator[tuple[FedSwarm, AsyncNetwork]]:
    """Four machines, of which the named ones compute with the GPU's backend."""
    load_frozen = InnerLoop.load_frozen
    async with imported(path, "axyz", trusted=trusted) as (swarm, base):

        async def load(self: InnerLoop, *args: Any) -> None:
            await load_frozen(self, *args)
            if any(self._compute is swarm[name].host.compute for name in cards):
                self.backend = self.backend or _Card()

        monkeypatch.setattr(InnerLoop, "load_frozen", load)
        for node in swarm.nodes.values():
            await node.host.compute.ensure_fingerprint()
            slow_down(node, 1.0)
        yield swarm, base


class _Card(GpuBackend):
    name = "float16"  # a real card's check has found its attention kernels before it is ready


def reasons(swarm: FedSwarm) -> set[str]:
    return {event["reason"] for event in swarm.emitted("repeated")}


def bits_of_shared_rounds(committed: Rounds) -> set[int]:
    reports = (report for each in committed if len(each) > 1 for report in each.values())
    return {8 if report.assignment.has_8_bits else 4 for report in reports}


@pytest.mark.more
@pytest.mark.parametrize(
    ("cards", "steps", "bits"),
    [("xy", 1, 8), ("xy", 8, 8), ("a", 8, 8), ("axyz", 8, 4), ("", 8, 4)],
)
async def test_cards_and_cpus_accept_each_others_updates(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    committed: Rounds,
    cards: str,
    steps: int,
    bits: int,
) -> None:
    async with with_cards(tmp_path, monkeypatch, cards) as (swarm, base):
        network = await base.adapter(2, rounds=steps)
        await network.train(texts(24 * steps), batch_size=3 if steps == 1 else 1, epochs=1)
        assert (reasons(swarm), set("".join(counted(swarm)))) == ({""}, set("axyz"))
        assert bits_of_shared_rounds(committed) == {bits}


@pytest.mark.more
async def test_the_metrics_of_preferences_agree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: Rounds
) -> None:
    """A first step's margins are 0, so that any rounding could change how many are positive."""
    async with with_cards(tmp_path, monkeypatch, "xyz") as (swarm, base):
        network = await base.adapter(2, rounds=1)
        await network.train(pairs(range(192)), objective="dpo", batch_size=48, epochs=1)
        assert (reasons(swarm), len(committed[0]) > 1) == ({""}, True)


@pytest.mark.more
async def test_a_swarm_that_verifies_mixes_precisions_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: Rounds
) -> None:
    async with with_cards(tmp_path, monkeypatch, "xy", trusted="") as (swarm, base):
        network = await base.adapter(2, rounds=8, check="all")
        await network.train(texts(64), batch_size=1, epochs=1)
        assert (reasons(swarm), bits_of_shared_rounds(committed)) == ({""}, {8})


@pytest.mark.more
async def test_a_card_that_cheats_loses_its_standing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: Rounds
) -> None:
    async with with_cards(tmp_path, monkeypatch, "x") as (swarm, base):
        tests: set[bool] = set()

        def note(request: Request, reply: Reply) -> None:
            if request.HasField("stability_test"):
                tests.add(request.perturbs_float16)

        cheat(swarm["x"], "with-standing")
        tamper(monkeypatch, swarm["a"], note)
        network = await base.adapter(2, rounds=8)
        await network.train(texts(120), batch_size=1, epochs=1)
        assert (reasons(swarm), tests) == ({"", NOT_REPRODUCED}, {True})
        assert "x" not in "".join(counted(swarm))
        assert (await standings(swarm, network))["x"] == "newcomer"


def state_float16(swarm: FedSwarm, name: str, field: str) -> Callable[[Request, Reply], None]:
    """Has a machine that declares float32 state float16 in its updates, or in its replays."""

    def edit(report: Any) -> None:
        if report.steps >= FLOAT16_STEPS_MIN:
            report.fingerprint = as_coarse(report.fingerprint)
            if field == "repeated" and not report.assignment.has_8_bits:
                report.update.digest = sha256(b"another update")
                report.loss *= 2  # so it is far from the author's without a download

    return lambda _, reply: resign(swarm[name], getattr(reply, field), edit)


@pytest.mark.more
async def test_an_undeclared_precision_counts_only_from_the_next_round_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: Rounds
) -> None:
    async with with_cards(tmp_path, monkeypatch, "") as (swarm, base):
        tamper(monkeypatch, swarm["x"], state_float16(swarm, "x", "report"))
        await (await base.adapter(2, rounds=8)).train(texts(320), batch_size=1, epochs=1)
        by_x = [each[swarm["x"].peer_id] for each in committed if swarm["x"].peer_id in each]
        assert {each.assignment.has_8_bits for each in by_x if each.steps == 8} == {True}
        assert (reasons(swarm), bits_of_shared_rounds(committed)) == ({""}, {4, 8})


@pytest.mark.more
async def test_a_referee_with_an_undeclared_precision_blames_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, committed: Rounds
) -> None:
    async with with_cards(tmp_path, monkeypatch, "") as (swarm, base):
        tamper(monkeypatch, swarm["a"], state_float16(swarm, "a", "repeated"))
        network = await base.adapter(2, rounds=8)
        await network.train(texts(200), batch_size=1, epochs=1)
        assert reasons(swarm) == {"", UNDECIDED}
        assert {(await standings(swarm, network))[name] for name in "xyz"} == {"standing"}
        assert 8 in bits_of_shared_rounds(committed)
