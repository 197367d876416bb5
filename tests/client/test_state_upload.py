"""Initial states are uploaded to members that have room, and never twice."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.base.keys import MANIFEST, KeyPair, sha256
from p2pnet.client import submission
from p2pnet.client.session import Session
from p2pnet.client.submission import INITIAL_COPIES
from p2pnet.compute.state import encode_state
from p2pnet.errors import RefusedError, UnreachableError
from p2pnet.graph.spec import load_spec
from p2pnet.v1 import common_pb2, gossip_pb2

pytestmark = pytest.mark.runs_on("asyncio")

SIGNED = KeyPair.from_seed(b"o" * 32).sign(MANIFEST, b"network")
FULL = "no space for a state of 4 B: 1.0 GiB of 1.0 GiB are used"


SPEC = {
    "name": "wide",
    "inputs": {"x": {"shape": [400]}},
    "nodes": [
        {"id": id, "type": "Linear", "config": {"in_features": 400, "out_features": 400}}
        for id in "abc"
    ],
    "loss": {"id": "loss", "type": "MSELoss"},
    "optimizer": {"type": "SGD"},
}


class InterruptedSession(MemorySession):
    """A client that is interrupted after uploading `after` states."""

    def __init__(self, swarm: MemorySwarm, after: int) -> None:
        super().__init__(swarm)
        self.after, self.sent = after, 0

    async def put_blob(self, peer_id: str, data: bytes, **options: Any) -> None:
        if self.sent == self.after:
            raise KeyboardInterrupt
        self.sent += 1
        await super().put_blob(peer_id, data, **options)


@pytest.mark.runs_on("virtual asyncio")
async def test_states_that_peers_hold_are_not_uploaded_again(tmp_path: Path) -> None:
    graph, owner = load_spec(SPEC), keypair_of("owner")
    random, stored = np.random.default_rng(0), []
    states = {
        vnode: encode_state(
            {
                "param.weight": random.standard_normal((400, 400), np.float32),
                "param.bias": np.zeros(400, np.float32),
            },
            0,
        )
        for vnode in "abc"
    }
    async with MemorySwarm(tmp_path, "abc") as swarm:
        with pytest.raises(KeyboardInterrupt):
            await submission.submit(InterruptedSession(swarm, 2), graph, owner, states)
        session = InterruptedSession(swarm, 100)
        network = await submission.submit(session, graph, owner, states, stored=stored.append)
        assert session.sent == 1, "the client uploads each state once"
        assert stored == ["a", "b", "c"]
        committed = await session.snapshot(network)
        assert all(committed[vnode].digest == sha256(data) for vnode, data in states.items())


class Members(Session):
    """A session to members, some of which have full disks."""

    def __init__(self, full: int, others: int) -> None:
        self.full = [f"full{number}" for number in range(full)]
        self.names = [*self.full, *(f"free{number}" for number in range(others))]
        self.asked: list[str] = []

    async def put_blob(self, peer_id: str, data: bytes, **options: Any) -> None:
        self.asked.append(peer_id)
        if peer_id in self.full:
            raise RefusedError(FULL, code=common_pb2.REFUSAL_CODE_NO_MEMORY)

    async def upload(self, *vnodes: str) -> list[list[str]]:
        hosting = [gossip_pb2.MemberRecord(peer_id=name) for name in self.names]
        states = dict.fromkeys(vnodes, b"data")
        refs = await submission._store_states(self, SIGNED, states, hosting, "", guarded=False)
        return [list(refs[vnode].holders) for vnode in vnodes]


async def test_members_with_room_replace_full_ones() -> None:
    members = Members(full=INITIAL_COPIES, others=INITIAL_COPIES)
    free = [name for name in members.names if name not in members.full]
    assert await members.upload("a", "b") == [free, free]
    assert members.asked.count("full0") == 1, "a full member is skipped afterwards"


async def test_upload_fails_with_advice_if_all_disks_are_full() -> None:
    with pytest.raises(UnreachableError, match=r"weights of a: .*no space.*--disk"):
        await Members(full=2, others=0).upload("a")
