"""`train` calls a network trained only if its run has done its work."""

from __future__ import annotations

import pytest

from p2pnet.cli.training import closing_lines

JOB = {"state": "done", "detail": "", "step": 8, "steps": 8}
DONE = ["Done after step 8.", "tuned is trained. Release it."]


@pytest.mark.parametrize(
    ("job", "lines"),
    [
        (None, DONE),
        (JOB, DONE),
        (JOB | {"reward_gain": 0.1}, DONE),
        (JOB | {"reward_gain": 0.0}, ["Ended after step 8, without improving the model."]),
        (
            JOB | {"state": "stopped", "steps": 20},
            ["Stopped after 8 of 20 steps.", "tuned keeps what it has learned. Release it."],
        ),
    ],
)
def test_closing_lines(job, lines) -> None:
    done = {"steps": 8, "model_digest": None}
    assert list(closing_lines("tuned", done, job, "Release it.")) == lines
