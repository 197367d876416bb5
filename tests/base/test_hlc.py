"""The hybrid logical clock orders causes before effects, whatever the wall clocks show."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.base.clock import SKEWED_PEERS_MAX, Causality
from p2pnet.base.hlc import (
    AHEAD_MS_MAX,
    TICKS_MAX,
    WALL_MS_MAX,
    HybridClock,
    Timestamp,
    parse_timestamp,
)
from p2pnet.errors import MalformedError

HOUR_MS = 3_600_000
NOW_MS = 1_764_000_000_000
timestamps = st.builds(
    Timestamp, st.integers(0, WALL_MS_MAX), st.integers(0, TICKS_MAX)
)  # any value that the text form can hold


@examples(100, as_written=1000)
@given(timestamps, timestamps)
def test_text_form_sorts_like_the_timestamps(one: Timestamp, other: Timestamp) -> None:
    assert parse_timestamp(str(one)) == one
    assert (str(one) < str(other)) == (one < other)


@pytest.mark.parametrize(
    "text",
    ["", "now", "019a0c5f3a20", "019a0c5f3a20-003", "019A0C5F3A20-0003", "019a0c5f3a20-0003 ",
     "019a0c5f3a20-0003\n", "+19a0c5f3a20-0003", "०१९a0c5f3a20-0003", "019a0c5f3a20-00033"],
)  # fmt: skip
def test_invalid_timestamp_is_malformed(text: str) -> None:
    with pytest.raises(MalformedError):
        parse_timestamp(text)


@examples(100, as_written=1000)
@given(st.text(max_size=30))
@pytest.mark.medium
def test_any_text_parses_or_is_malformed(text: str) -> None:
    try:
        assert str(parse_timestamp(text)) == text
    except MalformedError:
        pass


@examples(100, as_written=1000)
@given(st.lists(st.tuples(st.integers(0, 3 * HOUR_MS), st.booleans(), timestamps), max_size=50))
def test_clock_is_monotonic_and_stays_near_the_wall_clock(
    moves: list[tuple[int, bool, Timestamp]],
) -> None:
    clock = HybridClock()
    last, highest = Timestamp(0, 0), 0
    for wall, receives, received in moves:
        highest = max(highest, NOW_MS + wall)
        if receives:
            clock.merge(received, NOW_MS + wall)
        now = clock.tick(NOW_MS + wall)
        assert now > last
        # A counter overflow adds a millisecond, at most once per step.
        assert now.wall_ms <= highest + AHEAD_MS_MAX + len(moves)
        assert not receives or received.wall_ms > NOW_MS + wall + AHEAD_MS_MAX or now > received
        last = now


def test_counter_increases_when_the_wall_clock_stalls_or_goes_back() -> None:
    clock = HybridClock()
    first = clock.tick(NOW_MS)
    assert clock.tick(NOW_MS) == Timestamp(NOW_MS, 1)
    assert clock.tick(NOW_MS - HOUR_MS) == Timestamp(NOW_MS, 2)
    assert clock.tick(NOW_MS + 1) == Timestamp(NOW_MS + 1, 0)
    assert first == Timestamp(NOW_MS, 0)


def test_counter_overflow_advances_the_millisecond() -> None:
    clock = HybridClock()
    assert clock.merge(Timestamp(NOW_MS, TICKS_MAX), NOW_MS)
    assert clock.tick(NOW_MS) == Timestamp(NOW_MS + 1, 0)


@pytest.mark.parametrize("seed", range(20))
def test_happened_before_implies_order_with_clocks_an_hour_wrong(seed: int) -> None:
    """Random messages among nodes whose clocks are up to an hour wrong and jump."""
    rng = Random(seed)
    count = 6
    clocks = [HybridClock() for _ in range(count)]
    wrong = [rng.randint(-HOUR_MS, HOUR_MS) for _ in range(count)]
    wrong[:2] = [-HOUR_MS, HOUR_MS]
    # An event's causes: how many events of each node it can know of (a vector clock).
    known = [[0] * count for _ in range(count)]
    events: list[tuple[Timestamp, int, list[int]]] = []
    in_flight: list[tuple[Timestamp, list[int], int]] = []
    true_ms = NOW_MS
    for _ in range(400):
        true_ms += rng.choice((0, 0, 1, 50, 5000))
        node = rng.randrange(count)
        if rng.random() < 0.02:
            wrong[node] = rng.randint(-HOUR_MS, HOUR_MS)
        wall = true_ms + wrong[node]
        due = [message for message in in_flight if message[2] == node]
        if due and rng.random() < 0.6:
            message = rng.choice(due)
            in_flight.remove(message)
            assert clocks[node].merge(message[0], wall), "honest clocks are never too far ahead"
            known[node] = [max(a, b) for a, b in zip(known[node], message[1], strict=True)]
        at = clocks[node].tick(wall)
        known[node][node] += 1
        events.append((at, node, list(known[node])))
        if rng.random() < 0.7:
            in_flight.append((at, list(known[node]), rng.randrange(count)))
    for at, node, mine in events:
        for other_at, _, theirs in events:
            if theirs[node] >= mine[node] and theirs != mine:  # ours happened before theirs
                assert at < other_at


def test_timestamp_too_far_ahead_is_ignored_and_reported_once() -> None:
    now = [NOW_MS]
    reported: list[tuple[str, float]] = []
    causality = Causality(lambda: now[0])
    causality.on_skew = lambda peer_id, ahead_s: reported.append((peer_id, ahead_s))
    before = causality.outgoing()
    for _ in range(3):
        causality.incoming(str(Timestamp(NOW_MS + AHEAD_MS_MAX + 1000, 0)), "liar")
    assert reported == [("liar", AHEAD_MS_MAX / 1000 + 1)]
    assert before < causality.outgoing() < str(Timestamp(NOW_MS + 1, 0))
    honest = str(Timestamp(NOW_MS + 2 * HOUR_MS, 7))
    causality.incoming(honest, "an hour fast, and we an hour slow")
    assert causality.outgoing() > honest
    assert len(reported) == 1


@pytest.mark.parametrize("stamp", [None, b"\xff", b"019a0c5f3a20-0003", "", "x" * 9000, 7])
def test_invalid_timestamp_on_the_wire_is_ignored(stamp: object) -> None:
    causality = Causality(lambda: NOW_MS)
    causality.incoming(stamp, "peer")
    assert causality.outgoing() == str(Timestamp(NOW_MS, 0))


def test_number_of_reported_peers_is_bounded() -> None:
    reported: list[str] = []
    causality = Causality(lambda: NOW_MS)
    causality.on_skew = lambda peer_id, ahead_s: reported.append(peer_id)
    for number in range(SKEWED_PEERS_MAX + 10):
        causality.incoming(str(Timestamp(WALL_MS_MAX, 0)), f"peer {number}")
    assert len(reported) == SKEWED_PEERS_MAX
