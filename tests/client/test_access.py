"""The owner decides who may train and run a network; hosts and orchestrators enforce it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from restricted_requests import requests
from small_network import SNAPSHOT_EVERY, batch, plain, plain_output, small_graph, submit, train

from p2pnet.base.clock import wall_ms
from p2pnet.client import ownership
from p2pnet.client.inference import batched
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.errors import RefusedError, UsageError
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.entries import parse_entry
from p2pnet.log.tickets import new_ticket

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 4
FRIEND = keypair_of("friend").peer_id
ACCESS = {"train": "owner", "infer": [FRIEND]}


async def output(session: Any, network: Any) -> Any:
    x, _ = batch(1)
    router = InferenceRouter(session, network, small_graph(access=ACCESS))
    return (await batched.infer_all(router, {"x": x})).output


async def test_owner_trains_and_listed_peers_infer(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend, stranger = (MemorySession(swarm, n) for n in ("owner", "friend", "client"))
        network = await submit(owner, swarm["a"].peer_id, access=ACCESS)
        for other in (friend, stranger):
            with pytest.raises(RefusedError, match="only the owner of small may train it"):
                await train(other, network, STEPS)
        done = await train(owner, network, STEPS)
        assert done.digest == plain(STEPS)[0]
        x, _ = batch(1)
        for allowed in (owner, friend):
            np.testing.assert_allclose(
                await output(allowed, network), plain_output(STEPS, x), atol=1e-6
            )
        with pytest.raises(RefusedError, match="only the owner of small, and peers that"):
            await output(stranger, network)


async def test_changed_access_survives_a_leader_takeover(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, access=ACCESS)
        with pytest.raises(UsageError, match="only its owner can change who may use it"):
            await ownership.change_access(
                friend, network, keypair_of("friend"), {"train": "anyone"}
            )
        # It applies at once, even during a run. Uses that are not named stay unchanged.
        changed = await ownership.change_access(
            owner, network, keypair_of("owner"), {"train": [FRIEND]}
        )
        assert changed.shown() == {"train": [FRIEND], "infer": [FRIEND], "export": "anyone"}
        await train(friend, network, STEPS)
        swarm.kill(network.orchestrator)
        done = await train(friend, network, 2 * STEPS, first=STEPS + 1)
        assert done.digest == plain(2 * STEPS)[0]
        assert await ownership.change_access(friend, network, keypair_of("friend"), {}) == changed
        with pytest.raises(RefusedError, match="may train it"):
            await train(MemorySession(swarm), network, STEPS)


async def test_host_refuses_every_request_from_unauthorized_callers(tmp_path: Path) -> None:
    """Other hosts may send only what they compute. The orchestrator may feed jobs."""
    async with MemorySwarm(tmp_path, "ab") as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, access=ACCESS)
        host = next(row.peer_id for row in await owner.where_is(network, ["fc1"]))
        wrong = {"train": ("friend", "client", "b"), "infer": ("client", "b")}
        for use, kinds in requests(network.network_id, "fc1").items():
            for request in kinds:
                for name in wrong[use]:
                    caller = MemorySession(swarm, name)
                    reply, _ = await caller.hop(host, request, None, timeout_s=5.0)
                    assert reply.refusal.code == NO_ACCESS, (type(request).__name__, name, reply)


async def test_log_names_a_trainer_by_its_authorized_key(tmp_path: Path) -> None:
    """A client has a temporary key, and also proves its user's."""
    async with MemorySwarm(tmp_path) as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, access={"train": [FRIEND]})
        program, guest = keypair_of("program").peer_id, keypair_of("guest").peer_id
        swarm.also[program] = (FRIEND,)
        await train(MemorySession(swarm, "program"), network, SNAPSHOT_EVERY)
        swarm.also[program] = (guest,)
        ticket = new_ticket(keypair_of("owner"), network.network_id, guest, ["train"], 10**14)
        swarm.tickets[program] = (ticket.SerializeToString(),)
        session = MemorySession(swarm, "program")
        await train(session, network, 2 * SNAPSHOT_EVERY, first=SNAPSHOT_EVERY + 1)
        entries = [
            parse_entry(signed) for signed in (await swarm.log_of(network.network_id)).entries
        ]
        fed = [entry.commit.feeder for entry in entries if entry.HasField("commit")]
        assert list(dict.fromkeys(fed)) == [FRIEND, guest]


async def test_owner_revokes_tickets(tmp_path: Path) -> None:
    """This works during a run too. A ticket that is issued later is valid."""

    def show(issued_at_ms: int) -> None:
        uses, until_ms = ["train", "infer"], 10**14
        given = keypair_of("owner"), network.network_id, FRIEND, uses, until_ms, issued_at_ms
        swarm.tickets[FRIEND] = (new_ticket(*given).SerializeToString(),)

    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, access={"train": "owner"})
        show(wall_ms())
        await train(friend, network, SNAPSHOT_EVERY)
        await ownership.change_access(owner, network, keypair_of("owner"), {}, revoked=FRIEND)
        await ownership.change_access(
            owner, network, keypair_of("owner"), {"infer": "owner"}
        )  # the revocation persists
        with pytest.raises(RefusedError, match="only the owner of small may train it"):
            await train(friend, network, 2 * SNAPSHOT_EVERY, first=SNAPSHOT_EVERY + 1)
        host = next(row.peer_id for row in await owner.where_is(network, ["fc1"]))
        for request in requests(network.network_id, "fc1")["infer"]:
            reply, _ = await friend.hop(host, request, None, timeout_s=5.0)
            assert reply.refusal.code == NO_ACCESS, reply
        show(wall_ms() + 1)
        await train(friend, network, 2 * SNAPSHOT_EVERY, first=SNAPSHOT_EVERY + 1)


@pytest.mark.medium
async def test_owner_reverts_the_last_commit(tmp_path: Path) -> None:
    """Since training is restricted, the log records each commit's feeder."""
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, access={"train": [FRIEND]})
        await train(owner, network, 2 * SNAPSHOT_EVERY)
        await train(friend, network, 3 * SNAPSHOT_EVERY, first=2 * SNAPSHOT_EVERY + 1, samples=3)
        key, back = keypair_of("owner"), 2 * SNAPSHOT_EVERY
        with pytest.raises(UsageError, match="only its owner can do that"):
            await ownership.change_access(friend, network, keypair_of("friend"), {}, revert_to=back)
        with pytest.raises(RefusedError, match="no earlier commit of that step is retained"):
            await ownership.change_access(owner, network, key, {}, revert_to=SNAPSHOT_EVERY)
        await ownership.change_access(owner, network, key, {}, revert_to=back)
        done = await train(owner, network, 3 * SNAPSHOT_EVERY, first=back + 1)
        assert done.digest == plain(3 * SNAPSHOT_EVERY)[0]
        entries = [
            parse_entry(signed) for signed in (await swarm.log_of(network.network_id)).entries
        ]
        fed = [entry.commit.feeder for entry in entries if entry.HasField("commit")]
        assert list(dict.fromkeys(fed)) == [keypair_of("owner").peer_id, FRIEND]
