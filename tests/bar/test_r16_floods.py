"""R16: slow senders, idle connections and floods of calls do not keep a node from honest callers.

Strangers open 10,000 connections with each port, of which half begin to shake hands, and keep them
all. And one of them has 100 times as many calls under way as the honest caller. Meanwhile 99 of 100
honest calls take less than three times what they took before; below 0.1 s nothing is said, as the
processes of this machine share its cores. In short there are fewer connections, and calls.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from attacked import Attacked, p99
from swarm import until

if TYPE_CHECKING:
    from scale import Scale

pytestmark = pytest.mark.alone

IDLE, IDLE_AS_WRITTEN = 4500, 10_000  # gRPC itself has room for 4,096
CALLS, CALLS_AS_WRITTEN = 60, 2000
AT_ONCE = 4
FLOOD = 100 * AT_ONCE
SLOWER_MAX = 3
NOISE_S = 0.1
KEPT_MAX = 300  # idle connections that a node puts up with
SETTLES_S = 20.0  # thousands that come at the same moment have to be accepted first

# What takes a defence out, and where that has to show.
MUTANTS = {
    "idle_at_libp2p": "import p2pnet.net.listener as it; "
    "it.surplus = lambda groups, room: [len(groups) - 1]",
    "idle_at_grpc": "import p2pnet.net.rpc.connection_gate as gate; gate.surplus = lambda *_: []",
}
NO_TURNS = "import p2pnet.net.rpc.throttle as it; it.BURST = 1 << 40"


def judge_idle(
    node: Attacked,
    kind: str,
    count: int,
    figure: Callable[[str], None],
    settles_s: float = SETTLES_S,
) -> None:
    """Newcomers, while so many say nothing."""
    before = [node.newcomer_s() for _ in range(10)]
    files = node.files() + KEPT_MAX
    node.stranger(kind, count).next_event("done")
    began = time.monotonic()
    until(
        lambda: node.files() <= files and node.lets_in(),
        settles_s,
        "few strangers are left, and a newcomer is let in",
    )
    settled_s = time.monotonic() - began
    meanwhile = [node.newcomer_s() for _ in range(10)]
    figure(
        f"R16 {kind}, {count}: let in after {settled_s:.2f} s; newcomers before "
        f"{p99(before):.3f} s, then {p99(meanwhile):.3f} s"
    )
    assert p99(meanwhile) < max(SLOWER_MAX * p99(before), NOISE_S)


def judge_flood(node: Attacked, calls: int, figure: Callable[[str], None]) -> None:
    """Calls, while one stranger makes many more."""
    before = p99(node.calls_s(calls, AT_ONCE))
    node.stranger("flood_grpc", FLOOD).next_event("flooding")
    first = max(node.calls_s(AT_ONCE))  # behind hundreds that came at the same moment
    meanwhile = p99(node.calls_s(calls, AT_ONCE))
    figure(
        f"R16 {FLOOD} calls at a time: p99 {before:.4f} s, then {first:.4f} s for the first, "
        f"p99 {meanwhile:.4f} s"
    )
    assert meanwhile < max(SLOWER_MAX * before, NOISE_S), "honest calls wait"


@pytest.mark.parametrize("kind", ["idle_at_libp2p", "idle_at_grpc"])
def test_r16_idle_connections(
    tmp_path: Path, kind: str, scale: Scale, figure: Callable[[str], None]
) -> None:
    with Attacked(tmp_path) as node:
        judge_idle(node, kind, IDLE_AS_WRITTEN if scale.as_written else IDLE, figure)


def test_r16_a_flood_of_calls(tmp_path: Path, scale: Scale, figure: Callable[[str], None]) -> None:
    with Attacked(tmp_path) as node:
        judge_flood(node, CALLS_AS_WRITTEN if scale.as_written else CALLS, figure)


@pytest.mark.parametrize("kind", MUTANTS)
def test_r16_mutant_that_keeps_who_came_first(
    tmp_path: Path, kind: str, figure: Callable[[str], None]
) -> None:
    with Attacked(tmp_path, MUTANTS[kind]) as node, pytest.raises(AssertionError, match="let in"):
        judge_idle(node, kind, IDLE, figure, settles_s=3.0)


def test_r16_mutant_without_turns(tmp_path: Path, figure: Callable[[str], None]) -> None:
    with Attacked(tmp_path, NO_TURNS) as node, pytest.raises(AssertionError, match="calls wait"):
        judge_flood(node, 2 * AT_ONCE, figure)
