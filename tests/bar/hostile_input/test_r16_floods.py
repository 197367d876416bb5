"""R16: slow senders, idle connections and call floods do not starve honest callers.

Attackers hold 10,000 connections to each port, half of them in mid-handshake. One attacker keeps
100 times as many calls in flight as the honest caller. Meanwhile the honest p99 latency must stay
below three times its baseline; latencies under 0.1 s always pass, since the processes share this
machine's cores. The short form has fewer connections, and too few calls for a percentile: their p99
would be the slowest one, which any pause of either process decides. It compares medians.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from attacked import AttackedNode, p99
from swarm import until

if TYPE_CHECKING:
    from scale import Scale

pytestmark = pytest.mark.alone


@dataclass(frozen=True)
class Form:
    idle: int  # connections; gRPC itself accepts 4,096
    newcomers: int
    calls: int
    latency: Callable[[list[float]], float]


SHORT = Form(idle=4500, newcomers=10, calls=60, latency=statistics.median)
FULL = Form(idle=10_000, newcomers=200, calls=2000, latency=p99)
AT_ONCE = 4
FLOOD = 100 * AT_ONCE
SLOWER_MAX = 3
NOISE_S = 0.1
KEPT_MAX = 300  # idle connections that a node tolerates
SETTLES_S = 20.0  # time to accept thousands of simultaneous connections

# Code that removes a defense, and where that must be detected.
MUTANTS = {
    "idle_at_libp2p": "import p2pnet.net.listener as it; "
    "it.surplus = lambda groups, room: [len(groups) - 1]",
    "idle_at_grpc": "import p2pnet.net.rpc.connection_gate as gate; gate.surplus = lambda *_: []",
}
WITH_PROXY = "import p2pnet.platforms.sockets as it; it.can_list_descriptors = lambda: False"
NO_TURNS = "import p2pnet.net.rpc.throttle as it; it.BURST = 1 << 40"


def judge_idle(
    node: AttackedNode,
    kind: str,
    form: Form,
    figure: Callable[[str], None],
    settles_s: float = SETTLES_S,
) -> None:
    """Checks that newcomers are served despite many idle connections."""
    before = form.latency([node.newcomer_s() for _ in range(form.newcomers)])
    files = node.files() + KEPT_MAX
    node.stranger(kind, form.idle).next_event("done")
    began = time.monotonic()
    until(
        lambda: node.files() <= files and node.lets_in(),
        settles_s,
        "few strangers are left, and a newcomer is let in",
    )
    settled_s = time.monotonic() - began
    meanwhile = form.latency([node.newcomer_s() for _ in range(form.newcomers)])
    figure(
        f"R16 {kind}, {form.idle}: let in after {settled_s:.2f} s; newcomers before "
        f"{before:.3f} s, then {meanwhile:.3f} s"
    )
    assert meanwhile < max(SLOWER_MAX * before, NOISE_S)


def judge_flood(node: AttackedNode, form: Form, figure: Callable[[str], None]) -> None:
    """Checks honest calls during one attacker's flood."""
    before = form.latency(node.calls_s(form.calls, AT_ONCE))
    node.stranger("flood_grpc", FLOOD).next_event("flooding")
    first = max(node.calls_s(AT_ONCE))  # these queue behind hundreds of simultaneous calls
    meanwhile = form.latency(node.calls_s(form.calls, AT_ONCE))
    figure(
        f"R16 {FLOOD} calls at a time: {before:.4f} s, then {first:.4f} s for the first, "
        f"then {meanwhile:.4f} s"
    )
    assert meanwhile < max(SLOWER_MAX * before, NOISE_S), "honest calls wait"


@pytest.mark.parametrize("kind", ["idle_at_libp2p", "idle_at_grpc"])
def test_r16_idle_connections(
    tmp_path: Path, kind: str, scale: Scale, figure: Callable[[str], None]
) -> None:
    with AttackedNode(tmp_path) as node:
        judge_idle(node, kind, FULL if scale.as_written else SHORT, figure)


@pytest.mark.more
def test_r16_idle_connections_as_on_windows_and_macos(
    tmp_path: Path, scale: Scale, figure: Callable[[str], None]
) -> None:
    with AttackedNode(tmp_path, WITH_PROXY) as node:
        judge_idle(node, "idle_at_grpc", FULL if scale.as_written else SHORT, figure)


def test_r16_a_flood_of_calls(tmp_path: Path, scale: Scale, figure: Callable[[str], None]) -> None:
    with AttackedNode(tmp_path) as node:
        judge_flood(node, FULL if scale.as_written else SHORT, figure)


@pytest.mark.parametrize("kind", MUTANTS)
def test_r16_mutant_that_never_evicts_idle_connections(
    tmp_path: Path, kind: str, figure: Callable[[str], None]
) -> None:
    with (
        AttackedNode(tmp_path, MUTANTS[kind]) as node,
        pytest.raises(AssertionError, match="let in"),
    ):
        judge_idle(node, kind, SHORT, figure, settles_s=3.0)


def test_r16_mutant_without_fair_queuing(tmp_path: Path, figure: Callable[[str], None]) -> None:
    with (
        AttackedNode(tmp_path, NO_TURNS) as node,
        pytest.raises(AssertionError, match="calls wait"),
    ):
        judge_flood(node, replace(SHORT, calls=2 * AT_ONCE), figure)
