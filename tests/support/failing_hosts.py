"""Hosts on which every step fails, and training runs of each kind to try on them."""

from __future__ import annotations

from typing import Any

from job_swarm import FedSwarm, ended, submitted
from round_jobs import BATCH, ROUNDS, data

from p2pnet import AsyncNetwork
from p2pnet.errors import P2PNetError
from p2pnet.log.jobs import DONE
from p2pnet.vnode.training.stage_runner import StageRunner


class Broken(StageRunner):
    """A host on which torch cannot compute the network."""

    def do_forward(self, *given: Any) -> Any:
        raise RuntimeError("no kernel for this")


def break_hosts(swarm: FedSwarm, names: str) -> None:
    for name in names:
        swarm[name].host.faults.make_runner = Broken


async def network_for(swarm: FedSwarm, mode: str, **changes: Any) -> AsyncNetwork:
    return await submitted(swarm, **(ROUNDS if mode == "rounds" else {}), **changes)


async def outcome(network: AsyncNetwork, mode: str, **options: Any) -> str:
    """DONE, or the error that ended the training."""
    if mode == "detached":
        await network.begin_job(data(), batch_size=BATCH, **options)
        job = await ended(network)
        return str(job["detail"] or job["state"])
    try:
        await network.train(data(), batch_size=BATCH, on_notice=lambda text: None, **options)
    except P2PNetError as error:
        return str(error)
    return DONE
