"""A fault-free training run in one process: the reference for runs on real processes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from digits import one_thread
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from virtual_time import run_in_virtual_time

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.compute.state import model_digest
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.log.entries import parse_entry
from p2pnet.training.feeder.feeder_shell import TrainingRun

_LIMIT_S = 36_000.0  # of virtual time


@dataclass(frozen=True)
class ReferenceRun:
    """Its result. `states` has the digests by snapshot step and VNode."""

    digest: str
    losses: Mapping[int, float]
    states: Mapping[int, Mapping[str, bytes]]


def train_reference(
    directory: Path,
    graph: CompiledGraph,
    batches: Iterable[tuple[Array, Array]],
    states: Mapping[str, bytes] | None = None,
) -> ReferenceRun:
    """Trains a single-input network in memory, starting from `states`."""

    async def live() -> ReferenceRun:
        async with MemorySwarm(directory) as swarm:
            session = MemorySession(swarm)
            owner, orchestrator = keypair_of("owner"), swarm["a"].peer_id
            network = await submission.submit(session, graph, owner, states or {}, orchestrator)
            (name,) = graph.inputs
            run = TrainingRun(session, network)
            losses = [(await run.step({name: x}, y)).loss for x, y in batches]
            done = await run.finish()
            await run.close()
            log = await swarm.log_of(network.network_id)
            commits = [parse_entry(signed).commit for signed in log.entries]
            return ReferenceRun(
                digest=model_digest(await fetch_weights(session, network, done.states)),
                losses=dict(enumerate(losses, start=1)),
                states={
                    commit.step: {vnode: ref.digest for vnode, ref in commit.states.items()}
                    for commit in commits
                    if commit.step
                },
            )

    with one_thread():
        return run_in_virtual_time(live(), limit_s=_LIMIT_S)
