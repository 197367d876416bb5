"""A community in memory whose governor releases and vouches for hosts, for tests of inference."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from communities import amended
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import sha256
from p2pnet.client import submission
from p2pnet.client.inference import batched
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.networks import NetworkInfo
from p2pnet.compute.state import PARAM, encode_state, model_digest
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.log.frozen import states_digest
from p2pnet.records import credentials
from p2pnet.records.charter import content_of
from p2pnet.records.manifest import Terms, open_manifest
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.records.proposals import open_list_or_proposal, ranks_by_key
from p2pnet.records.record import SERVICE, OwnRecords
from p2pnet.records.service import REVOKED, make_payload, sign
from p2pnet.v1.records_pb2 import Pin, Release, SignedService

OWNER = keypair_of("owner")
X = np.ones((1, 2), np.float32)
LAYERS = ("one", "two")


def graph_of(name: str) -> CompiledGraph:
    linear = {"type": "Linear", "config": {"in_features": 2, "out_features": 2, "bias": False}}
    nodes = [{"id": layer, **linear} for layer in LAYERS]
    spec = {"name": name, "inputs": {"x": {"shape": [2]}}, "nodes": nodes, "trainable": False}
    return load_spec(
        spec | {"loss": {"id": "loss", "type": "MSELoss"}, "optimizer": {"type": "SGD"}}
    )


class Outsider(MemorySession):
    """A client that has not joined the community."""

    def joined(self) -> Policy:
        return SWARM_POLICY


@dataclass
class Club:
    swarm: MemorySwarm
    governor: MemorySession

    async def submit(self, name: str, factor: int, digest: str = "", hosts: int = 0) -> NetworkInfo:
        """Submits a network that multiplies its input; with `digest`, a pinned one."""
        weights = dict(zip(LAYERS, (factor, 1), strict=True))
        states = {
            layer: encode_state({PARAM + "weight": weight * np.eye(2, dtype=np.float32)}, 0)
            for layer, weight in weights.items()
        }
        pinned = states_digest({layer: sha256(state) for layer, state in states.items()})
        terms = Terms(
            hosts_min=hosts, pin=Pin(states_digest=pinned, model_digest=digest) if digest else None
        )
        return await submission.submit(self.governor, graph_of(name), OWNER, states, terms=terms)

    async def release(self, step: int, digest: str = "") -> NetworkInfo:
        """Releases a network that multiplies its input by `step`."""
        eye = np.eye(2, dtype=np.float32)
        digest = digest or model_digest({"one.weight": step * eye, "two.weight": eye})
        network = await self.submit(f"model-{step}", step, digest)
        release = Release(
            name=network.name, network_id=network.network_id, of=network.network_id, step=step,
            model_digest=digest, content=content_of(open_manifest(network.manifest)),
        )  # fmt: skip
        await self.decide(release=release)
        return network

    async def decide(self, **changes) -> None:
        self.swarm.adopt(amended(self.swarm.community, OWNER, **changes))
        await self.publish(self.swarm.community.charter.signed)

    async def publish(self, signed: SignedService) -> None:
        author = keypair_of(f"publisher of {sha256(signed.payload).hex()}")
        for key, rank in ranks_by_key(open_list_or_proposal(signed)).items():
            body = signed.SerializeToString(deterministic=True)
            record = OwnRecords(author).sign(
                key, SERVICE, term=rank, ttl_s=3600, now_ms=wall_ms(), body=body
            )
            await self.swarm.keep(author.peer_id, key, record)

    def start(self, names: str) -> None:
        """Starts these nodes' background work, which simulated nodes otherwise leave out."""
        for name in names:
            self.swarm[name].loop.enter(self.swarm[name].host.start)

    def vouch_for(self, name: str, by: str = "owner", valid_s: int = 3600) -> None:
        node = self.swarm[name]
        issued = credentials.issue(keypair_of(by), node.peer_id, wall_ms(), valid_s * 1000)
        node.credentials = (issued.SerializeToString(),)

    async def revoke(self, name: str) -> None:
        """Publishes a revocation, which no node has read yet."""
        owners = [keypair_of(name).public_key]
        payload = make_payload(
            REVOKED, 1, [OWNER.public_key], version=1, owners=owners, issued_at_ms=wall_ms()
        )
        await self.publish(SignedService(payload=payload, signatures=[sign(payload, OWNER)]))

    def tell_revoked(self, name: str, to: str) -> None:
        node = self.swarm[to]
        node.joined = replace(node.joined, revoked={self.swarm[name].peer_id})

    def saw_inputs(self) -> set[str]:
        """The nodes that were sent inputs or activations since the last call."""
        calls = self.swarm.sent_calls
        peers = [call.to for call in calls if call.method in ("VNode/Forward", "VNode/Subgraph")]
        del calls[:]
        return set(self.swarm.names(peers))


@asynccontextmanager
async def a_club(path: Path, trusted: str = "a", others: str = "xyz") -> AsyncIterator[Club]:
    async with MemorySwarm(path, trusted + others) as swarm:
        community = swarm.found(trusted)
        swarm.also[keypair_of("client").peer_id] = (OWNER.peer_id,)
        club = Club(swarm, MemorySession(swarm))
        await club.publish(community.charter.signed)
        yield club


def router_of(session: MemorySession, network: NetworkInfo) -> InferenceRouter:
    return InferenceRouter(session, network, graph_of(network.name)).for_prompts()


async def factor(router: InferenceRouter) -> float:
    """What the network multiplies its input by; NaN if it does not answer."""
    return float((await batched.infer_all(router, {"x": X})).output[0, 0])
