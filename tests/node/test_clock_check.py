"""A node blames its clock only if most members' clocks agree with each other and not with it."""

from __future__ import annotations

from typing import Any

import pytest

from p2pnet.base.clock import Causality, wall_ms
from p2pnet.node.clock_check import CLOCKS_ASKED_MAX, compare, correction, read_clocks
from p2pnet.node.event_bus import EventBus
from p2pnet.v1.pnode_pb2 import NetworkEventsReply

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("hours_ahead", "trusted", "text", "has_advice", "is_outvoted"),
    [
        ([], "", "not compared", False, False),
        ([0, 1, -1], "", "within an hour of 3", False, False),
        ([0, 8], "", "is 8 h 0 min behind this one", False, False),
        ([0, 8, 8], "", "within an hour of 1", False, False),
        ([8], "", "is 8 h 0 min behind this one, so", True, False),
        ([8, -8], "", "ahead of this one, so", True, False),
        ([8, 8, 16], "", "8 h 0 min ahead of those of 2", True, True),
        ([-5.5, -5.5, -5.5, 0], "", "5 h 30 min behind those of 3", True, True),
        ([8, 8, 8], "m", "behind this one", False, False),  # a founder among wrong volunteers
        ([0, 8, 8, 8], "a", "within an hour of 1", False, False),  # an honest volunteer among them
        ([8, 0, 0], "a", "behind this one", True, False),  # the only trusted node is wrong
        ([8, 8, 16], "a", "ahead of those of 2", True, True),
        ([8, 8], "abm", "ahead of those of 2", True, True),
    ],
)
def test_majority(
    hours_ahead: list[float], trusted: str, text: str, has_advice: bool, is_outvoted: bool
) -> None:
    ahead_ms = {peer: int(h * HOUR_MS) for peer, h in zip("abcd", hours_ahead, strict=False)}
    report = compare(ahead_ms, 0, "m", tuple(trusted))
    assert text in report.detail
    assert ("this machine's clock is" in report.detail) == is_outvoted == report.is_outvoted
    assert ("if it is 1970-01-01 00:00 UTC now" in report.advice) == has_advice


@pytest.mark.parametrize(
    ("hours_ahead", "trusted", "before", "after"),
    [
        ([12], "a", 0, -12),
        ([-12, -12, 0], "abc", 0, 12),
        ([1], "a", 0, 0),  # tolerated
        ([0], "a", -12, 0),  # its user has set it
        ([48], "a", 0, 0),  # no time zone explains that
        ([12, 0, 0], "abc", 0, 0),  # one trusted node is wrong
        ([12], "abc", 0, 0),  # and only that one answers
        ([], "abc", -12, -12),
        ([0, 12, 12, 12], "a", 0, 0),  # volunteers have no say
        ([12, 12], "", 0, 0),  # nor has anybody in an open swarm
        ([12, 12], "abm", -12, 0),  # a trusted node follows nobody
    ],
)
def test_a_volunteer_follows_most_trusted_nodes(
    hours_ahead: list[int], trusted: str, before: int, after: int
) -> None:
    ahead_ms = {peer: h * HOUR_MS for peer, h in zip("abcd", hours_ahead, strict=False)}
    assert correction(ahead_ms, "m", tuple(trusted), before * HOUR_MS) == after * HOUR_MS


@pytest.mark.runs_on("virtual asyncio")
async def test_clocks_are_read_and_invalid_answers_ignored() -> None:
    behind = EventBus(causality=Causality(lambda: wall_ms() - 3 * HOUR_MS))
    answers = {"a": [behind.marker("clock_read")], "b": [], "c": ['{"wall_ms": Infinity}']}

    async def call(peer_id: str, request: Any, timeout_s: float) -> NetworkEventsReply:
        return NetworkEventsReply(json=answers[peer_id])

    assert await read_clocks(call, list(answers)) == {"a": pytest.approx(3 * HOUR_MS, abs=60_000)}


@pytest.mark.runs_on("virtual asyncio")
async def test_a_crowd_does_not_hide_the_trusted_nodes() -> None:
    async def call(peer_id: str, request: Any, timeout_s: float) -> NetworkEventsReply:
        return NetworkEventsReply(json=['{"wall_ms": 0}'])

    found = await read_clocks(call, list("abcdefghijk"), trusted=("k",))
    assert ("k" in found, len(found)) == (True, CLOCKS_ASKED_MAX)
