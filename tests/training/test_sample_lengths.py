"""A new adapter's `max_length` fits its longest row, or the job stops and names the rows."""

import json
from contextlib import asynccontextmanager

import pytest
from job_swarm import FedSwarm
from objective_jobs import Owner, write_model
from record_samples import written

from p2pnet.errors import UsageError
from p2pnet.training.fine_tuning import BaseModel

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

JOB = {"epochs": 1, "rehearsal": 0, "detach": True}


@asynccontextmanager
async def long_model(path):
    config = write_model(path / "model") / "config.json"
    config.write_text(
        json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 4096})
    )
    async with FedSwarm(path / "swarm", "a") as swarm:
        yield await Owner(swarm).import_model(config.parent, name="tiny")


def rows(path, letters):
    short, text = {"question": "When?", "answer": "Now."}, {"text": "x" * 9000}
    return str(written(path / f"{letters}.jsonl", short, short | {"answer": "x" * letters}, text))


async def test_it_grows_for_conversations_but_not_for_texts(tmp_path):
    async with long_model(tmp_path) as model:
        for letters, length in ((5, 2048), (2500, 3072)):
            data = rows(tmp_path, letters)
            previewed = await model._client.preview_data("tiny", data)
            tuned = await model.fine_tune(data, name=f"fit{letters}", **JOB)
            await tuned.stop_job()
            assert (await tuned.graph()).max_length == previewed["max_length"] == length
            assert previewed["skipped"] == 0


async def test_a_row_that_cannot_fit_stops_the_job(tmp_path, monkeypatch):
    async def plan(self, session, adaptation, batch_size):
        return {"error": "too large"} if adaptation.max_length > 2048 else {}

    async with long_model(tmp_path) as model:
        with pytest.raises(UsageError, match=r"\(line 2\).*4,096 tokens.*--max-length 2048"):
            await model.fine_tune(rows(tmp_path, 5000), **JOB)
        with monkeypatch.context() as patch, pytest.raises(UsageError, match=r"memory.*line 2"):  # noqa: PT012
            patch.setattr(BaseModel, "plan", plan)
            await model.fine_tune(rows(tmp_path, 2500), **JOB)

        tuned = await model.fine_tune(rows(tmp_path, 5000), max_length=2048, **JOB)
        await tuned.stop_job()
        with pytest.raises(UsageError, match=r"\(line 2\).*2,048 tokens.*new adapter"):
            await tuned.fine_tune(rows(tmp_path, 2500), **JOB)
