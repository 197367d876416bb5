"""R20: colluders accuse, resurrect and impersonate members, but evict no live one.

Short form: 40 honest nodes and 30 colluders from 5 IP groups, placed directly after three victims
on the ring, for 3 s (540 accusations). Full form: 1,000 honest nodes for 60 s, with 2 groups (less
than a quorum) and with 5. The mutant gives the accused no time to refute.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from p2pnet.gossip.accusations import Referee
from p2pnet.sim.scenarios.accusers import SCENARIO

if TYPE_CHECKING:
    from scale import Scale

SEED = 7
SHORT = {"lasts_s": 3.0}


@pytest.mark.more
def test_r20(scale: Scale, figure: Callable[[str], None]) -> None:
    if not scale.as_written:
        assert SCENARIO.play(40, SEED, SHORT).failures == []
        return
    for groups in (2.0, 5.0):
        report = SCENARIO.play(1000, SEED, {"lasts_s": 60.0, "groups": groups})
        figure(report.text())
        assert report.failures == []


def test_r20_mutant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Referee, "window_s", lambda _: 0.0)
    failures = SCENARIO.play(40, SEED, SHORT).failures
    assert any("live members were evicted" in failure for failure in failures), failures
