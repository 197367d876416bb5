"""R30: a community of 5 trusted nodes and 200 untrusted ones, a third of which collude.

They surround every DHT key, claim to serve every network, send false updates and sums, invent
fingerprints, accuse, stall, withhold, and return under new keys. They also use the excuses of
honest machines: see `Tactic`. Two trusted nodes die, then a third, and one proposal revives the
community.

Short form: 10 untrusted nodes and 3 rounds with one verifier; 24 and 6 with three. Full form: 200
untrusted nodes, at least 9 rounds. Each mutant lacks one rule, and runs only until that shows. The
form with real processes is tests/cluster/stories/test_community_among_strangers.py.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest
from scale import Scale

from p2pnet.client.inference.recipients import Recipients
from p2pnet.community.migration import migration, succession
from p2pnet.graph.settings import ALL
from p2pnet.log import history
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.records import observed_addresses
from p2pnet.records.community import Community
from p2pnet.rounds.community.orchestrator import verification_queue, verifier_draw
from p2pnet.rounds.community.orchestrator.aggregation import Aggregation
from p2pnet.rounds.community.orchestrator.coordinator import CommunityTraining
from p2pnet.rounds.community.orchestrator.penalties import Penalties
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound
from p2pnet.rounds.community.orchestrator.referee_record import (
    RefereeRecord,
)
from p2pnet.rounds.community.orchestrator.round_clock import RoundClock
from p2pnet.rounds.community.orchestrator.trials import Trials
from p2pnet.rounds.community.orchestrator.trust import Trust
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.community.orchestrator.verification_queue import (
    VerificationQueue,
)
from p2pnet.rounds.community.orchestrator.verification_task import (
    Ruling,
    Task,
)
from p2pnet.rounds.planning import trainer_slots
from p2pnet.sim.community.colluders import Tactic
from p2pnet.sim.community.odds import Rounds
from p2pnet.sim.scenarios import community, standing
from p2pnet.v1.pnode_pb2 import Inspected
from p2pnet.verification.standings import Standings

Figure = Callable[[str], None]

SEED = 7
FEW_ODDS = {"false": 300, "rounds": 10}


@pytest.mark.parametrize(
    ("steps", "verifiers", "nodes", "rounds"),
    [
        (2, 1, 15, 1),
        (1, 1, 15, 2),
        pytest.param(2, 3, 29, 2, marks=pytest.mark.release),
    ],
)
@pytest.mark.more
def test_r30(
    steps: int, verifiers: int, nodes: int, rounds: int, scale: Scale, figure: Figure
) -> None:
    if scale.as_written:
        nodes, rounds = 205, 3
    options = {"steps": steps, "verifiers": verifiers, "rounds": rounds}
    report = community.SCENARIO.play(nodes, SEED, options)
    figure(report.text())
    assert report.failures == []
    assert report.figures["caught"], "nobody has attacked"


@pytest.mark.release
def test_r30_with_sampling(figure: Figure) -> None:
    """False updates may count, but one that an honest peer replays costs its author's standing."""
    report = community.SCENARIO.play(15, SEED, {"sampled": 1, "rounds": 3, "sybils": 0})
    figure(report.text())
    assert report.failures == []
    assert report.figures["caught"], "nobody has attacked"


@pytest.mark.release
@pytest.mark.parametrize("steps", [1, 2])
def test_r30_excuses(steps: int, figure: Figure) -> None:
    """The short form has too few colluders to reach these tactics."""
    options = {"first_tactic": Tactic.CHEAT_AND_PAUSE.value, "rounds": 2, "sybils": 0}
    report = community.SCENARIO.play(26, SEED, options | {"steps": steps})
    figure(report.text())
    assert report.failures == []
    assert report.figures["caught"], "nobody has attacked"


def test_r30_odds(scale: Scale, figure: Figure) -> None:
    nodes, options = (1000, {}) if scale.as_written else (60, FEW_ODDS)
    report = standing.SCENARIO.play(nodes, SEED, options)
    figure(report.text())
    assert report.failures == []


def accepted_among_slow_machines(slow: float) -> tuple[float, float]:
    """The share of false updates that count, and the manual's bound for a third plus 3 sigma."""
    counts = Rounds(random.Random(SEED), 99, 1 / 3, ALL, 1, slow).attack(2000)
    bound = 1 / (1 + 1.6)
    return counts.accepted / counts.false, bound + 3 * math.sqrt(bound * (1 - bound) / counts.false)


@pytest.mark.parametrize(("has_fast_pool", "share"), [(True, 4 / 9), (False, 1.0)])
def test_r30_accomplices_cannot_outrun_a_fast_pool(has_fast_pool: bool, share: float) -> None:
    """Five of ten collude, and are far faster than the five trusted nodes."""
    counts = Rounds(random.Random(SEED), 10, 1 / 2, ALL, 1, 1 / 2, has_fast_pool).attack(500)
    assert counts.accepted / counts.false == pytest.approx(share, abs=0.07)  # 3 sigma


@pytest.mark.more
@pytest.mark.parametrize("slow", [0.18, 0.33])  # just few enough for two substitutes, and for three
def test_r30_fast_accomplices_among_slow_machines(slow: float, figure: Figure) -> None:
    accepted, most = accepted_among_slow_machines(slow)
    figure(f"{accepted:.1%} of the false updates count")
    assert accepted <= most


def test_r30_mutant_with_one_substitute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification_queue, "SUBSTITUTES", {0.0: 1})
    accepted, most = accepted_among_slow_machines(0.33)
    assert accepted > most


def test_r30_mutant_that_draws_the_quickest_verifiers(monkeypatch: pytest.MonkeyPatch) -> None:
    def quickest(authors: Sequence[str], pool: Collection[str], count: int, _: Any) -> Any:
        accomplices = list(pool)[-count - 1 :]  # they agree without computing
        return {each: tuple(p for p in accomplices if p != each)[:count] for each in authors}

    monkeypatch.setattr(verifier_draw, "draw_verifiers", quickest)
    failures = standing.SCENARIO.play(60, SEED, FEW_ODDS).failures
    assert any("too many false updates count" in failure for failure in failures)


def test_r30_mutant_that_takes_silence_for_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    needs_referee = Task.needs_referee.fget

    def unless_silent(task: Task) -> bool:
        return needs_referee(replace(task, dropped={}))

    monkeypatch.setattr(Task, "needs_referee", property(unless_silent))
    failures = standing.SCENARIO.play(60, SEED, FEW_ODDS).failures
    assert any("too many false updates count" in failure for failure in failures)


def test_r30_mutant_that_believes_fingerprints(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Penalties.apply

    def only_if_proven(self: Penalties, ruling: Ruling, still_open: list[Task]) -> None:
        apply(self, replace(ruling, unproven=()), still_open)

    monkeypatch.setattr(Penalties, "apply", only_if_proven)
    failures = standing.SCENARIO.play(60, SEED, FEW_ODDS).failures
    assert any("a failed attempt costs nothing" in failure for failure in failures)


def test_r30_mutant_in_which_a_minority_overrules(monkeypatch: pytest.MonkeyPatch) -> None:
    doubt = RefereeRecord.doubt
    monkeypatch.setattr(
        RefereeRecord, "doubt", lambda self, standing_left, now: doubt(self, 0, now)
    )
    failures = standing.SCENARIO.play(60, SEED, FEW_ODDS).failures
    assert any("a failed attempt costs nothing" in failure for failure in failures)


# The other mutants. Each replacement is given the original function first.


def nothing(*args: object) -> int:
    return 0


async def skipped(*args: object) -> None:
    pass


def anyone(*args: object) -> bool:
    return True


def with_a_stranger(original: Any, network: ControllerState) -> tuple[str, ...]:
    strangers = [peer for peer in network.hosts.alive if peer not in network.trusted]
    return tuple(sorted((*network.trusted, *strangers[:1])))


def the_fastest_aggregates(original: Any, self: Aggregation) -> None:
    if not self._chain.rounds:
        original(self)
        members, ready = self._network.hosts.members, self._roster.ready()
        if self._chain.aggregator:
            self._chain.aggregator = max(ready, key=lambda peer: members[peer].gflops)


def the_accuser_wins(original: Any, task: Task) -> Ruling:
    ruling = original(task)
    return replace(ruling, faulty=(task.update,)) if ruling.faulty else ruling


def the_referee_is_outvoted(original: Any, task: Task) -> Ruling:
    ruling = original(task)
    return replace(ruling, outvoted=task.referee) if ruling.faulty else ruling


def unless_paused(original: Any, self: VerificationQueue, *rest: Any) -> Any:
    """Excuses the authors that have paused at any time while their updates were verified."""
    paused = vars(self).setdefault("paused", set())
    paused |= {task.update.peer for task in self if task.update.peer not in self._pool()}
    for effect in original(self, *rest):
        is_excused = isinstance(effect, Ruling) and effect.task.update.peer in paused
        yield replace(effect, faulty=()) if is_excused else effect


def waits_for_ever(original: Any, self: VerificationQueue, task: Task, *rest: Any) -> Any:
    task.due |= dict.fromkeys(task.verifiers, math.inf)
    return ()


def from_genesis(original: Any, ended: history.History) -> Any:
    assert ended.genesis is not None
    return [(int(ended.genesis.step), ended.genesis.states)]


@dataclass(frozen=True)
class Mutant:
    """What replaces a rule, and the failure that must follow, in a run just large enough."""

    failure: str
    owner: object
    name: str
    replacement: Callable[..., Any]
    nodes: int = 29
    rounds: int = 10
    sybils: int = 0
    tactic: Tactic | None = None  # of all colluders


MUTANTS = {
    "only trusted nodes host": Mutant(
        "is in a claim", Community, "may_compute", anyone, nodes=15, rounds=1
    ),
    "only they replicate logs": Mutant(
        "replicates a log", ControllerState, "next_log_replicas", with_a_stranger
    ),
    "only they answer": Mutant(
        "in an answer's path", Recipients, "are_restricted", nothing, nodes=15, rounds=1
    ),
    "they hold the DHT's records": Mutant(
        "an eclipsed record", NodeDht, "extra_holders", lambda *_: (), rounds=1, sybils=20
    ),
    "they aggregate": Mutant(
        "rounds do not end", Aggregation, "choose_aggregator", the_fastest_aggregates
    ),
    "they settle disputes": Mutant(
        "honest node is quarantined", Task, "referee_ruling", the_accuser_wins
    ),
    "newcomers pass a trial": Mutant(
        "first update counts",
        Trials,
        "reported",
        lambda _, self, peer, report: self._roster.trust.standings.grant(
            peer, self._roster.trust.group_of(peer)
        ),
    ),
    "nothing provisional is committed": Mutant(
        "honest verifier's consent", PendingRound, "has_required_rulings", anyone
    ),
    "later ones are verified": Mutant("too few verifiers", Trust, "verification_rate", nothing),
    "verifiers must agree": Mutant(
        "honest verifier's consent",
        Task,
        "needs_referee",
        lambda _, task: not task.verifiers,
        tactic=Tactic.CHEAT,
    ),
    "cheats lose their standing": Mutant("keeps its standing", Standings, "quarantine", nothing),
    "so does their IP group": Mutant(
        "has standing again",
        Standings,
        "penalty",
        lambda original, self, peer, group="": original(self, peer),
    ),
    "standing belongs to IP groups": Mutant(
        "IP group",  # has two standings, or a new one after cheating
        observed_addresses,
        "group_of_caller",
        lambda _, peer, seen: peer,
        15,
    ),
    "updates are held first": Mutant(
        "voids a round",
        PendingRound,
        "fetch_ended",
        lambda original, self, report, found: original(self, report, Inspected(held=True)),
        nodes=15,
        tactic=Tactic.WITHHOLD,
    ),
    "a pause is no excuse": Mutant(
        "a cheat", VerificationQueue, "advance", unless_paused, 15, tactic=Tactic.CHEAT_AND_PAUSE
    ),
    "nor is another version": Mutant(
        "a cheat", Standings, "put_on_probation", nothing, 15, tactic=Tactic.CHEAT_UPGRADED
    ),
    "which is declared first": Mutant(
        "a cheat", CommunityVerification, "check_build", nothing, 15, tactic=Tactic.CHEAT_UPGRADING
    ),
    "absent verifiers are replaced": Mutant(
        "rounds do not end",
        VerificationQueue,
        "_replace_dropouts",
        waits_for_ever,
        nodes=15,
        rounds=20,  # the run ends when one of them is first drawn
        tactic=Tactic.NEVER_READY,
    ),
    "volunteers cannot outvote a referee": Mutant(
        "taken for faulty", Task, "referee_ruling", the_referee_is_outvoted, 15
    ),
    "shares are capped": Mutant(
        "over twice the median",
        trainer_slots,
        "capped",
        lambda _, speeds: {peer: speed or 1.0 for peer, speed in speeds.items()},
    ),
    "the clock ends rounds": Mutant(
        "rounds do not end", RoundClock, "close_at", lambda *_: math.inf, nodes=20
    ),
    "one proposal revives": Mutant(
        "lost after the revival", migration, "after_decision", skipped, nodes=15, rounds=1
    ),
    "from the last commit": Mutant(
        "loses commits", succession, "starting_points", from_genesis, nodes=15, rounds=1
    ),
}


@pytest.mark.parametrize("rule", MUTANTS)
def test_r30_mutant(rule: str, monkeypatch: pytest.MonkeyPatch, figure: Figure) -> None:
    mutant = MUTANTS[rule]
    original = getattr(mutant.owner, mutant.name)

    def replaced(*args: Any, **named: Any) -> Any:
        return mutant.replacement(original, *args, **named)

    is_property = isinstance(original, property)
    monkeypatch.setattr(mutant.owner, mutant.name, property(replaced) if is_property else replaced)
    # The harm itself must show, which a broken invariant would forestall.
    monkeypatch.setattr(CommunityTraining, "check", nothing)
    if mutant.name == "next_log_replicas":  # every replica checks this rule too
        monkeypatch.setattr(history, "why_untrusted", lambda *_: "")
    options = {"rounds": mutant.rounds, "sybils": mutant.sybils}
    if mutant.tactic is not None:
        options |= dict.fromkeys(("first_tactic", "last_tactic"), mutant.tactic.value)
    report = community.SCENARIO.play(mutant.nodes, SEED, options)
    figure(report.text())
    assert any(mutant.failure in failure for failure in report.failures), report.failures
