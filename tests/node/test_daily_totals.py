"""Daily totals survive restarts and reset at midnight."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

from p2pnet.node import daily_totals
from p2pnet.node.daily_totals import Tally


def test_totals_survive_a_restart_and_reset_at_midnight() -> None:
    tally = Tally()
    tally.count({"steps": 3}, "2026-12-24")
    tally.count({"steps": 10}, "2026-12-24")
    restarted = Tally(tally.to_json())
    assert restarted.done == {"steps": 10}
    restarted.count({"steps": 2, "new": 1}, "2026-12-24")
    assert restarted.done == {"steps": 12, "new": 1}
    restarted.count({"steps": 7, "new": 1}, "2026-12-25")
    assert restarted.done == {"steps": 5, "new": 0}


@pytest.mark.parametrize("saved", [b"", b"{", b"[]", b'{"day": 1, "done": {"steps": "many"}}'])
def test_a_damaged_file_counts_as_zero(saved: bytes) -> None:
    tally = Tally(saved)
    tally.count({"steps": 3}, "2026-12-24")
    assert tally.done == {"steps": 3}


@pytest.mark.runs_on("trio")
async def test_only_time_spent_accepting_vnodes_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daily_totals, "SAMPLE_EVERY_S", 0.01)
    samples = 0
    enough = trio.Event()

    def counters() -> dict[str, float]:
        nonlocal samples
        samples += 1
        if samples > 2 * daily_totals.SAMPLES_PER_SAVE + 3:  # saved twice by now
            enough.set()
        return {"steps": 7}

    for contributes in (True, False):
        here = daily_totals.DailyTotals(
            tmp_path / "today", counters, lambda contributes=contributes: contributes, lambda: 512
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.run)
            await enough.wait()
            nursery.cancel_scope.cancel()
        samples, enough = 0, trio.Event()
        found = dict(here.figures())
        lent_s = found.pop("lent_s")
        assert found == {"steps": 7 if contributes else 14, "kept_bytes": 512}
        saved = json.loads((tmp_path / "today").read_bytes())["done"]
        assert 0 < saved["lent_s"] <= lent_s
    assert lent_s == saved["lent_s"]  # the second run added nothing
