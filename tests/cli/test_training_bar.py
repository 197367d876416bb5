"""The progress bar of `p2pnet train`."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from p2pnet.api.portal import PortalCallback
from p2pnet.cli import training
from p2pnet.cli.training import Progress
from p2pnet.client.callbacks import Callback, report_step


@pytest.mark.runs_on("asyncio")
@pytest.mark.parametrize("done", [[1, 2, 3], [15, 30, 34]])
async def test_bar_counts_all_steps_of_a_round(done: list[int]) -> None:
    bar = Progress(as_json=True)
    for count in done:
        await report_step([bar], count, 60 + count, 1.0)
        assert bar.done == count


@pytest.mark.runs_on("asyncio")
async def test_a_commit_behind_the_current_round_does_not_move_the_bar_back() -> None:
    bar = Progress(as_json=True)
    bar.on_begin(40, 0)
    bar.on_estimate(180.0)
    bar.on_progress(28.5, 0)
    await report_step([bar], 26, 26, 1.0)
    assert bar.status().text == "step 28 of 40 (70%), about 3 min left, loss 1.0000"


def test_blocking_client_forwards_every_event() -> None:
    """Except `on_end`, which it calls itself, as the run may have failed."""
    events = {name for name in vars(Callback) if name.startswith("on_")}
    assert events - set(vars(PortalCallback)) == {"on_end"}


def test_line_reports_speed_and_time_left_without_a_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(training, "time", clock)
    now = 0.0
    with Progress(as_json=False) as bar:
        bar.on_begin(100, 0)
        for step in range(1, 4):
            now = 10.0 * step
            bar.on_progress(step, 500 * step)
    assert bar.status().text == "step 3 of 100 (3%), about 16 min left, 50 tokens/s"
