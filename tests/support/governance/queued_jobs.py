"""Holds a job back, so that another is queued behind it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from p2pnet import AsyncNetwork
from p2pnet.cli.jobs import _jobs_text
from p2pnet.errors import BatchError
from p2pnet.training.job_feeder import _JobFeeder


@pytest.fixture
def outcome(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Holds the job of `small` back until the test appends how it ends."""
    decided: list[str] = []
    feed = _JobFeeder.feed

    async def held_back(feeder: _JobFeeder) -> Any:
        while feeder._network.name == "small" and decided != ["done"]:
            if decided == ["failed"]:
                raise BatchError("bad data")
            await asyncio.sleep(1)
        return await feed(feeder)

    monkeypatch.setattr(_JobFeeder, "feed", held_back)
    return decided


async def check_queued(network: AsyncNetwork) -> None:
    await asyncio.sleep(60)
    lines = list(_jobs_text([await network.job()]))
    assert lines == ["second  waiting  0/5: queued after the job of small"]
