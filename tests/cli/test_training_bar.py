"""The progress bar of `p2pnet train`."""

from __future__ import annotations

from typing import Any

import pytest

from p2pnet.cli.training import Progress
from p2pnet.client.callbacks import report_step


@pytest.mark.runs_on("asyncio")
@pytest.mark.parametrize("done", [[1, 2, 3], [15, 30, 34]])
async def test_bar_counts_all_steps_of_a_round(
    done: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[Any] = []
    monkeypatch.setattr(
        Progress, "update", lambda self, **fields: found.append(fields["completed"])
    )
    bar = Progress(False)
    for count in done:
        await report_step([bar], count, 60 + count, 1.0)
    assert found == done
