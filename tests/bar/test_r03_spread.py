"""R3: one update reaches all members quickly and cheaply.

Short form: 200 nodes with 5 % loss, within 5 s and 3 kB per node and second. Full form: 10,000
nodes, 20 s, 10 kB. One mutant forwards no updates; the other compares no digests and sends its full
state in each exchange.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from p2pnet.gossip import failure_detector, messages
from p2pnet.sim.scenario import Report
from p2pnet.sim.scenarios.spread import SCENARIO

if TYPE_CHECKING:
    from scale import Scale

SEED = 7
SHORT = {"watched_s": 5.0}
SHORT_BYTES = 3_000
BYTES = 10_000
SOON_S = 20.0


def evaluate(report: Report, bytes_max: int) -> list[str]:
    failures = list(report.failures)
    if not float(report.figures["all know after_s"]) <= SOON_S:
        failures.append("not all know in time")
    if float(report.figures["bytes/s a node"]) > bytes_max:
        failures.append(f"{report.figures['bytes/s a node']} bytes a second")
    return failures


@pytest.mark.more
def test_r03(scale: Scale, figure: Callable[[str], None]) -> None:
    nodes, options = (10_000, {}) if scale.as_written else (200, SHORT)
    report = SCENARIO.play(nodes, SEED, options)
    figure(report.text())
    assert evaluate(report, BYTES if scale.as_written else SHORT_BYTES) == []


@pytest.mark.release
def test_r03_false_suspicions_do_not_grow_with_the_swarm(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every member receives the refutation of each one."""
    assert evaluate(SCENARIO.play(1000, SEED, SHORT), SHORT_BYTES) == []
    monkeypatch.setattr(failure_detector, "extra_misses", lambda _: 0)
    (failure,) = evaluate(SCENARIO.play(1000, SEED, SHORT), SHORT_BYTES)
    assert "bytes a second" in failure


@pytest.mark.parametrize(
    ("target", "name", "instead", "failure"),
    [
        (messages.MessageBuilder, "spread", lambda *_: None, "never received the update"),
        (messages, "_COARSE", 0, "bytes a second"),
    ],
    ids=["no news", "no digests"],
)
def test_r03_mutant(
    target: object, name: str, instead: object, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, name, instead)
    assert failure in str(evaluate(SCENARIO.play(200, SEED, SHORT), SHORT_BYTES))
