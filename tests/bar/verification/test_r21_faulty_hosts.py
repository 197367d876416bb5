"""R21 to R23: faulty hosts are detected, and honest ones are never quarantined.

R21, `check: all`, 3 of 16 hosts faulty: nothing wrong is committed, a faulty host is quarantined
within 3 wrong results (p99), and the compute overhead is at most 120 %. R22, `check: auto`,
colluding hosts with intermittent faults: they are caught within 20 wrong results (median), at an
overhead of at most 15 %. R23, hosts with different rounding: no honest one is quarantined in 10,000
comparisons.

Full form: 100,000 steps. Short form: 3,000. Each mutant lacks one defense.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from statistics import median, quantiles
from typing import TYPE_CHECKING

import pytest
from verified_network import SNAPSHOT_EVERY, Behaviour, Outcome, VerifiedNetwork

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.verification import step_verification
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.attempts import TensorOrder
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.step_verification import Approve, StepVerification

if TYPE_CHECKING:
    from scale import Scale

HOSTS, FAULTY_HOSTS = 16, 3
STEPS, SHORT = 100_000, 3_000
RUN = 1_000  # steps per network; the next one has new faulty hosts
KINDS = (("out",), ("back",), ("sum",), ("state",), ("out", "back", "sum"))


def swarm(make_faulty: Callable[[int], Behaviour], **honest: str) -> dict[str, Behaviour]:
    faulty_hosts = {f"liar{number}": make_faulty(number) for number in range(FAULTY_HOSTS)}
    return faulty_hosts | {f"honest{n}": Behaviour(**honest) for n in range(HOSTS - FAULTY_HOSTS)}


def played(
    check: str,
    steps: int,
    make_hosts: Callable[[random.Random], dict[str, Behaviour]],
    make: Callable[..., StepVerification] = StepVerification,
    *,
    judges: bool = True,
) -> list[Outcome]:
    found = []
    for seed in range(steps // RUN):
        hosts = make_hosts(random.Random(seed))
        found.append(VerifiedNetwork(hosts, check, seed, make, judges=judges).run(RUN))
    return found


def extra(runs: list[Outcome]) -> float:
    return sum(run.computed for run in runs) / sum(run.steps for run in runs) - 1


def honest_ones(runs: list[Outcome]) -> list[str]:
    return [host for run in runs for host in run.quarantined if host.startswith("honest")]


def always(rng: random.Random) -> dict[str, Behaviour]:
    """Hosts that are faulty in every step, each in a different way."""
    return swarm(lambda n: Behaviour(lambda step: True, rng.choice(KINDS), f"{n}"))


def judge_all(runs: list[Outcome]) -> None:
    """R21."""
    assert sum(run.wrong for run in runs) == 0, "wrong results were committed"
    assert honest_ones(runs) == [], "honest hosts were quarantined"
    faults = [run.faults.get(host, 0) for run in runs for host in run.quarantined]
    assert len(faults) > 2 * len(runs)  # nearly all of them
    assert quantiles(faults, n=100)[98] <= 3
    assert extra(runs) <= 1.2


@pytest.mark.more
def test_nothing_wrong_is_committed_with_full_verification(scale: Scale) -> None:
    judge_all(played("all", STEPS if scale.as_written else SHORT, always))


class Trusting(StepVerification):
    """Approves every step without verification."""

    def complete(self, *args: object, **more: object) -> Approve:
        return Approve()


class Blaming(TensorOrder):
    """Blames every host with a wrong output, even if its input was already wrong."""

    def is_at_fault(self, statement: Statement, values: Mapping[str, bytes]) -> bool:
        return any(values.get(name, value) != value for name, value in statement.made.items())


def test_r21_mutant_without_comparison_commits_wrong_results() -> None:
    with pytest.raises(AssertionError, match="wrong results were committed"):
        judge_all(played("all", SHORT, always, Trusting))


def test_r21_mutant_that_ignores_inputs_quarantines_honest_hosts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(step_verification, "TensorOrder", Blaming)
    with pytest.raises(AssertionError, match="honest hosts were quarantined"):
        judge_all(played("all", SHORT, always))


def intermittent(rng: random.Random) -> dict[str, Behaviour]:
    """Colluding sleepers that return the same wrong result in 10 % of the steps after the 50th.

    They avoid the last step before a snapshot, which a naive verifier might always pick.
    """
    seed = rng.random()

    def faults(step: int) -> bool:
        return (
            step > 50
            and step % SNAPSHOT_EVERY != 0
            and random.Random(f"{seed}{step}").random() < 0.1
        )

    return swarm(lambda n: Behaviour(faults, ("out", "back", "sum"), "pact"))


def judge_some(runs: list[Outcome]) -> None:
    """R22."""
    faults = [run.faults[host] for run in runs for host in run.quarantined if host in run.faults]
    assert honest_ones(runs) == []
    # A rarely chosen host may not have had enough faults.
    assert len(faults) > len(runs), "too few were quarantined"
    assert median(faults) <= 20
    assert extra(runs) <= 0.15


@pytest.mark.parametrize("judges", [True, False], ids=["judges", "has no room"])
@pytest.mark.more
def test_intermittent_faults_are_detected_quickly(
    judges: bool, scale: Scale, figure: Callable[[str], None]
) -> None:
    """The orchestrator either resolves disputes itself, or lacks the memory to do so."""
    runs = played("auto", STEPS if scale.as_written else 2 * SHORT, intermittent, judges=judges)
    judge_some(runs)
    faults = [run.faults[host] for run in runs for host in run.quarantined]
    wrong = sum(run.wrong for run in runs), sum(run.commits for run in runs)
    figure(
        f"{len(faults)} condemned, median {median(faults)} lies, {extra(runs):.0%} more computing; "
        f"{wrong[0]} of {wrong[1]} commits have a lie"
    )


def test_r22_mutant_that_trusts_any_two_quarantines_honest_hosts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(StepVerification, "_can_blame", lambda *given: True)
    assert honest_ones(played("auto", 2 * SHORT, intermittent, judges=False))


class PredictableSampling(Reputation):
    """Samples nothing but the mandatory step per snapshot interval, which is always the last."""

    def rate(self, host: str, *, registered: bool = False) -> float:
        return 0.0


def test_r22_mutant_with_predictable_sampling_detects_nothing() -> None:
    def make(graph: CompiledGraph, arbiter: Arbiter) -> StepVerification:
        return StepVerification(
            graph, Arbiter(arbiter.mode, PredictableSampling(), lambda: 1 - 1e-9)
        )

    with pytest.raises(AssertionError, match="too few were quarantined"):
        judge_some(played("auto", 2 * SHORT, intermittent, make))


@pytest.mark.more
def test_registered_hosts_cost_little() -> None:
    def make(graph: CompiledGraph, arbiter: Arbiter) -> StepVerification:
        return StepVerification(
            graph, replace(arbiter, me="", registered=lambda host: host.startswith("honest"))
        )

    def hosts(rng: random.Random) -> dict[str, Behaviour]:
        return {f"honest{n}": Behaviour() for n in range(HOSTS)}

    assert extra(played("auto", SHORT, hosts, make)) <= 0.03
    assert 0.05 < extra(played("auto", SHORT, hosts)) <= 0.15


def unlike(rng: random.Random) -> dict[str, Behaviour]:
    """Honest hosts with three different rounding behaviors."""
    return {f"honest{n}": Behaviour(rounds="abc"[n % 3]) for n in range(HOSTS)}


@pytest.mark.more
def test_honest_hosts_are_never_quarantined(scale: Scale) -> None:
    runs = played("all", 10_000 if scale.as_written else 2_000, unlike)
    assert honest_ones(runs) == []
    assert sum(run.comparisons for run in runs) >= (10_000 if scale.as_written else 2_000)
    assert extra(runs) <= 1.0
