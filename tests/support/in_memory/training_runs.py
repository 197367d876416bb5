"""Feeds steps to a `TrainingRun`."""

from __future__ import annotations

from typing import Any

from memory_client import MemorySession
from small_network import batch

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client.session import NetworkInfo
from p2pnet.compute.state import model_digest
from p2pnet.training.feeder.feeder_shell import TrainingRun


def fed(step: int) -> tuple[dict[str, Any], Any]:
    x, y = batch(step)
    return {"x": x}, y


async def ahead(run: TrainingRun, steps: int) -> list[Any]:
    """Queues steps as fast as the run accepts them, and returns their results."""
    given = []
    for step in range(1, steps + 1):
        x, y = fed(step)
        given.append(await run.enqueue_batch(x, y))
    return [await result for result in given]


async def digest_of_run(session: MemorySession, network: NetworkInfo, run: TrainingRun) -> str:
    done = await run.finish()
    return model_digest(await fetch_weights(session, network, done.states))
