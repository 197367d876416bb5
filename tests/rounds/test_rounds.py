"""`Round`: dividing the batch, stragglers, and the vote on the outer step."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.base.core import Tick
from p2pnet.rounds.planning.sample_shares import divide_batch
from p2pnet.rounds.rounds import ROUND_GRACE_S, ROUND_STALL_S
from p2pnet.rounds.swarm.round import (
    NO_MAJORITY,
    Commit,
    Effect,
    Failed,
    Finished,
    GiveUp,
    InnerProgress,
    OuterStepDone,
    RequestOuterStep,
    Round,
)

# Dividing the batch


@given(
    st.integers(1, 300),
    st.dictionaries(st.text("abcdefgh", min_size=1), st.floats(0, 1e6), min_size=1, max_size=90),
    st.integers(1, 4),
)
@examples(100, as_written=2000)
def test_a_batch_is_divided_by_speed(size: int, speeds: dict[str, float], smallest: int) -> None:
    found = divide_batch(size, speeds, smallest)
    assert found
    assert set(found) <= set(speeds)
    assert min(found.values()) >= smallest
    assert sum(found.values()) >= size
    if smallest == 1 and all(speed == 1 for speed in speeds.values()):
        assert max(found.values()) - min(found.values()) <= 1


def test_shares_take_equal_time() -> None:
    assert divide_batch(32, {"slow": 1.0, "fast": 3.0}) == {"fast": 24, "slow": 8}
    assert divide_batch(32, {"new": 0.0, "a": 2.0, "b": 2.0}) == {"a": 11, "b": 11, "new": 10}
    assert divide_batch(2, {"a": 1.0, "b": 2.0, "c": 3.0}) == {"b": 1, "c": 1}


# Which pseudo-gradients count


def feed(core: Round, now: float, *events: object) -> list[Effect]:
    out: list[Effect] = []
    for event in events:
        out += core.handle(event, now)  # type: ignore[arg-type]
        core.check()
    return out


def three() -> Round:
    return Round(dict.fromkeys("abc", 4), 0.0)


def test_round_ends_when_all_pseudo_gradients_have_arrived() -> None:
    core = three()
    assert feed(core, 10, InnerProgress("a", 1), Finished("a", 12), Finished("b", 12)) == []
    assert feed(core, 11, Finished("c", 12)) == [RequestOuterStep(("a", "b", "c"))]
    assert feed(core, 12, OuterStepDone("a", b"1"), OuterStepDone("b", b"1")) == []
    assert feed(core, 13, OuterStepDone("c", b"1")) == [Commit(("a", "b", "c"))]
    assert core.deadline() is None


def test_straggler_is_left_out() -> None:
    core = three()
    assert feed(core, 20, Finished("a", 12), Finished("b", 12)) == []
    until = 20 + 20 / 3 + ROUND_GRACE_S  # a third of the work is worth a third of the time
    assert core.deadline() == pytest.approx(until)
    assert feed(core, until - 0.1, InnerProgress("c", 2), Tick()) == []
    assert feed(core, until + 0.1, Tick()) == [RequestOuterStep(("a", "b"))]
    assert core.parts["c"].why == "is late: 2 steps were done"
    assert feed(core, 36, Finished("c", 12)) == []
    assert core.parts["c"].why == "came too late"
    assert feed(core, 36, OuterStepDone("a", b"1"), OuterStepDone("b", b"1")) == [
        Commit(("a", "b"))
    ]


def test_peer_failure_loses_only_its_own_contribution() -> None:
    core = three()
    assert feed(core, 5, Finished("a", 12), Failed("b", "has failed"), InnerProgress("c", 1)) == []
    assert feed(core, 6, Finished("c", 12)) == [RequestOuterStep(("a", "c"))]
    # A peer that dies now has already delivered its pseudo-gradient, which others may have.
    assert feed(core, 7, Failed("c", "has failed"), OuterStepDone("a", missing=("c",))) == [
        RequestOuterStep(("a",))
    ]
    assert feed(core, 8, OuterStepDone("a", b"1")) == [Commit(("a",))]
    assert [part.why for part in core.parts.values()] == [
        "", "has failed", "its update could not be fetched",
    ]  # fmt: skip


def test_peer_that_returns_in_time_counts() -> None:
    core = three()
    feed(core, 5, Failed("b", "does not answer"), InnerProgress("b", 2), Finished("a", 12))
    assert feed(core, 6, Finished("b", 12), Finished("c", 12)) == [
        RequestOuterStep(("a", "b", "c"))
    ]


def test_stalled_peer_is_left_out() -> None:
    core = three()
    assert core.deadline() == ROUND_STALL_S
    assert feed(core, 5, InnerProgress("a", 1), InnerProgress("b", 1)) == []
    assert feed(core, ROUND_STALL_S + 5, Tick()) == [GiveUp("has stalled")]


def test_slow_machine_gets_time_for_a_micro_batch() -> None:
    assert Round({"a": 4}, 0.0, slow_s=900.0).deadline() == ROUND_STALL_S + 900


def test_peer_cannot_pretend_progress_for_ever() -> None:
    core = Round({"a": 4}, 0.0)
    polls = (feed(core, 100 * at, InnerProgress("a", 1, 1 + at % 2)) for at in range(100))
    assert next(filter(None, polls)) == [GiveUp("has stalled")]


def test_result_of_two_peers_needs_both_votes() -> None:
    core = three()
    feed(core, 5, *(Finished(peer, 12) for peer in "abc"))
    assert feed(
        core, 6, OuterStepDone("a", b"1"), OuterStepDone("b", b"2"), OuterStepDone("c", b"1")
    ) == [Commit(("a", "c"))]
    assert core.parts["b"].why == "has another result than the others"
    for me, effect in (("", GiveUp(NO_MAJORITY)), ("b", Commit(("b",)))):
        core = Round({"a": 4, "b": 4}, 0.0, me=me)
        feed(core, 5, Finished("a", 12), Finished("b", 12))
        assert feed(core, 6, OuterStepDone("a", b"1"), OuterStepDone("b", b"2")) == [effect]


EVENTS = st.one_of(
    st.builds(InnerProgress, st.sampled_from("abc"), st.integers(0, 3)),
    st.builds(Finished, st.sampled_from("abc"), st.just(12)),
    st.builds(Failed, st.sampled_from("abc"), st.just("gone")),
    st.builds(OuterStepDone, st.sampled_from("abc"), st.sampled_from([b"1", b"2"])),
    st.builds(
        OuterStepDone, st.sampled_from("abc"), st.just(b""), st.sampled_from([("a",), ("b", "c")])
    ),
)


@given(st.lists(st.tuples(EVENTS, st.floats(0, 200)), max_size=40))
@examples(200, as_written=5000)
def test_every_round_ends(kill_run: list[tuple[object, float]]) -> None:
    core, now, out = three(), 0.0, list[Effect]()
    for event, wait_s in kill_run:
        now += wait_s
        out += feed(core, now, event)
    for _ in range(20):
        if (due := core.deadline()) is None:
            break
        now = max(now, due)
        out += feed(core, now, Tick())
    assert core.deadline() is None
    assert [type(effect) for effect in out if not isinstance(effect, RequestOuterStep)] in (
        [Commit],
        [GiveUp],
    )


# Which result is committed


def aggregating(peers: str, counted: str = "", **options: Any) -> Round:
    """Returns a round after its inner loops; only the peers in `counted` were in time."""
    counted = counted or peers
    core = Round({peer: 100 if peer in counted else 1 for peer in peers}, 0.0, **options)
    effects = feed(core, 1, *(Finished(peer, 12) for peer in counted)) + feed(core, 10, Tick())
    assert effects == [RequestOuterStep(tuple(counted))]
    return core


@pytest.mark.parametrize("counted", ["abcxy", "xy"], ids=["all in time", "the others late"])
def test_two_fast_peers_do_not_decide_the_result(counted: str) -> None:
    core = aggregating("abcxy", counted)
    assert feed(core, 11, OuterStepDone("x", b"false"), OuterStepDone("y", b"false")) == []
    assert feed(core, 300, Tick(), OuterStepDone("a", b"true"), OuterStepDone("b", b"true")) == []
    assert feed(core, 301, OuterStepDone("c", b"true")) == [Commit(("a", "b", "c"))]
    assert core.parts["x"].why == "has another result than the others"


def test_peers_without_a_share_of_the_batch_vote_too() -> None:
    core = aggregating("xy", idle="abc")
    assert feed(core, 11, OuterStepDone("x", b"false"), OuterStepDone("y", b"false")) == []
    assert feed(core, 12, *(OuterStepDone(peer, b"true") for peer in "abc")) == [
        Commit(("a", "b", "c"))
    ]


def test_a_tie_or_silence_commits_nothing() -> None:
    for others in ([OuterStepDone("a", b"true"), OuterStepDone("b", b"true")], []):
        core = aggregating("abxy")
        effects = feed(
            core, 11, OuterStepDone("x", b"false"), OuterStepDone("y", b"false"), *others
        )
        effects += feed(core, 10 + ROUND_STALL_S, Tick())
        assert effects == [GiveUp(NO_MAJORITY)]


def test_a_majority_does_not_wait_long_for_a_slow_peer() -> None:
    core = aggregating("abc", me="c")
    assert feed(core, 11, OuterStepDone("a", b"1"), OuterStepDone("b", b"1")) == []
    assert feed(core, 30, Tick()) == [Commit(("a", "b"))]


def test_a_verified_network_waits_for_the_orchestrators_result() -> None:
    core = aggregating("axy", me="a", verified=True)
    assert feed(core, 11, OuterStepDone("x", b"false"), OuterStepDone("y", b"false")) == []
    assert feed(core, 300, Tick(), OuterStepDone("a", b"true")) == [Commit(("a",))]


def test_fast_peers_cannot_get_other_updates_dropped() -> None:
    core = aggregating("abxy", me="a")
    assert feed(core, 11, *(OuterStepDone(peer, missing=("a", "b")) for peer in "xy")) == []
    assert feed(core, 300, OuterStepDone("a", b"1"), OuterStepDone("b", b"1")) == [
        Commit(("a", "b"))
    ]


def test_a_round_without_a_usable_update_is_given_up() -> None:
    core = aggregating("abx", "x")
    unusable = [OuterStepDone(peer, missing=("x",), invalid=("x",)) for peer in "ab"]
    assert feed(core, 11, OuterStepDone("x", b"false"), *unusable) == [
        GiveUp("no update can be used")
    ]
    assert core.parts["x"].why == "its update is invalid"
