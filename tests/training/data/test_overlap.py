"""Validation samples that are also trained on are counted."""

import numpy as np
import pytest
from job_swarm import FedSwarm, submitted
from round_jobs import data

from p2pnet.data.token_samples import write_samples
from p2pnet.training.data import overlap
from p2pnet.training.data.overlap import overlap_warning

ROWS = np.arange(60).reshape(20, 3)


def tokens(rows):
    found = write_samples(((row, None) for row in rows), 100)
    return found.x, found.y


FORMS = {
    "arrays": lambda rows: (rows.astype(np.float32), np.zeros(len(rows))),
    "inputs": lambda rows: ({"a": rows * 0, "b": rows}, np.zeros(len(rows))),
    "tokens": tokens,
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_shared_samples_are_counted(form, monkeypatch):
    train = form(ROWS[[*range(10), 9]])
    assert overlap_warning(train, form(ROWS[10:])) == ""
    assert "has 3 of the 5 validation samples" in overlap_warning(
        train, form(ROWS[[8, 9, 9, 10, 11]])
    )
    monkeypatch.setattr(overlap, "COMPARED_MAX", 6)
    assert "has at least 2 of the 4" in overlap_warning(train, form(ROWS[:4]))


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("method", ["train", "begin_job"])
async def test_runs_and_jobs_warn(tmp_path, caplog, method):
    x, y = data()
    async with FedSwarm(tmp_path, "ab") as swarm:
        start = getattr(await submitted(swarm), method)
        await start((x[:16], y[:16]), batch_size=8, validation=(x[13:20], y[13:20]))
    assert "also has 3 of the 7 validation samples" in caplog.text
