"""Rounds of a packed network: more peers train more samples, and each sample once per epoch."""

from __future__ import annotations

import copy
import random
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np
import pytest
from planner_inputs import AFTER, AUTO, BATCH, GRAPH, begin, ledger, peers, report
from tiny_language import CONTEXT, language_graph

from p2pnet.errors import MalformedError
from p2pnet.graph.adapters import Adaptation, usual_lr, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.rounds.algorithm.assignments import Assignment, count, first, merged
from p2pnet.rounds.host.round_samples import locate
from p2pnet.rounds.orchestrator.round_ledger import WholeBatches
from p2pnet.rounds.planning.round_planner import Assignments, note_for, plan_round
from p2pnet.rounds.planning.round_sizes import SEQUENTIAL_STEPS_MIN, Conditions
from p2pnet.training.task_recipe import TASK_LR_FACTOR
from p2pnet.v1 import log_pb2, pnode_pb2


def plans(steps: int, speeds: Mapping[str, float]) -> Iterator[Assignments]:
    """The rounds of a job in which nothing fails."""
    rounds, step = ledger(steps), AFTER
    while step < AFTER + steps:
        yield (plan := begin(rounds, step, speeds))
        step = rounds.conclude(list(map(report, plan.values())), speeds)


@pytest.mark.parametrize("number", [1, 2, 9, 64])
def test_each_peer_adds_a_batch_to_a_step_of_a_long_job(number: int) -> None:
    rounds = ledger(30 * 64 * 9 * 10)
    plan = begin(rounds, AFTER, peers(number))
    assert [(each.steps, each.samples) for each in plan.values()] == [(30, BATCH)] * number
    assert rounds.conclude(list(map(report, plan.values())), peers(number)) == AFTER + 30 * number
    assert [plan["p0"].step_of(inner) for inner in (0, 29)] == [1, 1 + 29 * number]


@pytest.mark.parametrize(("number", "is_alone"), [(1, True), (2, False)])
def test_an_only_trainer_is_told_so(number: int, is_alone: bool) -> None:
    plan = begin(ledger(1000), AFTER, peers(number))
    assert [each.has_8_bits for each in plan.values()] == [is_alone] * number
    assert Assignment.from_proto(plan["p0"].to_proto()) == plan["p0"]


def test_batches_follow_speed_up_to_twice_the_median() -> None:
    plan = begin(ledger(120_000), AFTER, {"a": 1.0, "b": 2.0, "c": 2.0, "d": 2.0, "e": 100.0})
    assert [plan[peer].samples for peer in "abcde"] == pytest.approx([4, 8, 8, 8, 16], abs=1)


@pytest.mark.parametrize("steps", [1, 5, 31, 120, 4 * SEQUENTIAL_STEPS_MIN])
@pytest.mark.parametrize("number", [1, 3, 8, 64])
def test_short_job_keeps_its_sequential_steps(steps: int, number: int) -> None:
    found = list(plans(steps, peers(number)))
    lengths = [max(each.steps for each in plan.values()) for plan in found]
    assert sum(lengths) >= min(steps, SEQUENTIAL_STEPS_MIN)
    assert max(lengths) - min(lengths) <= 1, "no short last round"
    trained = [at for plan in found for one in plan.values() for r in one.positions for at in r]
    assert sorted(trained) == list(range(steps * BATCH))


@pytest.mark.parametrize("seed", range(3))
def test_samples_that_were_not_trained_are_assigned_again(seed: int) -> None:
    rng, steps = random.Random(seed), 5000
    rounds, step, trained = ledger(steps), AFTER, Counter[int]()
    ahead: Assignments = {}
    while step < AFTER + steps:
        speeds = {peer: rng.uniform(1, 9) for peer in peers(12) if rng.random() < 0.8}
        plan = begin(rounds, step, speeds)
        assert all(plan[peer] == ahead[peer] for peer in ahead if peer in speeds)
        done = {p: rng.choice((0, rng.randint(1, a.steps), a.steps)) for p, a in plan.items()}
        reports = [report(plan[peer], done[peer]) for peer in plan if done[peer]]
        assert all(rounds.accepts(plan[p], report(plan[p], done[p])) for p in plan)
        if reports:
            for peer, each in plan.items():
                for positions in first(each.positions, each.samples_in(done[peer])):
                    trained.update(positions)
            step, ahead = rounds.conclude(reports, speeds), rounds.ahead(speeds)
    assert set(trained.values()) == {1}
    assert len(trained) > (steps - 3) * BATCH  # a round advances a step even with fewer samples


def commit_of(rounds: WholeBatches, step: int) -> log_pb2.Commit:
    bounds = [bound for each in rounds.untrained for bound in (each.start, each.stop)]
    return log_pb2.Commit(step=step, untrained=bounds)


@pytest.mark.parametrize("graph", [GRAPH, AUTO], ids=["fixed", "auto"])
@pytest.mark.parametrize("seed", range(2))
def test_takeovers_neither_skip_nor_repeat_samples(graph: CompiledGraph, seed: int) -> None:
    rng, steps = random.Random(seed), 3000
    rounds, step, trained = ledger(steps, graph), AFTER, Counter[int]()
    kept: Assignments = {}  # what peers have started under the previous orchestrator
    while step < AFTER + steps:
        speeds = {peer: rng.uniform(1, 9) for peer in peers(8) if rng.random() < 0.8}
        given = Conditions(len(speeds), len(speeds), speed=5.0)
        plan, reports = begin(rounds, step, speeds, given), []
        for peer in rng.sample(sorted(plan), len(plan)):
            loop = kept.get(peer, plan[peer])
            done = (
                loop.steps if rounds.plan.is_last else rng.randint(loop.steps // 2 + 1, loop.steps)
            )
            if rounds.accepts(plan[peer], report(loop, done)):
                reports.append(report(loop, done))
                trained.update(at for r in first(loop.positions, loop.samples_in(done)) for at in r)
        step, kept = rounds.conclude(reports, speeds), {}
        if rng.random() < 0.5:
            rounds, kept = ledger(steps, graph, commit_of(rounds, step)), rounds.ahead(speeds)
    assert trained == Counter(range(steps * BATCH))


def test_only_a_commit_of_this_job_has_untrained_samples() -> None:
    plan = begin(ledger(100), AFTER, peers(2))
    earlier = log_pb2.Commit(step=AFTER, untrained=[400, 800])
    assert begin(ledger(100, GRAPH, earlier), AFTER, peers(2)) == plan


def test_too_many_ranges_are_recorded_without_their_smallest_gaps() -> None:
    positions = (range(2), range(3, 4), range(9, 10), range(12, 20))
    assert merged(positions, 4) == positions
    assert merged(positions, 2) == (range(4), range(9, 20))


def test_copy_of_a_ledger_continues_independently() -> None:
    rounds = ledger(5000, AUTO)
    reports = list(
        map(report, begin(rounds, AFTER, peers(3), Conditions(3, 3, speed=5.0)).values())
    )
    alone = copy.deepcopy(rounds)
    step = rounds.conclude(reports, peers(3))
    following = copy.copy(rounds)
    plan = begin(following, step, peers(2), Conditions(2, 2, speed=1.0))
    following.conclude(list(map(report, plan.values())), peers(2))
    assert rounds.conclude(reports[1:], peers(3)) == alone.conclude(reports[1:], peers(3)) < step
    assert (rounds.untrained, rounds.ahead({})) == (alone.untrained, alone.ahead({}))


def test_planned_rounds_keep_their_length_while_trainers_alternate() -> None:
    rounds = ledger(100_000, AUTO, keeps_work=False)
    plan = begin(rounds, AFTER, peers(4), Conditions(8, 4.25, has_aggregator=True))
    assert {each.steps for each in plan.values()} == {10}, "speed unknown"
    assert not rounds.plan.seconds_left
    job = rounds.view(AFTER, Conditions(8, 4.25, 40.0, 2.0, 4.25, has_aggregator=True))
    four, five = (plan_round(job, peers(number)).assignments for number in (4, 5))
    assert (len(four), len(five), note_for(job, 8)) == (4, 5, "")
    assert four["p0"].steps == pytest.approx(five["p0"].steps, abs=1)
    assert four["p0"].steps * BATCH / 40.0 > 9 * 2.0
    begin(rounds, AFTER, peers(4), job.conditions)
    assert rounds.plan.seconds_left == pytest.approx(100_000 * BATCH / 40 / 4.25, rel=0.1)
    assert rounds.plan.outlook == "all 8 machines help; the limit is verification"


@pytest.mark.parametrize("has_aggregator", [False, True])
def test_machines_behind_slow_links_stay_idle(has_aggregator: bool) -> None:
    rounds = ledger(1000, AUTO)
    given = Conditions(5, 5, 40.0, 0.0, 0.0, 100.0, 100.0, has_aggregator)
    assert rounds.view(AFTER, given).slots == 1
    assert list(begin(rounds, AFTER, {**peers(4), "fast": 9.0, "slow": 1.0}, given)) == ["fast"]
    assert rounds.plan.note.startswith("5 machines stay idle, as more would not end the job sooner")
    assert rounds.plan.note.endswith("the limit is bandwidth")


def test_planned_round_of_a_slow_model_still_trains_a_batch() -> None:
    rounds, step, samples = ledger(5, AUTO), AFTER, 0
    while step < AFTER + 5:
        (own,) = begin(rounds, step, peers(1), Conditions(speed=1e-4)).values()
        step, samples = rounds.conclude([report(own)], peers(1)), samples + count(own.positions)
    assert (own.samples, samples) == (1, 5 * BATCH)


def test_no_inner_step_is_beyond_the_schedule() -> None:
    rounds = ledger(20)
    plan = begin(rounds, AFTER, peers(8))
    step = rounds.conclude([report(plan["p0"], 1)], peers(8))  # less than a batch
    for each in begin(rounds, step, peers(8)).values():
        assert step + each.step_of(each.steps - 1) == AFTER + 20


@pytest.mark.parametrize(
    ("steps", "number", "note"),
    [
        (100, 1, ""),
        (2000, 2, ""),
        (100, 2, "the job is short, so the peers share 8 samples per step"),
        (100, 11, "share 8 samples per step, and --batch-size leaves 3 of them idle"),
    ],
)
def test_status_says_why_a_short_job_gains_less(steps: int, number: int, note: str) -> None:
    rounds = ledger(steps)
    begin(rounds, AFTER, peers(number))
    assert rounds.plan.note.endswith(note)
    assert bool(rounds.plan.note) == bool(note)


@pytest.mark.parametrize(
    ("number", "note"), [(2, ""), (11, "--batch-size leaves 3 of the peers idle")]
)
def test_rounds_of_one_step_do_not_call_a_long_job_short(number: int, note: str) -> None:
    graph = language_graph(max_length=CONTEXT, rounds={"steps": 1}, optimizer={"type": "AdamW"})
    rounds = ledger(100_000, graph)
    begin(rounds, AFTER, peers(number))
    assert rounds.plan.is_gradient
    assert rounds.plan.note == note


def test_other_samples_count_only_in_an_orchestrators_first_round() -> None:
    rounds, other = ledger(10_000), Assignment.of((range(4000, 4240),), 30, 30)
    plan = begin(rounds, AFTER, peers(1))
    assert rounds.accepts(plan["p0"], report(other))
    for wrong in (range(4000, 8000), range(79_900, 80_140)):
        assert not rounds.accepts(plan["p0"], report(Assignment.of((wrong,), 30, 30)))
    plan = begin(rounds, rounds.conclude([report(other)], peers(1)), peers(1))
    assert not rounds.accepts(plan["p0"], report(other))


@pytest.mark.parametrize(
    ("steps", "positions"),
    [(1, []), (1, [3]), (1, [3, 3]), (1, [5, 3]), (0, [0, 4]), (5, [0, 4]), (1, [0, 2**64 - 1])],
)
def test_invalid_assignments_are_refused(steps: int, positions: list[int]) -> None:
    with pytest.raises(MalformedError):
        Assignment.from_proto(
            pnode_pb2.Assignment(steps=steps, positions=positions, span=1, peers=1)
        )


def test_each_epoch_has_every_sample_in_a_new_order() -> None:
    sizes, job = np.array([5, 0, 9, 7]), log_pb2.JobBegin(epochs=2, batch_size=4, steps=12)

    def at(*positions: range) -> list[tuple[int, int]]:
        found = [(shard, int(row)) for shard, rows in locate(sizes, job, positions) for row in rows]
        assert len(found) == count(positions)
        return found

    every, both = [(shard, row) for shard in range(4) for row in range(sizes[shard])], at(range(48))
    assert sorted(both[:21]) == sorted(both[24:45]) == every
    assert both[21:24] == both[:3] != both[24:27]
    assert at(range(20, 26), range(3, 4)) == [*both[20:26], both[3]]
    with pytest.raises(MalformedError, match="not in the job"):
        at(range(40, 49))


@pytest.mark.parametrize(("steps", "for_rate"), [(100, 1), (2000, 2), (10_000, 4)])
def test_muons_rate_grows_with_whole_batches(steps: int, for_rate: int) -> None:
    graph = replace(GRAPH, optimizer=replace(GRAPH.optimizer, type="Muon"))
    plan = begin(ledger(steps, graph), AFTER, peers(4))
    assert [each.peers for each in plan.values()] == [for_rate] * 4


@pytest.mark.parametrize(
    ("times_usual", "steps", "for_rate"),
    [
        (0.5, 100, 8),
        (1.0, 100, 8),
        (1.2, 100, 4),
        (TASK_LR_FACTOR, 100, 1),
        (TASK_LR_FACTOR, 4000, 4),
    ],
)
def test_sharing_a_batch_does_not_raise_an_adapters_high_rate(
    times_usual: float, steps: int, for_rate: int
) -> None:
    base, usual = GRAPH, Adaptation(rounds=30, max_length=CONTEXT)
    lr = times_usual * usual_lr(with_adapters(base, usual))
    plan = begin(ledger(steps, with_adapters(base, replace(usual, lr=lr))), AFTER, peers(8))
    assert [each.peers for each in plan.values()] == [for_rate] * 8


@pytest.mark.parametrize(
    ("of_spec", "of_job", "for_rate"), [(1.0, TASK_LR_FACTOR, 1), (TASK_LR_FACTOR, 1.0, 8)]
)
def test_a_jobs_own_rate_counts_instead_of_the_adapters(
    of_spec: float, of_job: float, for_rate: int
) -> None:
    adaptation = Adaptation(rounds=30, max_length=CONTEXT)
    usual = usual_lr(with_adapters(GRAPH, adaptation))
    graph = with_adapters(GRAPH, replace(adaptation, lr=of_spec * usual))
    plan = begin(ledger(100, graph, lr=of_job * usual), AFTER, peers(8))
    assert [each.peers for each in plan.values()] == [for_rate] * 8
