"""Planning is a pure function, which has a reason for every wait and every idle machine."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from planner_inputs import AFTER, AUTO, GRAPH, ledger

from p2pnet.rounds.community.orchestrator.assumed_speeds import AssumedSpeeds
from p2pnet.rounds.planning.community_planner import plan_community_round
from p2pnet.rounds.planning.community_view import CommunityView, Machine
from p2pnet.rounds.planning.round_plan import Idle, RoundPlan, WaitsFor
from p2pnet.rounds.planning.round_sizes import Conditions

ROUND_S = 100.0
USUAL = Machine(observed_speed=1.0, gflops=100.0)
TRUSTED = replace(USUAL, is_trusted=True)
ONE_STEP = replace(
    GRAPH,
    rounds=1,
    round_warmup=0,
    optimizer=replace(GRAPH.optimizer, type="AdamW"),
)


def job_of(graph=GRAPH, steps=10_000):
    given = Conditions(speed=1.0, has_aggregator=True)
    return ledger(steps, graph, keeps_work=False).view(AFTER, given)


def busy(machine, share=1.0):
    """The machine, with replays for this share of a round."""
    return replace(machine, is_replaying=True, backlog_s=share * ROUND_S)


def decide(job, machines, **fields):
    """Plans for these machines and the trusted node T."""
    community = CommunityView(
        machines={"T": TRUSTED, **machines}, aggregator="T", last_round_s=ROUND_S, **fields
    )
    return plan_community_round(job, community, random.Random(0))


@pytest.mark.parametrize(
    ("machine", "reason"),
    [
        (replace(USUAL, is_ready=False), Idle.NOT_READY),
        (replace(USUAL, is_newcomer=True, needs_trial=True), Idle.NEWCOMER),
        (replace(USUAL, is_backed_off=True), Idle.BACKED_OFF),
        (replace(USUAL, has_untested_build=True), Idle.UNTESTED_BUILD),
        (replace(USUAL, has_weights=False), Idle.LACKS_WEIGHTS),
        (busy(USUAL, 0.8), Idle.REPLAYING),
        (busy(USUAL, 0.7), Idle.KEPT_FOR_REPLAYS),
    ],
)
def test_one_of_two_volunteers_is_idle(machine, reason):
    plan = decide(job_of(), {"x": machine, "y": USUAL}).outcome
    assert plan.idle == {"x": reason}


def test_other_rounding_matters_only_in_an_unstable_job():
    machines = {"x": replace(USUAL, has_other_rounding=True)}
    assert decide(job_of(), machines).outcome.idle == {}
    assert decide(job_of(), machines, is_unstable=True).outcome.idle == {"x": Idle.UNSTABLE_JOB}


def test_slow_machines_neither_train_nor_verify_beside_a_fast_one():
    fast = replace(TRUSTED, observed_speed=50.0, gflops=5000.0)
    decision = decide(job_of(), {"T": fast, "x": USUAL, "y": USUAL})
    assert decision.outcome.idle == dict.fromkeys("xy", Idle.TOO_SLOW)
    assert decision.fast_verifiers == {"T"}


def test_a_single_volunteer_would_only_add_replays():
    decision = decide(job_of(AUTO), {"x": USUAL})
    assert decision.outcome.idle == {"x": Idle.ONE_TRAINER}
    assert (decision.passed_over, decision.prefetch.peers_max) == (("x",), 0)


def test_a_short_job_has_a_slot_for_each_sample_of_its_batch():
    plan = decide(job_of(GRAPH, 100), {f"x{number}": USUAL for number in range(20)}).outcome
    assert list(plan.idle.values()) == [Idle.NO_SLOT] * 13


def test_a_machine_that_would_delay_a_gradient_is_tried_again_by_its_guessed_speed():
    slow = replace(USUAL, observed_speed=0.05)
    decision = decide(job_of(ONE_STEP), {"x": slow, "y": USUAL}, overlaps=False)
    assert (decision.outcome.idle, decision.passed_over) == ({"x": Idle.NO_SAMPLES}, ("x",))
    machines = {"x": replace(slow, guessed_speed=0.5), "y": USUAL}
    assert decide(job_of(ONE_STEP), machines, overlaps=False).outcome.idle == {}


def test_a_trusted_node_is_timed_before_volunteers_train_without_it():
    machines = {"T": busy(replace(TRUSTED, observed_speed=0.0), 0.5), "x": USUAL}
    plan = decide(job_of(ONE_STEP), machines, knows_trusted_speed=False).outcome
    assert plan.idle == {"x": Idle.TIMING_TRUSTED_NODE}


def test_a_trusted_node_that_must_be_timed_displaces_only_one_volunteer():
    job, untimed = job_of(ONE_STEP), replace(USUAL, observed_speed=0.0)
    job = replace(job, work=replace(job.work, slots=64))
    machines = dict.fromkeys("ABCDEFGH", untimed) | {"T": replace(untimed, is_trusted=True)}
    plan = decide(job, machines, knows_trusted_speed=False, overlaps=False).outcome
    assert "T" in plan.assignments
    assert list(plan.idle.values()) == [Idle.TIMING_TRUSTED_NODE]


def test_rounds_stay_long_while_machines_fetch_the_weights_over_a_slow_link():
    job = job_of(AUTO)
    job = replace(job, work=replace(job.work, values=20_000_000))

    def steps(volunteers):
        return decide(job, volunteers).outcome.steps

    fetching = dict.fromkeys("wxyz", replace(USUAL, has_weights=False))
    assert steps(fetching) == steps(dict.fromkeys("wxyz", USUAL)) > 2 * steps({})


def short_job(steps_left=50):
    """A job of 50 steps, on machines that need 4 s for a sample and 3 s for a round's overhead."""
    job = job_of(AUTO, 50)
    return replace(
        job,
        conditions=replace(job.conditions, speed=0.25, overhead_s=3.0),
        after=job.last_step - steps_left,
        untrained=(range(8 * steps_left),),
    )


def shares_of(plan):
    return {peer: each.samples_in(each.steps) for peer, each in plan.assignments.items()}


LAB = dict.fromkeys("abcdefg", replace(USUAL, verification_rate=0.1))


def test_rounds_shrink_towards_the_end():
    sizes = []
    while sum(sizes) < 50:
        sizes.append(decide(short_job(50 - sum(sizes)), LAB).outcome.samples // 8)
    assert sizes == [10, 10, 10, 10, 5, 2, 3]


def test_the_only_volunteer_does_not_train_alone_while_its_verifier_is_busy():
    """That update would be replayed too, so both machines would go on doing the same work."""
    assert set(decide(short_job(), {"a": LAB["a"]}).outcome.assignments) == {"T", "a"}
    machines = {"T": busy(TRUSTED), "a": LAB["a"]}
    assert decide(short_job(), machines).outcome.reason is WaitsFor.MORE_MACHINES


def test_a_verifier_trains_what_it_can_finish_with_the_others():
    machines = LAB | {"a": busy(LAB["a"], 0.04), "b": busy(LAB["b"], 0.2)}
    plan = decide(short_job(), machines).outcome
    assert shares_of(plan) == dict.fromkeys("Tcdefg", 12) | {"a": 8}
    assert (plan.idle, plan.delays_s["a"]) == ({"b": Idle.REPLAYING}, 4.0)


def test_the_only_free_machine_does_not_dominate_a_round():
    machines = {peer: busy(each) for peer, each in LAB.items()} | {"T": busy(TRUSTED), "a": USUAL}
    assert max(shares_of(decide(short_job(), machines).outcome).values()) <= 2 * 80 / 6


def test_first_updates_are_small_since_the_next_round_waits_for_them():
    new = replace(USUAL, is_newcomer=True)
    one = shares_of(decide(short_job(), LAB | {"a": new}).outcome)
    assert one["a"] <= 2 < 10 <= one["b"]
    most = shares_of(decide(short_job(), dict.fromkeys(LAB, new)).outcome)
    assert most == dict.fromkeys(["T", *LAB], 2)


@pytest.mark.parametrize(
    ("machines", "reason"),
    [
        ({"T": replace(TRUSTED, is_ready=False), "x": USUAL}, WaitsFor.TRUSTED_NODE),
        ({"T": replace(TRUSTED, has_urgent_trial=True)}, WaitsFor.TRIAL),
        ({"T": busy(TRUSTED), "x": busy(USUAL)}, WaitsFor.FREE_MACHINE),
        ({"T": busy(TRUSTED), "x": USUAL}, WaitsFor.TRUSTED_SPEED),
        (dict.fromkeys("uvwxyz", busy(USUAL)), WaitsFor.MORE_MACHINES),
    ],
)
def test_a_round_waits(machines, reason):
    assert decide(job_of(), machines, knows_trusted_speed=False).outcome.reason is reason


def random_machine(rng):
    machine = Machine(
        is_trusted=rng.random() < 0.1,
        is_ready=rng.random() < 0.9,
        is_newcomer=rng.random() < 0.1,
        has_weights=rng.random() < 0.9,
        verification_rate=rng.choice((0.1, 1.0)),
        observed_speed=rng.choice((0.0, 0.02, 1.0, 3.0)),
        gflops=rng.choice((0.0, 2.0, 100.0)),
    )
    return busy(machine, rng.random()) if rng.random() < 0.4 else machine


@pytest.mark.parametrize("graph", [GRAPH, AUTO, ONE_STEP], ids=["fixed", "auto", "gradients"])
def test_every_machine_trains_or_has_a_reason_and_planning_changes_nothing(graph):
    rng = random.Random(0)
    for _ in range(50):
        job = job_of(graph, rng.choice((1, 40, 10_000)))
        machines = {f"x{number}": random_machine(rng) for number in range(rng.randrange(12))}
        decision = decide(job, machines)
        outcome = decision.outcome
        trainers = outcome.assignments if isinstance(outcome, RoundPlan) else {}
        assert sorted([*trainers, *outcome.idle]) == sorted(["T", *machines])
        assert decide(job, machines) == decision


def test_a_guess_never_changes_an_observed_speed():
    observed = {"x": 1.0}
    speeds = AssumedSpeeds(observed)
    for _ in range(3):
        speeds.raise_guess("x", 2.1)
    assert speeds["x"] == pytest.approx(2.0)
    speeds.raise_guess("x", 2.1)
    speeds.raise_guess("never timed", 2.1)
    assert (dict(speeds), observed) == ({"x": 2.1}, {"x": 1.0})
    speeds.drop_guess("x")
    assert dict(speeds) == observed
