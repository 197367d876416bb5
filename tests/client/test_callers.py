"""Every RPC method refuses the callers that `docs/swarm/permissions.md` does not list for it."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from google.protobuf.message import Message
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import contact_of, keypair_of
from small_network import small_graph, train

from p2pnet.base.clock import wall_ms
from p2pnet.client import datasets, submission
from p2pnet.errors import RemoteError
from p2pnet.log.history import History
from p2pnet.log.jobs import sign_job
from p2pnet.log.new_entries import new_access, new_cancellation, new_claim, new_commit
from p2pnet.log.tickets import new_ticket
from p2pnet.records.access import USES, Access
from p2pnet.records.datasets import sign_drop
from p2pnet.records.manifest import Terms
from p2pnet.v1 import common_pb2, data_pb2, log_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2
from p2pnet.v1.invitations_pb2 import (
    ClaimSeatReply,
    ClaimSeatRequest,
    InvitationsReply,
    InvitationsRequest,
    ListBansReply,
    ListBansRequest,
    TellBanReply,
    TellBanRequest,
)

pytestmark = pytest.mark.runs_on("virtual asyncio")

ROOT = Path(__file__).parents[2]
STEPS = 3
NOT_YET_MS = 10**14

# "a" orchestrates and "host" has all VNodes. Three callers each have a ticket for one use, and the
# tickets of "late" are no longer valid.
TICKETS = {"trainer": ("train",), "asker": ("infer",), "reader": ("export",)}
CALLERS = ("owner", "a", "host", "other", *TICKETS, "late", "stranger")


def services() -> list[str]:
    """All methods in the protocol that peers can call."""
    found = []
    for file in sorted((ROOT / "proto/p2pnet/v1").glob("*.proto")):
        for service, body in re.findall(
            r"^service (\w+) \{(.*?)^\}", file.read_text(), re.M | re.S
        ):
            if service != "Control":  # a socket that only the node's user can open
                found += [f"{service}/{name}" for name in re.findall(r"rpc (\w+)", body)]
    return found


def table() -> dict[str, list[str]]:
    """Parses the manual's table: methods by permitted caller."""
    text = (
        (ROOT / "docs/swarm/permissions.md")
        .read_text()
        .split("## Who may call what")[1]
        .split("\n## ")[0]
    )
    rows = re.findall(r"^\| (.+?) \| (.+) \|$", text, re.M)[1:]
    return {who: re.findall(r"`(\w+/\w+)`", methods) for who, methods in rows}


def test_the_manual_lists_every_method_once() -> None:
    assert sorted(method for methods in table().values() for method in methods) == sorted(
        services()
    )


@dataclass
class World:
    """A trained network that only its owner may use, and the values that requests refer to."""

    network_id: str
    history: History
    digest: bytes  # of a state
    dataset: str


Make = Callable[[World, str], Message]  # builds the request that a caller would send


def about(world: World, **more: Any) -> dict[str, Any]:
    return {"network_id": world.network_id, "term": 1, **more}


def claimed(world: World, by: str) -> common_pb2.Signed:
    """The next claim, as another peer would sign it."""
    history = world.history
    assert history.manifest is not None
    me = keypair_of(by)
    placement = dict.fromkeys(history.placement, me.peer_id)
    return new_claim(history, me, history.manifest, placement=placement)


def allocate(world: World, by: str) -> Message:
    history = world.history
    assert history.genesis is not None
    return pnode_pb2.AllocateRequest(
        network_id=world.network_id, term=2, vnodes=["fc1"], claim=claimed(world, by), lease_s=9,
        manifest=history.manifest, graph=history.genesis.graph,
    )  # fmt: skip


def propose(world: World, by: str) -> Message:
    commit = world.history.commit
    assert commit is not None
    return log_pb2.AcceptRequest(
        network_id=world.network_id,
        slot=world.history.next_slot,
        ballot=log_pb2.Ballot(round=9, proposer=keypair_of(by).peer_id),
        entry=new_commit(world.history, keypair_of(by), commit.step + 1, commit.states),
    )


def job(world: World, by: str) -> Message:
    begin = log_pb2.JobBegin(
        dataset=world.dataset, epochs=1, batch_size=4, after_step=STEPS, steps=1
    )
    return orchestrator_pb2.JobRequest(
        terms=sign_job(keypair_of(by), world.network_id, 1, begin=begin)
    )


def terms(world: World, by: str) -> Message:
    signed = new_access(keypair_of(by), world.network_id, Access(), NOT_YET_MS)
    return orchestrator_pb2.AccessRequest(terms=signed)


def cancel(world: World, by: str) -> Message:
    signed = new_cancellation(keypair_of(by), world.network_id, "", 1)
    return orchestrator_pb2.CancelRequest(cancellation=signed)


def report(world: World, by: str) -> Message:
    return orchestrator_pb2.ReportRequest(
        id=vnode_pb2.StepId(**about(world, step=STEPS + 1)),
        vnode="fc1",
        held=orchestrator_pb2.GradientsHeld(loss=1.0, samples=1),
    )


def begin(world: World, by: str) -> Message:
    return orchestrator_pb2.TrainCommand(
        begin=orchestrator_pb2.TrainBegin(network_id=world.network_id)
    )


# For each restricted method: the other permitted callers, the request, and the reply's type.
# Permitted callers are tried only if the call does not change the network.
MAKES: dict[str, tuple[tuple[str, ...], Make, type[Message]]] = {
    "VNode/Hops": (  # `test_access` covers each kind of hop
        ("owner", "trainer", "a"),
        lambda w, by: vnode_pb2.DecidedRequest(**about(w, step=STEPS)),
        vnode_pb2.HopReply,
    ),
    "Orchestrator/Report": (("host",), report, orchestrator_pb2.ReportReply),
    "Orchestrator/Leaving": (
        ("a", "host"), lambda w, by: orchestrator_pb2.LeavingRequest(),
        orchestrator_pb2.LeavingReply,
    ),
    "PNode/Allocate": (("a",), allocate, pnode_pb2.AllocateReply),
    "LogReplica/Prepare": (
        ("a",),
        lambda w, by: log_pb2.PrepareRequest(
            network_id=w.network_id, slot=w.history.next_slot, ballot=log_pb2.Ballot(round=9)
        ),
        log_pb2.PrepareReply,
    ),
    "LogReplica/Accept": (("a",), propose, log_pb2.AcceptReply),
    "PNode/Heartbeat": (
        ("a",), lambda w, by: pnode_pb2.HeartbeatRequest(**about(w), lease_s=1),
        pnode_pb2.HeartbeatReply,
    ),
    "PNode/Drop": (
        ("a",), lambda w, by: pnode_pb2.DropRequest(**about(w)), pnode_pb2.DropReply
    ),
    "PNode/Round": (
        ("a",),
        lambda w, by: pnode_pb2.RoundRequest(
            manifest=w.history.manifest, log_replicas=w.history.log_replicas, after_step=STEPS,
            steps=1, samples=1,
        ),
        pnode_pb2.RoundReply,
    ),
    "VNode/Save": (
        ("a",), lambda w, by: vnode_pb2.SaveRequest(**about(w), vnodes=["fc1"]),
        vnode_pb2.SaveReply,
    ),
    "VNode/Load": (("a",), lambda w, by: vnode_pb2.LoadRequest(**about(w)), vnode_pb2.LoadReply),
    "VNode/Compare": (
        ("a",), lambda w, by: vnode_pb2.CompareRequest(**about(w, step=STEPS)),
        vnode_pb2.CompareReply,
    ),
    "Blob/Retain": (
        ("a",),
        lambda w, by: vnode_pb2.RetainRequest(network_id=w.network_id, claim=claimed(w, by)),
        vnode_pb2.RetainReply,
    ),
    "Orchestrator/Train": (("owner", "trainer"), begin, orchestrator_pb2.TrainEvent),
    "Orchestrator/Job": (("owner", "trainer"), job, orchestrator_pb2.JobReply),
    "Orchestrator/Commit": (
        ("owner", "reader"),
        lambda w, by: orchestrator_pb2.CommitRequest(network_id=w.network_id),
        orchestrator_pb2.CommitReply,
    ),
    "Blob/Get": (
        ("owner", "reader", "a", "host"), lambda w, by: vnode_pb2.BlobGetRequest(digest=w.digest),
        vnode_pb2.BlobChunk,
    ),
    "Blob/Chunks": (
        ("owner", "reader", "a", "host"), lambda w, by: vnode_pb2.ChunksRequest(digest=w.digest),
        vnode_pb2.BlobChunk,
    ),
    "Blob/Room": ((), lambda w, by: vnode_pb2.RoomRequest(), vnode_pb2.RoomReply),
    "Blob/Track": ((), lambda w, by: vnode_pb2.TrackRequest(digest=w.digest), vnode_pb2.TrackReply),
    "Orchestrator/Cancel": (("owner",), cancel, orchestrator_pb2.CancelReply),
    "Orchestrator/Access": (("owner",), terms, orchestrator_pb2.AccessReply),
    "Data/Drop": (
        ("owner",),
        lambda w, by: data_pb2.DropDatasetRequest(drop=sign_drop(keypair_of(by), w.dataset)),
        data_pb2.DropDatasetReply,
    ),
    "Orchestrator/Overview": (
        (), lambda w, by: orchestrator_pb2.OverviewRequest(), orchestrator_pb2.OverviewReply
    ),
    "Orchestrator/Unload": (
        (), lambda w, by: orchestrator_pb2.UnloadRequest(), orchestrator_pb2.UnloadReply
    ),
    "PNode/HeldRelease": (
        (), lambda w, by: pnode_pb2.HeldReleaseRequest(), pnode_pb2.HeldReleaseReply
    ),
    "Orchestrator/ObserveAddress": (
        (), lambda w, by: orchestrator_pb2.ObserveAddressRequest(challenge=bytes(16)),
        orchestrator_pb2.ObserveAddressReply,
    ),
    "Seats/Invitations": ((), lambda w, by: InvitationsRequest(), InvitationsReply),
    "Seats/ClaimSeat": ((), lambda w, by: ClaimSeatRequest(), ClaimSeatReply),
    "Seats/ListBans": ((), lambda w, by: ListBansRequest(), ListBansReply),
    "Seats/TellBan": ((), lambda w, by: TellBanRequest(), TellBanReply),
    "Orchestrator/Standings": (
        (), lambda w, by: orchestrator_pb2.StandingsRequest(), orchestrator_pb2.StandingsReply
    ),
}  # fmt: skip
STREAMS = ("Orchestrator/Train", "Blob/Get", "Blob/Chunks")
TICKETED = ("Orchestrator/Train", "VNode/Hops", "Orchestrator/Commit", "Blob/Get", "Blob/Chunks")


async def is_refused(swarm: MemorySwarm, to: str, method: str, by: str, request: Any) -> bool:
    reply: Any
    try:
        if method == "VNode/Hops":
            reply, _ = await swarm.ask_hop(to, request, by=by)
        elif method in STREAMS:
            dialer: Any = MemorySession(swarm, by)._dialer
            contact, kind = contact_of(swarm[to].peer_id), MAKES[method][2]
            async with dialer.stream(contact, method, kind, timeout_s=30.0) as stream:
                await stream.write(request)
                reply = await stream.read(timeout_s=30.0)
        else:
            reply = await swarm.ask(to, request, by=by)
    except RemoteError:
        return True
    if isinstance(reply, orchestrator_pb2.LeavingReply):
        return not reply.moved
    if isinstance(reply, log_pb2.PrepareReply | log_pb2.AcceptReply):
        return not (getattr(reply, "promised", False) or getattr(reply, "accepted", False))
    return bool(reply.HasField("refused" if method == "Orchestrator/Train" else "refusal"))


async def test_every_unauthorized_caller_is_refused(tmp_path: Path) -> None:
    assert sorted(MAKES) == sorted(method for row in list(table().values())[1:] for method in row)
    async with MemorySwarm(tmp_path, "") as swarm:
        for name in ("a", "host", "other"):
            swarm.add(name, hosting=name == "host")
        owner = MemorySession(swarm, "owner")
        orchestrator = swarm["a"].peer_id
        only_owner = small_graph(access=dict.fromkeys(USES, "owner"))
        network = await submission.submit(
            owner, only_owner, keypair_of("owner"), {}, orchestrator, Terms(allow=(orchestrator,))
        )
        await train(owner, network, STEPS)
        x, y = np.zeros((4, 6), np.float32), np.zeros(4, np.int64)
        data = await datasets.register(owner, keypair_of("owner"), "data", x, y, "")
        history = await swarm.log_of(network.network_id)
        assert history.commit is not None
        digest = history.commit.states["fc1"].digest
        world = World(network.network_id, history, digest, data.dataset_id)
        for name, uses, until_ms in (
            *((name, uses, NOT_YET_MS) for name, uses in TICKETS.items()),
            ("late", USES, wall_ms() - 1),
        ):
            me = keypair_of(name).peer_id
            ticket = new_ticket(keypair_of("owner"), network.network_id, me, uses, until_ms)
            forged = new_ticket(keypair_of(name), network.network_id, me, USES, NOT_YET_MS)
            swarm.tickets[me] = tuple(signed.SerializeToString() for signed in (ticket, forged))

        for method, (right, make, _) in MAKES.items():
            to = "a" if method.startswith("Orchestrator") else "host"
            for caller in CALLERS:
                if caller not in right or method in TICKETED:
                    no = await is_refused(swarm, to, method, caller, make(world, caller))
                    assert no == (caller not in right), (method, caller)
        assert (await train(owner, network, 2 * STEPS, first=STEPS + 1)).recoveries == []
