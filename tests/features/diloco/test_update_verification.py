"""The cores of a community's rounds: the draws, the rulings, and the clock."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from p2pnet.features.diloco.community import cases, places
from p2pnet.features.diloco.community.cases import (
    Case,
    DroppedOut,
    Outcome,
    Result,
    Ruling,
    UpdateVerification,
    draw_verifiers,
)
from p2pnet.features.diloco.community.timed_round import SLOWER_MAX, WITHHELD, TimedRound

READY = dict.fromkeys("Tauv", "")
PATIENCE_S, JUDGE_S = 10.0, 100.0


def result(peer: str, digest: bytes = b"true", fingerprint: str = "") -> Result:
    return Result(peer, peer, digest, fingerprint)


def opened(update: Result, verifiers: str = "uv") -> tuple[UpdateVerification, Case]:
    core = UpdateVerification("T", random.Random(1), JUDGE_S)
    core.draw([case := Case(update, 0, PATIENCE_S)], verifiers, len(verifiers))
    return core, case


def answer(core: UpdateVerification, *replays: Result) -> list[Ruling | DroppedOut]:
    """Delivers replays. Different digests are far apart, unless one begins with the other."""
    effects = []
    for replay in replays:
        case = core.task_for(replay.peer, 0.0)
        assert case is not None
        core.replayed(case, replay, 0.0)
        for case, one, other in core.comparisons():
            is_near = one.digest.startswith(other.digest) or other.digest.startswith(one.digest)
            case.outcomes[one.peer, other.peer] = Outcome.NEAR if is_near else Outcome.FAR
        effects += core.advance(READY, 0.0)
        if case.tests_stability:
            core.tested(case, is_unstable=False)
            effects += core.advance(READY, 0.0)
    return effects


def test_verifiers_are_uniform_and_evenly_loaded() -> None:
    rng, pool, times = random.Random(1), "abcdef", Counter[frozenset[str]]()
    for _ in range(3000):
        drawn = draw_verifiers("abcdef", pool, 2, rng)
        assert set(Counter(peer for each in drawn.values() for peer in each).values()) == {2}
        times[frozenset(drawn["a"])] += 1
    assert len(times) == 10
    assert all(abs(count - 300) < 60 for count in times.values())


def test_an_update_counts_once_all_verifiers_agree() -> None:
    core, case = opened(result("a"))
    assert answer(core, result("u")) == []
    assert answer(core, result("v", b"true, rounded")) == [Ruling(case)]


def test_too_few_verifiers_leave_it_to_a_trusted_node() -> None:
    core = UpdateVerification("T", random.Random(1), JUDGE_S)
    core.draw([case := Case(result("a"), 0, PATIENCE_S)], "au", 2)
    assert (core.advance(READY, 0.0), case.awaited) == ([], ["T"])


@pytest.mark.parametrize(
    ("author", "accuser", "why", "faulty", "unproven"),
    [
        (result("a", b"false"), result("v"), cases.FALSE, "au", ""),
        (result("a"), result("v", b"false"), "", "v", ""),
        (result("a", b"false", "other"), result("v"), cases.NOT_REPRODUCED, "u", "a"),
        (replace(result("a"), loss=9.0), result("v"), cases.FALSE, "au", ""),
        (result("a", b"true 1"), result("v", b"true 2"), "", "", ""),  # both are near the judge
    ],
)
def test_a_trusted_node_settles_a_dispute(
    author: Result, accuser: Result, why: str, faulty: str, unproven: str
) -> None:
    core, _ = opened(author)
    (ruling,) = answer(core, replace(author, peer="u", fingerprint=""), accuser, result("T"))
    assert isinstance(ruling, Ruling)
    assert ruling.why == why
    assert "".join(each.peer for each in ruling.faulty) == faulty
    assert "".join(each.peer for each in ruling.unproven) == unproven


@pytest.mark.parametrize("how", ["is late", "fails", "withholds", "leaves with the author"])
def test_a_verifier_that_drops_out_is_replaced_by_a_trusted_node(how: str) -> None:
    core, case = opened(result("a", b"false"), "u")
    core.task_for("u", 0.0)
    ready, now = READY, 0.0
    if how == "is late":
        now = core.deadline()
    elif how == "fails":
        core.failed(case, "u")
    elif how == "withholds":
        core.replayed(case, result("u", b"secret"), now)
        case.outcomes["u", "a"] = Outcome.MISSING
    else:
        ready = dict.fromkeys("Tv", "")
    assert core.advance(ready, now) == [DroppedOut("u")] * (ready is READY)
    assert case.awaited == ["T"]
    (ruling,) = answer(core, result("T"))
    assert isinstance(ruling, Ruling)
    assert ruling.faulty == (case.update,)


@pytest.mark.parametrize(
    ("has_begun", "is_busy", "substitutes"), [(True, True, 2), (True, False, 0), (False, True, 0)]
)
def test_two_replace_a_verifier_that_leaves_while_trusted_nodes_are_busy(
    has_begun: bool, is_busy: bool, substitutes: int
) -> None:
    core = UpdateVerification("T", random.Random(1), JUDGE_S, lambda: "auvw")
    core.draw([case := Case(result("a"), 0, PATIENCE_S, may_redraw=True)], "u", 1)
    if is_busy:
        core.open(Case(result("b"), 0, PATIENCE_S, judge="T"))
    if has_begun:  # or those that load faster would verify more than their share
        core.task_for("u", 0.0)
    assert core.advance(dict.fromkeys("Tavw", ""), 1.0) == []
    assert sorted(case.awaited) == (["v", "w"] if substitutes else ["T"])
    if substitutes:
        core.task_for("v", 1.0)
        core.advance(dict.fromkeys("Tauw", ""), 2.0)
        assert case.judge == "T", "there is no third draw"


def test_followers_mostly_stay_and_all_get_their_turn() -> None:
    rng, peers, seen = random.Random(1), [str(at) for at in range(100)], set[str]()
    followers = places.draw_followers((), peers, 32, rng)
    for _ in range(200):
        before, followers = followers, places.draw_followers(followers, peers, 32, rng)
        assert (len({*followers}), len({*followers} - {*before})) == (32, 4)
        seen.update(followers)
    assert seen == {*peers}
    assert sorted(places.draw_followers("ab", "bcd", 32, rng)) == [*"bcd"]


def test_without_a_trusted_trainer_the_clock_follows_its_known_speed() -> None:
    assert TimedRound({"a": 1}, "T", 5.0, expected_s=1.0, trusted_s=10.0).usual_s == 10.0
    assert TimedRound({"a": 1}, "T", 5.0, 1e9, trusted_s=10.0).usual_s == SLOWER_MAX * 10.0


def test_without_a_judgement_nothing_counts_and_nobody_is_blamed() -> None:
    core, case = opened(result("a"), "u")
    answer(core, result("u", b"false"))
    core.task_for("T", 0.0)
    assert core.deadline() == PATIENCE_S + JUDGE_S
    assert core.advance(READY, core.deadline()) == [Ruling(case, cases.UNDECIDED)]


def test_places_are_drawn_anew_with_a_trusted_node_and_few_newcomers() -> None:
    rng, seen = random.Random(1), set[str]()
    standing, new = ([f"{kind}{at}" for at in range(200)] for kind in "sn")
    for _ in range(60):
        drawn = places.draw_places(["T", "U"], standing, new, 64, rng)
        assert len({*drawn}) == 64
        assert drawn[0] in "TU"
        assert sum(peer in new for peer in drawn) == 2 * places.NEWCOMERS_PER_TRUSTED
        seen.update(drawn)
    assert seen >= {*standing}
    assert places.draw_places(["T"], standing, new, 1, rng) == ["T"]


def test_a_share_is_at_most_twice_the_median() -> None:
    speeds = {"a": 1.0, "b": 1.0, "fast": 1e9, "unknown": 0.0, "new": 1e9}
    assert places.capped(speeds, ["new"]) == {"a": 1, "b": 1, "fast": 2, "unknown": 1, "new": 0.5}


def test_quick_volunteers_do_not_end_a_round_and_slow_ones_do_not_prolong_it() -> None:
    core = TimedRound(dict.fromkeys("Tabcd", 1), "T", 0.0)
    for peer in "abc":
        core.finished(peer, 1, 1, 0.1)
        core.parts[peer].unsure = peer == "c"
    assert (core.tick(99.0), core.working) == ([], ["T", "d"])
    core.finished("T", 1, 1, 100.0)
    core.parts["T"].unsure = False
    assert (core.deadline(), core.tick(200.0)) == (200.0, ["d"])
    assert (core.deadline(), core.tick(300.0), core.parts["c"].why) == (300.0, ["c"], WITHHELD)


@pytest.mark.parametrize(("expected_s", "usual_s"), [(0.0, 2.0), (9.0, 9.0), (1e9, 2 * SLOWER_MAX)])
def test_the_clock_allows_for_slower_volunteers(expected_s: float, usual_s: float) -> None:
    core = TimedRound(dict.fromkeys("Ta", 1), "T", 0.0, expected_s)
    core.finished("T", 1, 1, 2.0)
    assert core.usual_s == usual_s
