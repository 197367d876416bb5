"""Small jobs whose validation losses and failures a test chooses."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from job_swarm import data

from p2pnet import AsyncNetwork
from p2pnet.training import job_feeder, runs
from p2pnet.v1 import log_pb2

ROUNDS: dict[str, Any] = {"rounds": {"steps": 5}, "cut_every": 5}
VALIDATED: dict[str, Any] = {"batch_size": 10, "validation": data(), "keep": "best"}  # 5 steps


def script_validation(
    monkeypatch: pytest.MonkeyPatch, errors: dict[int, list[BaseException]]
) -> None:
    """Makes the loss grow with the step, after that step's errors have been raised."""

    async def evaluate(
        router: object, x: object, y: object, step: int, **_: Any
    ) -> log_pb2.JobScore:
        await asyncio.sleep(3)
        if errors.get(step):
            raise errors[step].pop()
        return log_pb2.JobScore(step=step, loss=step, answers=1)

    for module in (job_feeder, runs):
        monkeypatch.setattr(module, "evaluate", evaluate)


def scored(job: dict[str, Any]) -> list[int]:
    return [score["step"] for score in job["scores"]]


async def committed(network: AsyncNetwork, step: int) -> None:
    while (await network.status()).committed_step < step:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
