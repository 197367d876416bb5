"""The cores of a community's rounds: the draws, the rulings, and the clock."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from p2pnet.rounds.community.orchestrator import verification_queue, verification_task
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.round_clock import SLOWDOWN_MAX, RoundClock
from p2pnet.rounds.community.orchestrator.update_collector import WITHHELD, UpdateCollector
from p2pnet.rounds.community.orchestrator.verification_queue import (
    DroppedOut,
    VerificationQueue,
)
from p2pnet.rounds.community.orchestrator.verification_task import (
    Kind,
    Outcome,
    Ruling,
    Stability,
    Task,
)
from p2pnet.rounds.community.orchestrator.verifier_draw import draw_verifiers
from p2pnet.rounds.planning import trainer_slots

READY = dict.fromkeys("TUauv", "")
PATIENCE_S, REFEREE_S = 10.0, 100.0


def result(peer: str, digest: bytes = b"true", fingerprint: str = "") -> Result:
    return Result(peer, peer, digest, fingerprint)


def opened(update: Result, verifiers: str = "uv") -> tuple[VerificationQueue, Task]:
    core = VerificationQueue("T", random.Random(1), REFEREE_S)
    core.draw([task := Task(update, 0, PATIENCE_S)], verifiers, len(verifiers))
    return core, task


def answer(core: VerificationQueue, *replays: Result) -> list[Ruling | DroppedOut]:
    """Delivers replays. Different digests are far apart, unless one begins with the other."""
    effects = []
    for replay in replays:
        task = core.task_for(replay.peer, 0.0)
        assert task is not None
        core.replayed(task, replay, 0.0)
        for task, one, other in core.comparisons():
            is_near = one.digest.startswith(other.digest) or other.digest.startswith(one.digest)
            task.outcomes[one.peer, other.peer] = Outcome.NEAR if is_near else Outcome.FAR
        effects += core.advance(READY, 0.0)
        if task.stability is Stability.TESTING:
            core.tested(task, is_unstable=False)
            effects += core.advance(READY, 0.0)
        core.check()
    return effects


def test_verifiers_are_uniform_and_evenly_loaded() -> None:
    rng, pool, times = random.Random(1), "abcdef", Counter[frozenset[str]]()
    for _ in range(3000):
        drawn = draw_verifiers("abcdef", pool, 2, rng)
        assert set(Counter(peer for each in drawn.values() for peer in each).values()) == {2}
        times[frozenset(drawn["a"])] += 1
    assert len(times) == 10
    assert all(abs(count - 300) < 60 for count in times.values())


def test_free_outsiders_verify_an_invitations_updates() -> None:
    lab, rng, refereed = dict.fromkeys("abcdefgh", "lab"), random.Random(1), Counter[str]()
    for _ in range(400):
        core = VerificationQueue("T", rng, REFEREE_S, invitation_of=lambda peer: lab.get(peer, ""))
        tasks = [Task(result(peer), 0, PATIENCE_S) for peer in "abcd"]
        core.draw(tasks, [*lab, "T", "s"], 1)
        busy = [peer for task in tasks for peer in task.awaited]
        assert len(busy) == len({*busy}) == 4
        assert {"T", "s"} <= {*busy}
        refereed.update(task.update.peer for task in tasks if task.referee)
    assert all(abs(refereed[peer] - 100) < 30 for peer in "abcd")


@pytest.mark.parametrize(
    ("registered", "shares"),
    [
        ("auvw", {"u": 0.3, "v": 0.3, "s": 0.2, "T": 0.2}),
        ("uvw", dict.fromkeys("uvwsT", 0.2)),
        ("aw", dict.fromkeys("uvwsT", 0.2)),
    ],
)
def test_only_registered_machines_replace_each_others_slow_verifiers(
    registered: str, shares: dict[str, float]
) -> None:
    seconds = {"a": 10.0, "u": 10.0, "v": 5.0, "w": 30.0, "s": 1.0, "T": 30.0}
    core = VerificationQueue(
        "T",
        random.Random(1),
        REFEREE_S,
        replay_s=lambda peer, _: seconds[peer],
        is_registered=registered.__contains__,
    )
    drawn = Counter[str]()
    for _ in range(2000):
        core.clear()
        core.draw([Task(result("a"), 0, PATIENCE_S)], seconds, 1)
        drawn.update(core.busy_peers())
    assert {peer: count / 2000 for peer, count in drawn.items()} == pytest.approx(shares, abs=0.04)


@pytest.mark.parametrize(("slow_s", "awaited"), [(10.0, "uv"), (30.0, "uT")])
def test_a_referee_relieves_only_a_verifier_that_would_end_much_later(
    slow_s: float, awaited: str
) -> None:
    seconds = {"T": 10.0, "u": 10.0, "v": slow_s}
    core = VerificationQueue("T", random.Random(1), REFEREE_S, replay_s=lambda p, _: seconds[p])
    for author, verifier in ("au", "bv"):
        core.draw([Task(result(author), 0, PATIENCE_S)], verifier, 1)
    core.relieve_last_verifiers(0.0)
    core.check()
    assert "".join(peer for task in core for peer in task.awaited) == awaited


def test_a_referee_takes_a_short_replay_if_a_long_one_would_end_too_late() -> None:
    seconds = {"a": 30.0, "b": 50.0, "c": 20.0}  # by author
    core = VerificationQueue(
        "T", random.Random(1), REFEREE_S, replay_s=lambda _, task: seconds[task.update.peer]
    )
    for author, verifier in ("aT", "bv", "cv"):
        core.draw([Task(result(author), 0, PATIENCE_S)], verifier, 1)
    core.relieve_last_verifiers(0.0)
    core.check()
    assert "".join(peer for task in core for peer in task.awaited) == "TvT"


def test_an_update_counts_once_all_verifiers_agree() -> None:
    core, task = opened(result("a"))
    assert answer(core, result("u")) == []
    assert answer(core, result("v", b"true, rounded")) == [Ruling(task)]


def test_a_disputed_sample_blocks_its_own_commit_until_the_ruling() -> None:
    core, task = opened(result("a", b"false"), "u")
    task.kind = Kind.SAMPLED
    assert not core.blocks_commit(0, [task.update])
    assert answer(core, result("u")) == []
    assert core.blocks_commit(0, [task.update])
    core.replayed(task, result("T"), 0.0)
    assert core.blocks_commit(0, [task.update]), "the referee's result is not compared yet"


def test_an_idle_referee_replaces_a_slow_one_however_it_rounds() -> None:
    def replay_s(peer: str, task: Task) -> float:
        return 9.0 if peer == "V" else 1.0

    core = VerificationQueue("TUV", random.Random(1), REFEREE_S, replay_s=replay_s)
    same, other = "0" * 16, "0" * 15 + "1"
    update = result("a", fingerprint=same)
    core.open(Task(replace(update, peer="b"), 0, PATIENCE_S, referee="T"))
    core.draw([task := Task(update, 0, PATIENCE_S, limit_s=1.5)], "V", 1)
    core.advance({"T": same, "U": other, "V": other}, 0.0)
    assert task.referee == "U"


def test_a_referee_is_late_only_without_progress() -> None:
    core, task = opened(result("a"), "T")
    core.task_for("T", 0.0)
    for done in range(1, 10):
        assert core.advance(READY, done * REFEREE_S) == []
        core.progressed(task, "T", done, done * REFEREE_S)
    core.progressed(task, "T", 9, 10 * REFEREE_S)
    assert core.advance(READY, 11 * REFEREE_S) == [Ruling(task, verification_task.UNDECIDED)]


def test_a_volunteer_gains_no_time_by_claiming_progress() -> None:
    core, task = opened(result("a"), "u")
    core.task_for("u", 0.0)
    core.progressed(task, "u", 1, PATIENCE_S - 1)
    assert core.advance(READY, PATIENCE_S) == [DroppedOut("u")]


def test_many_trials_hold_up_a_round_no_longer_than_two() -> None:
    core, required = opened(result("a"), "T")
    for number in range(20):
        core.open(Task(replace(result(f"new{number}"), samples=2), 0, PATIENCE_S, Kind.TRIAL))
    core.advance(READY, 0.0)
    core.allow_trials(4)
    assert core.has_urgent_trial("T")
    *_, third = answer(core, *[result("T")] * 3)
    assert not core.has_urgent_trial("T")
    assert isinstance(third, Ruling)
    assert third.task is required
    assert core.task_for("T", 0.0, is_trainer=True) is None
    assert len(answer(core, *[result("T")] * 18)) == 18


def test_too_few_verifiers_leave_it_to_a_trusted_node() -> None:
    core = VerificationQueue("T", random.Random(1), REFEREE_S)
    core.draw([task := Task(result("a"), 0, PATIENCE_S)], "au", 2)
    assert (core.advance(READY, 0.0), task.awaited) == ([], ["T"])


@pytest.mark.parametrize(
    ("author", "accuser", "why", "faulty", "unproven"),
    [
        (result("a", b"false"), result("v"), verification_task.FALSE, "au", ""),
        (result("a"), result("v", b"false"), "", "v", ""),
        (result("a", b"false", "other"), result("v"), verification_task.NOT_REPRODUCED, "u", "a"),
        (replace(result("a"), loss=9.0), result("v"), verification_task.FALSE, "au", ""),
        (result("a", b"true 1"), result("v", b"true 2"), "", "", ""),  # both are near the referee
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
    core, task = opened(result("a", b"false"), "u")
    core.task_for("u", 0.0)
    ready, now = READY, 0.0
    if how == "is late":
        now = core.deadline()
    elif how == "fails":
        core.failed(task, "u")
    elif how == "withholds":
        core.replayed(task, result("u", b"secret"), now)
        task.outcomes["u", "a"] = Outcome.MISSING
    else:
        ready = dict.fromkeys("Tv", "")
    assert core.advance(ready, now) == [DroppedOut("u", is_gone=ready is not READY)]
    assert task.awaited == ["T"]
    (ruling,) = answer(core, result("T"))
    assert isinstance(ruling, Ruling)
    assert ruling.faulty == (task.update,)


def test_a_comparison_that_fails_on_the_aggregator_neither_accepts_nor_blames() -> None:
    core, task = opened(result("a", b"false"), "u")
    core.task_for("u", 0.0)
    core.replayed(task, result("u"), 0.0)
    core.compared(*core.comparisons()[0], Outcome.FAILED)
    assert (core.advance(READY, 0.0), task.awaited) == ([], ["T"])


def crowded(queued: int, slow: str = "", pool: str = "auvwxyz") -> tuple[VerificationQueue, Task]:
    """A task whose verifier is u, while the trusted node has some other replays to do."""

    def replay_s(peer: str, task: Task) -> float:
        return 50.0 if peer in slow else 1.0

    core = VerificationQueue("T", random.Random(1), REFEREE_S, lambda: pool, replay_s)
    for _ in range(queued):
        core.open(Task(result("b"), 0, PATIENCE_S, referee="T"))
    core.draw([task := Task(result("a"), 0, PATIENCE_S, limit_s=20.0)], "u", 1)
    return core, task


@pytest.mark.parametrize("how", ["leaves", "is late", "is too slow", "is not ready"])
@pytest.mark.parametrize(
    "queued", [verification_queue.REFEREE_QUEUE_MAX - 1, verification_queue.REFEREE_QUEUE_MAX]
)
def test_two_replace_a_verifier_while_trusted_nodes_are_busy(how: str, queued: int) -> None:
    core, task = crowded(queued, slow="u" * (how == "is too slow"))
    if how in ("leaves", "is late"):
        core.task_for("u", 0.0)
    ready = dict.fromkeys("Tavwxyz" + "u" * (how in ("is late", "is too slow")), "")
    effects = core.advance(ready, PATIENCE_S * (how == "is late"))
    blamed = {"leaves": [DroppedOut("u", is_gone=True)], "is late": [DroppedOut("u")]}
    assert effects == blamed.get(how, [])
    if queued < verification_queue.REFEREE_QUEUE_MAX:
        assert task.awaited == ["T"]
    else:
        assert len({*task.awaited} & {*"vwxyz"}) == len(task.awaited) == 2


def test_substitutes_are_replaced_one_for_one_and_not_for_ever() -> None:
    ready = dict.fromkeys("Tabcdefghijklmn", "")
    core, task = crowded(verification_queue.REFEREE_QUEUE_MAX, pool="".join(ready))
    for _ in range(verification_queue.REDRAWS_MAX):
        core.advance(ready, 0.0)
        assert (len(task.awaited), task.referee) == (2, "")
        del ready[task.awaited[0]]
    core.advance(ready, 0.0)
    assert task.referee == "T"


@pytest.mark.parametrize(("slow", "substitutes"), [("ub", 2), ("ubc", 3), ("ubcd", 0)])
def test_the_fewer_are_fast_the_more_substitutes_are_drawn(slow: str, substitutes: int) -> None:
    core, task = crowded(verification_queue.REFEREE_QUEUE_MAX, slow, "aubcdefgh")
    core.advance(dict.fromkeys("Taubcdefgh", ""), 0.0)
    assert (len(task.replaced.get("u", ())), task.referee) == (substitutes, "T" * (not substitutes))


def test_a_slow_verifier_gets_twice_its_expected_time() -> None:
    core = VerificationQueue("T", random.Random(1), REFEREE_S, tuple, lambda *_: 15.0)
    core.draw([Task(result("a"), 0, PATIENCE_S, limit_s=20.0)], "u", 1)
    core.task_for("u", 0.0)
    assert core.deadline() == 30.0


@pytest.mark.parametrize(
    ("digests", "why", "faulty", "outvoted"),
    [  # of the author, its verifier, the referee and the second one
        ("fttt", verification_task.FALSE, "a", ""),
        ("tftt", "", "u", ""),
        ("tfwt", "", "u", "T"),
        ("fttw", verification_task.FALSE, "a", "U"),
        ("ftwt", verification_task.FALSE, "a", "T"),
        ("fgwt", verification_task.FALSE, "au", ""),
        ("twtw", "", "", ""),  # two camps
    ],
)
def test_a_second_trusted_node_checks_the_referee(
    digests: str, why: str, faulty: str, outvoted: str
) -> None:
    author, *replays = (result(p, d.encode()) for p, d in zip("auTU", digests, strict=True))
    core = VerificationQueue("TU", random.Random(1), REFEREE_S)
    core.draw([Task(author, 0, PATIENCE_S)], "u", 1)
    (ruling,) = answer(core, *replays)
    assert isinstance(ruling, Ruling)
    assert (ruling.why, ruling.outvoted) == (why, outvoted)
    assert "".join(each.peer for each in ruling.faulty) == faulty


def test_the_referee_rules_alone_if_the_second_one_leaves() -> None:
    core = VerificationQueue("TU", random.Random(1), REFEREE_S)
    core.open(task := Task(result("a", b"false"), 0, PATIENCE_S, referee="T"))
    assert (answer(core, result("T")), task.awaited) == ([], ["U"])
    (ruling,) = core.advance({"T": ""}, 1.0)
    assert isinstance(ruling, Ruling)
    assert (ruling.faulty, task.second) == ((task.update,), "")


def test_a_busy_referee_that_rounds_alike_is_preferred_to_an_idle_one() -> None:
    core = VerificationQueue("TU", random.Random(1), REFEREE_S)
    core.open(Task(result("b"), 0, PATIENCE_S, referee="U"))
    core.open(task := Task(result("a", fingerprint="samestep2"), 0, PATIENCE_S))
    core.advance({"T": "samestep1", "U": "samestep2"}, 0.0)
    assert task.referee == "U"


def test_an_invented_fingerprint_does_not_avoid_the_referee_that_knows_its_software() -> None:
    core = VerificationQueue("TU", random.Random(1), REFEREE_S, agrees=lambda peer, _: peer == "U")
    core.open(task := Task(result("a", fingerprint="like T"), 0, PATIENCE_S))
    core.advance({"T": "like T", "U": "other"}, 0.0)
    assert task.referee == "U"


def test_other_software_proves_nothing() -> None:
    assert result("a").is_computed_like(result("T"))
    assert not replace(result("a"), software="old").is_computed_like(result("T"))


def test_prefetching_peers_mostly_stay_and_all_get_their_turn() -> None:
    rng, peers, seen = random.Random(1), [str(at) for at in range(100)], set[str]()
    drawn = trainer_slots.draw_prefetching((), peers, 32, rng)
    for _ in range(200):
        before, drawn = drawn, trainer_slots.draw_prefetching(drawn, peers, 32, rng)
        assert (len({*drawn}), len({*drawn} - {*before})) == (32, 4)
        seen.update(drawn)
    assert seen == {*peers}
    assert sorted(trainer_slots.draw_prefetching("ab", "bcd", 32, rng)) == [*"bcd"]


def test_without_a_trusted_trainer_the_clock_follows_its_known_speed() -> None:
    for expected_s, usual_s in ((1.0, 10.0), (1e9, SLOWDOWN_MAX * 10.0)):
        UpdateCollector({"a": 1}, clock := RoundClock(5.0, expected_s), "T", trusted_s=10.0)
        assert clock.usual_s == usual_s


def test_without_a_referee_nothing_counts_and_nobody_is_blamed() -> None:
    core, task = opened(result("a"), "u")
    answer(core, result("u", b"false"))
    core.task_for("T", 0.0)
    assert core.deadline() == PATIENCE_S + REFEREE_S
    assert core.advance(READY, core.deadline()) == [Ruling(task, verification_task.UNDECIDED)]


def test_a_share_is_at_most_twice_the_median() -> None:
    speeds = {"a": 1.0, "b": 1.0, "fast": 1e9, "unknown": 0.0}
    assert trainer_slots.capped(speeds) == {"a": 1, "b": 1, "fast": 2, "unknown": 1}


def test_quick_volunteers_do_not_end_a_round_and_slow_ones_do_not_prolong_it() -> None:
    core = UpdateCollector(dict.fromkeys("Tabcd", 1), RoundClock(0.0), "T")
    for peer in "abc":
        core.finished(peer, 1, 1, 0.1)
    core.fetched("a")
    core.fetched("b")
    assert (core.tick(99.0), core.working) == ([], ["T", "d"])
    core.finished("T", 1, 1, 100.0)
    core.fetched("T")
    assert (core.deadline(), core.tick(200.0)) == (200.0, ["d"])
    assert (core.deadline(), core.tick(300.0), core.parts["c"].why) == (300.0, ["c"], WITHHELD)


@pytest.mark.parametrize(
    ("expected_s", "usual_s"), [(0.0, 2.0), (9.0, 9.0), (1e9, 2 * SLOWDOWN_MAX)]
)
def test_the_clock_allows_for_slower_volunteers(expected_s: float, usual_s: float) -> None:
    core = UpdateCollector(dict.fromkeys("Ta", 1), clock := RoundClock(0.0, expected_s), "T")
    core.finished("T", 1, 1, 2.0)
    assert clock.usual_s == usual_s


def test_a_referee_that_fails_is_replaced_by_the_other_trusted_node() -> None:
    core = VerificationQueue("TU", random.Random(1), REFEREE_S)
    core.open(task := Task(result("a", b"false"), 0, PATIENCE_S))
    assert (core.advance(READY, 0.0), task.referee) == ([], "T")
    core.failed(task, "T")
    assert (core.advance(READY, 0.0), task.referee) == ([], "U")
    (ruling,) = answer(core, result("U"))
    assert ruling.faulty == (task.update,)


def test_a_referee_that_leaves_its_test_of_stability_blames_nobody() -> None:
    core, task = opened(result("a", b"other", "another CPU"), "T")
    core.replayed(task, result("T"), 0.0)
    task.outcomes["a", "T"] = Outcome.FAR
    assert (core.advance(READY, 0.0), task.stability) == ([], Stability.TESTING)
    (ruling,) = core.advance({"a": ""}, 0.0)
    assert (bool(ruling.why), ruling.wrong) == (True, [])
