"""R2: machines that stall repeatedly do not get healthy members declared failed.

Short form: 24 nodes with 5 % loss, of which 12 pause for up to 5 s almost continuously, for 40 s.
Local health awareness is the only defense there: one accuser suffices, and there is no time to
refute. The mutant lacks it. Full form: 1,000 nodes, of which 100 pause for up to 20 s, for 60 s,
with all defenses; then, for comparison, without local health, and without the other defenses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from p2pnet.sim.scenarios.pauses import SCENARIO

if TYPE_CHECKING:
    from scale import Scale

SEED, SHORT_SEED = 7, 8
ALONE = {"quorum": 1.0, "refutation_s": 0.0}
SHORT = {"pausing": 0.5, "pause_s": 5.0, "awake_s": 0.01, "lasts_s": 40.0, **ALONE}
WITHOUT = {"local_health": 0.0}


@pytest.mark.more
def test_r02(scale: Scale, figure: Callable[[str], None]) -> None:
    if not scale.as_written:
        assert SCENARIO.play(24, SHORT_SEED, SHORT).failures == []
        return
    report = SCENARIO.play(1000, SEED)
    figure(report.text())
    assert report.failures == []
    for options in (WITHOUT, ALONE, ALONE | WITHOUT):
        figure(SCENARIO.play(1000, SEED, options).text())


def test_r02_mutant() -> None:
    failures = SCENARIO.play(24, SHORT_SEED, SHORT | WITHOUT).failures
    assert any("healthy members were declared failed" in failure for failure in failures), failures
