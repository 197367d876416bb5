"""R25 in virtual time: after a year with nightly shutdowns all works, and nothing has piled up.

Short form: 12 working days with month-long nights, and logs that compact early, into small
checkpoints. Full form: 365 working days, and two hours without a break on the last.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from p2pnet.log import compaction
from p2pnet.sim.scenarios.year import SCENARIO
from p2pnet.storage.retention import BlobRetention

SHORT = {"days": 12.0, "last_day_s": 1.0}


@pytest.mark.release
def test_r25_year(
    scale: Any, monkeypatch: pytest.MonkeyPatch, figure: Callable[[str], None]
) -> None:
    if not scale.as_written:
        monkeypatch.setattr(compaction, "ENTRIES_MAX", 15)
        monkeypatch.setattr(compaction, "CHECKPOINT_BYTES_MAX", 20_000)
    report = SCENARIO.play(6, 0, {} if scale.as_written else SHORT)
    figure(report.text())
    assert report.failures == []
    assert float(report.figures["log entries written"]) > 2 * compaction.ENTRIES_MAX
    assert float(report.figures["log entries kept"]) < 2 * compaction.ENTRIES_MAX


def test_r25_mutant_that_keeps_old_states(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BlobRetention, "retain", lambda *_: [])
    failures = SCENARIO.play(6, 0, SHORT | {"days": 8.0}).failures
    assert any(failure.startswith("disk: blobs grows") for failure in failures), failures
