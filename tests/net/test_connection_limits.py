"""Fair eviction of excess connections, and throttling of callers that make very many calls."""

from __future__ import annotations

import pytest

from p2pnet.net.connection_limits import group_of, surplus
from p2pnet.net.rpc.throttle import ALONE_S, BURST, CALLS_PER_S, THROTTLED_MAX, CallThrottle


@pytest.mark.parametrize(
    ("groups", "room", "ended"),
    [
        ("abc", 3, []),
        ("", 0, []),
        ("aab", 2, [0]),  # the oldest of the largest group, not the newest
        ("baaaab", 4, [1, 2]),
        ("aaabbb", 4, [0, 3]),  # equal groups lose equally
        ("aaaa", 1, [0, 1, 2]),
    ],
)
def test_oldest_of_the_largest_group_is_evicted(groups: str, room: int, ended: list[int]) -> None:
    assert surplus(list(groups), room) == ended


def test_groups_are_subnets_where_addresses_are_public() -> None:
    assert group_of("8.8.8.8") == group_of("8.8.8.1") == "8.8.8.0/24"
    assert group_of("8.8.9.8") != group_of("8.8.8.8")
    assert group_of("2001:4860:4860::1") == group_of("2001:4860:4860:1::2")
    assert group_of("127.0.0.1") != group_of("127.0.0.2")


def test_sole_caller_never_waits() -> None:
    turns = CallThrottle()
    assert not any(turns.wait_s("a", 0.0) for _ in range(10 * BURST))


def test_flooding_caller_waits_and_others_do_not() -> None:
    turns = CallThrottle()
    turns.wait_s("a", 0.0)
    turns.wait_s("b", 0.0)
    waits = [turns.wait_s("a", 0.0) for _ in range(2 * BURST)]
    assert not any(waits[: BURST - 1])
    assert waits[-1] == pytest.approx(BURST / CALLS_PER_S, rel=0.05)
    assert turns.wait_s("b", 0.0) == 0
    assert turns.wait_s("a", 2 * ALONE_S) == 0


def test_callers_are_forgotten() -> None:
    turns = CallThrottle()
    for number in range(2 * THROTTLED_MAX):
        turns.wait_s(str(number), 0.0)
    assert len(turns._due) == THROTTLED_MAX
