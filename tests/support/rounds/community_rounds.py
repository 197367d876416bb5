"""Jobs in an in-memory community, members that cheat, and whose updates have counted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from job_swarm import FedSwarm, ended, submitted
from memory_swarm import Node
from round_jobs import BATCH, EPOCHS, ROUND, ROUNDS, data

from p2pnet import AsyncNetwork
from p2pnet.base import keys
from p2pnet.demo.faults import Faults
from p2pnet.inspection.network_json import status_json
from p2pnet.log.jobs import DONE
from p2pnet.rounds.worker import DilocoWorker
from p2pnet.v1 import pnode_pb2

Request, Reply = pnode_pb2.RoundRequest, pnode_pb2.RoundReply


@asynccontextmanager
async def community(
    path: Path, trusted: str = "a", volunteers: str = "xyz", **terms: Any
) -> AsyncIterator[FedSwarm]:
    async with FedSwarm(path, trusted + volunteers) as swarm:
        swarm.found(trusted, **terms)
        yield swarm


def cheat(node: Node, when: str = "always") -> None:
    node.host.faults.pseudo_gradient = Faults(node.emit, when).pseudo_gradient  # type: ignore[method-assign]


def tamper(
    monkeypatch: pytest.MonkeyPatch, node: Node, change: Callable[[Request, Reply], object]
) -> None:
    """Lets `change` see every request to a node, and edit its reply."""
    answer = DilocoWorker.round

    async def changed(self: DilocoWorker, request: Request, caller: str) -> Reply:
        reply = await answer(self, request, caller)
        if self._swarm.keypair.peer_id == node.peer_id:
            change(request, reply)
        return reply

    monkeypatch.setattr(DilocoWorker, "round", changed)


def resign(node: Node, signed: Any, edit: Callable[[pnode_pb2.UpdateReport], object]) -> None:
    if signed.payload:
        report = pnode_pb2.UpdateReport.FromString(signed.payload)
        edit(report)
        signed.CopyFrom(node.keypair.sign(keys.ROUND_UPDATE, report.SerializeToString()))


def once(work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
    """Does the work at every call, until it has once been finished."""
    done: list[None] = []

    async def run() -> None:
        if not done:
            done.append(await work())

    return run


def counted(swarm: FedSwarm) -> list[str]:
    """For each round, the names of the peers whose updates have counted."""
    return ["".join(sorted(swarm.names(e["counted"]))) for e in swarm.emitted("round_over")]


def trainers(swarm: FedSwarm, since: int = 0) -> str:
    """The names of all who have `counted` from some round on. They take turns with verifying."""
    return "".join(sorted(set("".join(counted(swarm)[since:]))))


def quarantined(swarm: FedSwarm) -> list[str]:
    return swarm.names([event["peer"] for event in swarm.emitted("condemned")])


async def rows(swarm: FedSwarm, network: AsyncNetwork) -> dict[str, dict[str, Any]]:
    peers = status_json(await network.status())["volunteers"]["peers"]
    return {swarm.names([row["peer_id"]])[0]: row for row in peers}


async def standings(swarm: FedSwarm, network: AsyncNetwork) -> dict[str, str]:
    return {name: row["standing"] for name, row in (await rows(swarm, network)).items()}


async def start_job(swarm: FedSwarm, **options: Any) -> AsyncNetwork:
    """Starts a job of five rounds."""
    network = await submitted(swarm, **ROUNDS, hosts_min=1)
    await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH, **options)
    return network


async def train(network: AsyncNetwork, rounds: int = 5) -> None:
    await network.begin_job(data(), epochs=rounds * ROUND * BATCH // 96 + 1, batch_size=BATCH)
    assert (await ended(network))["state"] == DONE
