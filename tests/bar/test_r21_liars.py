"""R21 to R23: hosts that lie are found, honest ones are never condemned.

R21, `check: all`, 3 of 16 hosts lie: nothing wrong is committed, a liar is condemned after 3 lies
(p99), and that takes at most 120 % more computing. R22, `check: auto`, hosts that lie now and then,
all the same: caught after 20 lies (median), at most 15 % more computing, no honest one condemned.
R23,
hosts that round differently: no honest one is condemned in 10,000 comparisons.

As written 100,000 steps, in short 3,000. The mutants lack a defence each.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from statistics import median, quantiles
from typing import TYPE_CHECKING

import pytest
from checked_hosts import SNAPSHOT_EVERY, Behaviour, CheckedNetwork, Outcome

from p2pnet.features.verification import step_verification
from p2pnet.features.verification.arbiter import Arbiter
from p2pnet.features.verification.attempts import TensorOrder
from p2pnet.features.verification.reputation import Reputation
from p2pnet.features.verification.step_verification import Approve, StepVerification
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.orchestrator.training.journal import Statement

if TYPE_CHECKING:
    from scale import Scale

HOSTS, LIARS = 16, 3
STEPS, SHORT = 100_000, 3_000
RUN = 1_000  # steps of one network; then there are new liars
KINDS = (("out",), ("back",), ("sum",), ("state",), ("out", "back", "sum"))


def swarm(make_liar: Callable[[int], Behaviour], **honest: str) -> dict[str, Behaviour]:
    liars = {f"liar{number}": make_liar(number) for number in range(LIARS)}
    return liars | {f"honest{n}": Behaviour(**honest) for n in range(HOSTS - LIARS)}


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
        found.append(CheckedNetwork(hosts, check, seed, make, judges=judges).run(RUN))
    return found


def extra(runs: list[Outcome]) -> float:
    return sum(run.computed for run in runs) / sum(run.steps for run in runs) - 1


def honest_ones(runs: list[Outcome]) -> list[str]:
    return [host for run in runs for host in run.condemned if host.startswith("honest")]


def always(rng: random.Random) -> dict[str, Behaviour]:
    """Each lies in every step, in a way of its own."""
    return swarm(lambda n: Behaviour(lambda step: True, rng.choice(KINDS), f"{n}"))


def judge_all(runs: list[Outcome]) -> None:
    """R21."""
    assert sum(run.wrong for run in runs) == 0
    assert honest_ones(runs) == []
    lies = [run.lies.get(host, 0) for run in runs for host in run.condemned]
    assert len(lies) > 2 * len(runs)  # nearly all of them
    assert quantiles(lies, n=100)[98] <= 3
    assert extra(runs) <= 1.2


def test_nothing_wrong_is_committed_if_all_is_checked(scale: Scale) -> None:
    judge_all(played("all", STEPS if scale.as_written else SHORT, always))


class Trusting(StepVerification):
    """Lets every step count at once."""

    def complete(self, *args: object, **more: object) -> Approve:
        return Approve()


class Blaming(TensorOrder):
    """Condemns whoever made something wrong, also of what was wrong already."""

    def lied(self, said: Statement, values: Mapping[str, bytes]) -> bool:
        return any(values.get(name, value) != value for name, value in said.made.items())


def test_r21_mutant_without_comparing_commits_lies() -> None:
    with pytest.raises(AssertionError):
        judge_all(played("all", SHORT, always, Trusting))


def test_r21_mutant_that_does_not_ask_what_a_host_got_condemns_honest_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(step_verification, "TensorOrder", Blaming)
    with pytest.raises(AssertionError):
        judge_all(played("all", SHORT, always))


def now_and_then(rng: random.Random) -> dict[str, Behaviour]:
    """Sleepers that lie in a tenth of the steps after the first 50, and all tell the same lie.

    None lies in the last step before a cut, in which a careless judge might look.
    """
    seed = rng.random()

    def lies(step: int) -> bool:
        return (
            step > 50
            and step % SNAPSHOT_EVERY != 0
            and random.Random(f"{seed}{step}").random() < 0.1
        )

    return swarm(lambda n: Behaviour(lies, ("out", "back", "sum"), "pact"))


def judge_some(runs: list[Outcome]) -> None:
    """R22."""
    lies = [run.lies[host] for run in runs for host in run.condemned if host in run.lies]
    assert honest_ones(runs) == []
    assert len(lies) > len(runs)  # who is seldom chosen may not have lied enough
    assert median(lies) <= 20
    assert extra(runs) <= 0.15


@pytest.mark.parametrize("judges", [True, False], ids=["judges", "has no room"])
def test_who_lies_now_and_then_is_found_soon(
    judges: bool, scale: Scale, figure: Callable[[str], None]
) -> None:
    """The orchestrator settles disputes itself, or has no room for a copy."""
    runs = played("auto", STEPS if scale.as_written else 2 * SHORT, now_and_then, judges=judges)
    judge_some(runs)
    lies = [run.lies[host] for run in runs for host in run.condemned]
    wrong = sum(run.wrong for run in runs), sum(run.commits for run in runs)
    figure(
        f"{len(lies)} condemned, median {median(lies)} lies, {extra(runs):.0%} more computing; "
        f"{wrong[0]} of {wrong[1]} commits have a lie"
    )


def test_r22_mutant_that_believes_any_two_condemns_honest_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(StepVerification, "_can_condemn", lambda *given: True)
    assert honest_ones(played("auto", 2 * SHORT, now_and_then, judges=False))


class Foreseeable(Reputation):
    """Nothing is drawn beside the step between two cuts, which is always the last."""

    def rate(self, host: str, *, registered: bool = False) -> float:
        return 0.0


def test_r22_mutant_whose_checks_can_be_foreseen_finds_nobody() -> None:
    def make(graph: CompiledGraph, arbiter: Arbiter) -> StepVerification:
        return StepVerification(graph, Arbiter(arbiter.mode, Foreseeable(), lambda: 1 - 1e-9))

    with pytest.raises(AssertionError):
        judge_some(played("auto", 2 * SHORT, now_and_then, make))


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
    """Honest hosts that round in three ways."""
    return {f"honest{n}": Behaviour(rounds="abc"[n % 3]) for n in range(HOSTS)}


def test_honest_hosts_are_never_condemned(scale: Scale) -> None:
    runs = played("all", 10_000 if scale.as_written else 2_000, unlike)
    assert honest_ones(runs) == []
    assert sum(run.comparisons for run in runs) >= (10_000 if scale.as_written else 2_000)
    assert extra(runs) <= 1.0
