"""A pause that the owner has asked for outlasts a restart, and runs out by the wall clock."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from p2pnet.node.saved_pause import SavedPause


@pytest.mark.parametrize(
    ("for_s", "restart_at", "remaining_s"),
    [(math.inf, 1e9, math.inf), (600, 1100, 500), (600, 1600, 0), (600, 0, 600)],
    ids=["until resume", "limited", "run out", "clock set back"],
)
def test_next_run_finds_the_rest(
    tmp_path: Path, for_s: float, restart_at: float, remaining_s: float
) -> None:
    SavedPause(tmp_path / "pause", lambda: 1000).save(for_s)
    restarted = SavedPause(tmp_path / "pause", lambda: restart_at)
    assert restarted.remaining_s() == remaining_s
    restarted.clear()
    assert restarted.remaining_s() == 0


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"for_s": "x", "since": 0}', " " * 5000])
def test_damaged_file_pauses_until_resume(tmp_path: Path, content: str) -> None:
    (tmp_path / "pause").write_text(content)
    assert SavedPause(tmp_path / "pause").remaining_s() == math.inf


def test_failed_write_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    SavedPause(tmp_path / "gone" / "pause").save(60)
    assert "a restart would end this pause" in caplog.text
