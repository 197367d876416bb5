"""A packed network that trains in rounds, its data, and the rounds that it commits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
from job_swarm import FedSwarm, submitted
from memory_swarm import Node
from tiny_language import CONTEXT, SPEC
from virtual_time import InlineCompute

from p2pnet import AsyncNetwork
from p2pnet.base.keys import peer_id_of
from p2pnet.data.token_samples import write_samples
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.rounds.algorithm.assignments import assignment_of, first, samples_of
from p2pnet.rounds.planning import round_sizes
from p2pnet.training.audit import audit
from p2pnet.v1 import common_pb2, pnode_pb2

ROUND, BATCH, SAMPLES = 4, 2, 48
NODES = [SPEC["nodes"][0], {**SPEC["nodes"][-1], "inputs": ["embed"]}]
Rounds = list[dict[str, pnode_pb2.UpdateReport]]


def data(samples: int = SAMPLES) -> tuple[Any, Any]:
    """Samples that count upwards, of 9 to 16 tokens: no two share a pack."""
    tokens = (np.arange(at % 7, at % 7 + 10 + at % 8) for at in range(samples))
    found = write_samples(((each, None) for each in tokens), 256)
    return found.x, found.y


async def packed(swarm: FedSwarm, **changes: Any) -> AsyncNetwork:
    settings = {"max_length": CONTEXT, "rounds": {"steps": ROUND}, "cut_every": ROUND}
    return await submitted(swarm, **{**SPEC, "nodes": NODES, **settings, **changes}, hosts_min=1)


def slow_down(node: Node, seconds: float) -> None:
    """Makes each of a node's micro-batches take this long, in virtual time."""
    run = node.host.compute.run

    async def slowly(function: Callable[..., Any], *args: Any) -> Any:
        if function is next:
            await asyncio.sleep(seconds)
        return await run(function, *args)

    node.host.compute.run = slowly  # type: ignore[method-assign]


@pytest.fixture
def committed(monkeypatch: pytest.MonkeyPatch) -> Rounds:
    """The units of each round, by peer. Every job counts as long."""
    found: Rounds = []
    finished = Journal.round_finished

    def noted(self: Journal, step: int, reports: Sequence[common_pb2.Signed]) -> None:
        found.append(
            {
                peer_id_of(u.public_key): pnode_pb2.UpdateReport.FromString(u.payload)
                for u in reports
            }
        )
        finished(self, step, reports)

    monkeypatch.setattr(Journal, "round_finished", noted)
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(round_sizes, "SEQUENTIAL_STEPS_MIN", 1)
    return found


def positions_in(committed: Rounds) -> list[int]:
    reports = [report for each in committed for report in each.values()]
    trained = (first(assignment_of(report).positions, samples_of(report)) for report in reports)
    return sorted(at for positions in trained for each in positions for at in each)


def texts(count: int) -> list[dict[str, str]]:
    return [{"text": f"{number} " + "ab" * (2 + number % 7 * 3)} for number in range(count)]
