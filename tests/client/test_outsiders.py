"""A stranger makes every call that stores or computes; a community's member stays unchanged.

The stranger "x", an outsider or an untrusted member, calls the node "v", which worked for it before
it joined the community. The same calls succeed if "v" does not join.
"""

import asyncio
from dataclasses import dataclass

import pytest
from communities import amended
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import contact_of, keypair_of
from restricted_requests import requests
from small_network import batch, small_graph, train

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import sha256
from p2pnet.client import submission
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import NOT_IN_SERVICE
from p2pnet.hops.tensors import encode
from p2pnet.log.history import History
from p2pnet.log.jobs import sign_job
from p2pnet.log.new_entries import new_access, new_cancellation, new_claim
from p2pnet.net.rpc.channel import method_of
from p2pnet.node.community.gate import CALLS, COMPUTES, HOPS, STORES, Who
from p2pnet.records.access import Access
from p2pnet.records.datasets import sign_dataset, sign_drop
from p2pnet.records.manifest import Terms, network_id_of
from p2pnet.v1 import common_pb2, data_pb2, log_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.v1 import orchestrator_pb2 as pb
from p2pnet.v1.invitations_pb2 import (
    ClaimSeatRequest,
    InvitationsRequest,
    TellBanRequest,
)

pytestmark = pytest.mark.runs_on("virtual asyncio")

X, V, OWNER = keypair_of("x"), keypair_of("v"), keypair_of("owner")
STEPS = 3
SETTLE_S = 120.0
STREAMS = {
    "Blob/Put": vnode_pb2.BlobPutReply,
    "Data/PutShard": vnode_pb2.BlobPutReply,
    "Orchestrator/Train": pb.TrainEvent,
}
# These succeed only in the middle of a step, or only in a community. Their handlers are reached.
NEVER_SUCCEED = {
    "Seats/ClaimSeat",
    "Seats/Invitations",
    "Seats/TellBan",
    "Orchestrator/Report",
    "Orchestrator/Standings",
    "Orchestrator/Unload",
    "VNode/Compare",
    *(
        f"{HOPS}:{kind}"
        for kind in ["follow", "stated", "gradient", "subgraphs", "subgraph", "collect"]
    ),
}


@dataclass
class Reply:
    """The outcome of a call; `why` is "" on success."""

    why: str = ""
    is_by_gate: bool = False


async def call(swarm, name, request, by="x"):
    try:
        if name.startswith(HOPS):
            has_tensor = hasattr(request, "tensor") and request.HasField("tensor")
            payload = encode(batch(1)[0])[1] if has_tensor else None
            reply, _ = await swarm.ask_hop("v", request, payload, by=by, timeout_s=2.0)
        elif name in STREAMS:
            dialer, contact = swarm.dialer(by), contact_of(V.peer_id)
            async with dialer.stream(contact, name, STREAMS[name], timeout_s=30.0) as stream:
                await stream.write(request)
                await stream.done_writing()
                reply = await stream.read(timeout_s=30.0)
        else:
            assert method_of(request)[0] == name
            reply = await swarm.ask("v", request, by=by)
    except RefusedError as error:
        return Reply(str(error), "works only for" in str(error))
    for field, value in reply.ListFields():
        if field.name in ("refusal", "refused"):
            return Reply(value.detail, value.code == NOT_IN_SERVICE and "only for" in value.detail)
    return Reply()


def footprint(swarm):
    """What "v" has on its disk and in its memory."""
    node = swarm["v"]
    files = {file: file.read_bytes() for file in node.directory.rglob("*") if file.is_file()}
    host, logs = node.host, [log.network_id for log in node.log_replica.histories()]
    events = [event for event in swarm.events if event[0] == "v"]
    held = host.usage, host._serving._served.keys() | (), host._worker, node.orchestrator.names()
    return files, logs, events, held


def new_manifest(name, owner=X, log_replicas=(V.peer_id,)):
    graph = small_graph(name=name)
    return graph, submission.new_manifest(
        owner, graph, Terms(), log_replicas=log_replicas, state_url="", now_ms=1, nonce=b""
    )


def calls_to_orchestrator(network_id, dataset_id):
    job = log_pb2.JobBegin(dataset=dataset_id, epochs=1, batch_size=1, steps=1)
    return {
        "Orchestrator/Access": pb.AccessRequest(terms=new_access(X, network_id, Access(), 10**14)),
        "Orchestrator/Train": pb.TrainCommand(begin=pb.TrainBegin(network_id=network_id)),
        "Orchestrator/Job": pb.JobRequest(terms=sign_job(X, network_id, wall_ms(), begin=job)),
        "Orchestrator/Cancel": pb.CancelRequest(
            cancellation=new_cancellation(X, network_id, "", 1)
        ),
    }


def hops(network_id, use):
    found = requests(network_id, "fc1")[use]
    for request in found:
        if isinstance(request, vnode_pb2.ForwardRequest | vnode_pb2.CollectRequest):
            request.request_id = bytes(16)
        elif isinstance(request, vnode_pb2.TrainRequest):
            request.id.step, request.batch_samples = STEPS + 1, len(batch(1)[0])
    return {f"{HOPS}:{type(r).__name__.removesuffix('Request').lower()}": r for r in found}


async def all_calls(swarm):
    """Has "v" host one network of "x" and orchestrate another; returns the calls, in order."""
    session = MemorySession(swarm, "x")
    hosted, run = [
        await submission.submit(session, small_graph(name=name), X, {}, orchestrator.peer_id)
        for name, orchestrator in (("hosted", X), ("orchestrated", V))
    ]
    await train(session, hosted, STEPS)
    sent = {
        sent.method: sent.request
        for sent in swarm.sent_calls
        if (sent.source, sent.to) == (X.peer_id, V.peer_id)
    }
    allocate, manifest = sent["PNode/Allocate"], hosted.manifest
    about = {"network_id": hosted.network_id, "term": 1}
    step = vnode_pb2.StepId(**about, step=STEPS + 1)

    blob, shard, state = (word * 1000 for word in (b"blob", b"shard", b"state"))
    for data in (shard, state):
        swarm["x"].store.put(data)
    ref = common_pb2.BlobRef(digest=sha256(state), size_bytes=len(state), holders=[X.peer_id])
    dataset = sign_dataset(
        X,
        records_pb2.Dataset(
            samples=1, shard_samples=1, shards=[sha256(shard)], size_bytes=len(shard),
            columns=[records_pb2.Column(dtype="uint8")] * 2,
        ),
    )  # fmt: skip
    graph, submitted = new_manifest("submitted")
    logged_graph, logged = new_manifest("logged")
    slot = {
        "network_id": network_id_of(logged),
        "slot": 1,
        "ballot": log_pb2.Ballot(round=1, proposer=X.peer_id),
    }
    claim = new_claim(
        History(slot["network_id"]), X, logged,
        placement=dict.fromkeys(logged_graph.vnodes(), V.peer_id),
        genesis=log_pb2.Genesis(graph=logged_graph.to_json()),
    )  # fmt: skip
    return {
        "Blob/Put": vnode_pb2.BlobChunk(
            digest=sha256(blob), size_bytes=len(blob), data=blob, network_id="a" * 32,
            provisional=True,
        ),
        "Blob/Reclaim": vnode_pb2.ReclaimRequest(network_id="a" * 32),
        "Blob/Retain": sent["Blob/Retain"],
        "Data/PutShard": data_pb2.ShardChunk(
            dataset=dataset.signed,
            chunk=vnode_pb2.BlobChunk(digest=sha256(shard), size_bytes=len(shard), data=shard),
        ),
        "Data/StoreDataset": data_pb2.StoreDatasetRequest(dataset=dataset.signed,
        holders=[X.peer_id]),
        "Data/Drop": data_pb2.DropDatasetRequest(drop=sign_drop(X, dataset.dataset_id)),
        "Data/StoreStates": data_pb2.StoreStatesRequest(network_id="b" * 32, states=[ref]),
        "LogReplica/Prepare": log_pb2.PrepareRequest(**slot, manifest=logged),
        "LogReplica/Accept": log_pb2.AcceptRequest(**slot, entry=claim),
        "LogReplica/Learn": sent["LogReplica/Learn"],
        "PNode/Register": pnode_pb2.RegisterRequest(member_record=swarm["x"].member_record()),
        "PNode/Ready": pnode_pb2.ReadyRequest(
            network_id=hosted.network_id, manifest=manifest, graph=allocate.graph, vnodes=["fc1"],
            states={"fc1": ref},
        ),
        "PNode/Allocate": allocate,
        "PNode/Heartbeat": pnode_pb2.HeartbeatRequest(**about, lease_s=9),
        "PNode/Serve": pnode_pb2.ServeRequest(manifest=manifest, lease_s=60),
        "PNode/Round": pnode_pb2.RoundRequest(manifest=manifest, wrap_up=True),
        "VNode/Save": sent["VNode/Save"],
        "VNode/Load": vnode_pb2.LoadRequest(**about),
        "VNode/Compare": vnode_pb2.CompareRequest(**about, step=STEPS),
        **hops(hosted.network_id, "infer"),
        **hops(hosted.network_id, "train"),
        f"{HOPS}:follow": vnode_pb2.FollowRequest(id=step, vnode="fc1"),
        f"{HOPS}:stated": vnode_pb2.StatedRequest(id=step, vnode="fc1"),
        "PNode/Drop": pnode_pb2.DropRequest(**about),
        "Orchestrator/Submit": pb.SubmitRequest(manifest=submitted, graph=graph.to_json()),
        "Orchestrator/Commit": pb.CommitRequest(network_id=run.network_id),
        "Orchestrator/Report": pb.ReportRequest(id=vnode_pb2.StepId(network_id=run.network_id)),
        "Orchestrator/Leaving": pb.LeavingRequest(),
        "Seats/Invitations": InvitationsRequest(),
        "Seats/ClaimSeat": ClaimSeatRequest(),
        "Seats/TellBan": TellBanRequest(),
        "Orchestrator/Standings": pb.StandingsRequest(lift=X.peer_id),
        "Orchestrator/Unload": pb.UnloadRequest(),
        **calls_to_orchestrator(run.network_id, dataset.dataset_id),
        "Orchestrator/Succeed": pb.SucceedRequest(**about, manifest=manifest),
    }  # fmt: skip


def new_swarm(path):
    swarm = MemorySwarm(path, "v")
    for name in "xt":
        swarm.add(name, hosting=False)
    return swarm


async def test_the_calls_succeed_outside_a_community(tmp_path):
    async with new_swarm(tmp_path) as swarm:
        calls, before = await all_calls(swarm), footprint(swarm)
        working = {name for name, rule in CALLS.items() if rule.effect in (STORES, COMPUTES)}
        assert working - {HOPS} <= set(calls), "add the new call to `all_calls`"
        for name, request in calls.items():
            reply = await call(swarm, name, request)
            assert not reply.is_by_gate, name
            assert not reply.why or name in NEVER_SUCCEED, (name, reply.why)
            await asyncio.sleep(0.2)
        assert all(now != then for now, then in zip(footprint(swarm), before, strict=True))


@pytest.mark.parametrize("trusted", ["t", "v"], ids=["volunteer", "trusted node"])
@pytest.mark.parametrize("by", ["program", "x"], ids=["outsider", "untrusted member"])
@pytest.mark.more
async def test_a_stranger_changes_nothing_on_a_member(tmp_path, trusted, by):
    async with new_swarm(tmp_path) as swarm:
        calls = await all_calls(swarm)
        swarm.found(trusted, member_data_bytes=1000)  # less than the dataset of "x"
        if by == "program":
            swarm.kill(X.peer_id)
            swarm.also[keypair_of(by).peer_id] = (X.peer_id,)
        await asyncio.sleep(SETTLE_S)
        before = footprint(swarm)
        for name, request in calls.items():
            reply = await call(swarm, name, request, by=by)
            is_open = trusted == "v" and Who.PERMITTED in CALLS[name].callers
            assert reply.is_by_gate or is_open, (name, reply.why)
            await asyncio.sleep(1)
            assert footprint(swarm) == before, name


async def test_a_stranger_cannot_train_or_change_the_communitys_network(tmp_path):
    async with new_swarm(tmp_path) as swarm:
        swarm.found("v")
        network = await submission.submit(MemorySession(swarm, "owner"), small_graph(), OWNER, {})
        await asyncio.sleep(SETTLE_S)
        before, network_id = footprint(swarm), network.network_id
        calls = calls_to_orchestrator(network_id, "d" * 32) | hops(network_id, "train")
        for name, request in calls.items():
            assert (await call(swarm, name, request)).why, name
        assert footprint(swarm) == before


@pytest.mark.parametrize("trusted", ["t", "v"], ids=["volunteer", "trusted node"])
async def test_nobody_can_have_a_governors_private_network_hosted(tmp_path, trusted):
    graph, manifest = new_manifest("private", OWNER)
    calls = {
        "Orchestrator/Submit": pb.SubmitRequest(manifest=manifest, graph=graph.to_json()),
        "Orchestrator/Succeed": pb.SucceedRequest(manifest=manifest),
        "PNode/Allocate": pnode_pb2.AllocateRequest(manifest=manifest),
        "PNode/Ready": pnode_pb2.ReadyRequest(manifest=manifest),
        "PNode/Round": pnode_pb2.RoundRequest(manifest=manifest),
        "PNode/Serve": pnode_pb2.ServeRequest(manifest=manifest, lease_s=60),
    }
    assert set(calls) == {name for name, rule in CALLS.items() if rule.has_manifest}
    calls["LogReplica/Prepare"] = log_pb2.PrepareRequest(
        network_id=network_id_of(manifest), slot=1, manifest=manifest
    )
    async with new_swarm(tmp_path) as swarm:
        swarm.found(trusted)
        swarm.also[OWNER.peer_id] = (swarm[trusted].peer_id, V.peer_id)
        before = footprint(swarm)
        for name, request in calls.items():
            reply = await call(swarm, name, request, by="owner")
            assert "private is not one of them" in reply.why, name
        assert footprint(swarm) == before


async def test_a_gateway_cannot_train_with_its_users_keys(tmp_path):
    """A hivemind gateway passes strangers' batches on, and may run on a governor's trusted node."""
    async with new_swarm(tmp_path) as swarm:
        swarm.found("v")
        network = await submission.submit(MemorySession(swarm, "owner"), small_graph(), OWNER, {})
        swarm.also[keypair_of("gateway").peer_id] = (V.peer_id, OWNER.peer_id)
        begin = pb.TrainCommand(begin=pb.TrainBegin(network_id=network.network_id))
        reply = await call(swarm, "Orchestrator/Train", begin, by="gateway")
        assert "is trained only by jobs" in reply.why


@pytest.mark.parametrize(
    "change", [{"trust": (X.peer_id,)}, {"distrust": (V.peer_id,)}], ids=["trusted", "distrusted"]
)
@pytest.mark.medium
async def test_an_ended_network_can_be_read_but_not_written(tmp_path, change):
    async with MemorySwarm(tmp_path, "tvx") as swarm:
        community = swarm.found("tv")
        network = await submission.submit(MemorySession(swarm, "owner"), small_graph(), OWNER, {})
        await asyncio.sleep(SETTLE_S)
        (log,), network_id = swarm["v"].log_replica.histories(), network.network_id
        entries = list(log.entries)
        await swarm["v"].run(swarm["v"].blobs.store(b"state", network_id, (), ""))
        ballot = log_pb2.Ballot(round=wall_ms(), proposer=keypair_of("t").peer_id)
        slot = {"network_id": network_id, "slot": log.next_slot, "ballot": ballot}
        assert (await swarm.ask("v", log_pb2.PrepareRequest(**slot), by="t")).promised

        swarm.adopt(amended(community, OWNER, **change))
        ballot.round += 1
        for name, request in {
            "LogReplica/Prepare": log_pb2.PrepareRequest(**slot),
            "LogReplica/Accept": log_pb2.AcceptRequest(**slot, entry=entries[-1]),
        }.items():
            assert "charter migrate" in (await call(swarm, name, request, by="t")).why
        await asyncio.sleep(SETTLE_S)
        read = await swarm.ask("v", log_pb2.ReadLogRequest(network_id=network_id), by="anybody")
        assert list(read.entries) == entries
        listed = await swarm.ask("v", log_pb2.ListLogsRequest(), by="anybody")
        assert [each.network_id for each in listed.logs] == [network_id]
        assert not (await call(swarm, "Data/List", data_pb2.ListDatasetsRequest())).why
        ref = common_pb2.BlobRef(digest=sha256(b"state"), size_bytes=5, holders=[V.peer_id])
        assert await MemorySession(swarm, "anybody").fetch(ref, "") == b"state"
