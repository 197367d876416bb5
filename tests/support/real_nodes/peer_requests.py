"""Well-formed requests for every gRPC method, kind of hop and libp2p protocol of a node.

They name the ids, digests and descriptors of what the node really has, whether or not their caller
could know those. Whatever needs a signature is signed by the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from google.protobuf.message import Message

from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.client import submission
from p2pnet.graph.compiler import from_json
from p2pnet.hops.tensors import encode
from p2pnet.log.history import History
from p2pnet.log.jobs import sign_job
from p2pnet.log.new_entries import new_access, new_cancellation, new_claim, new_commit
from p2pnet.net.rpc.authentication import PROTOCOL_VERSIONS
from p2pnet.records import keyspace
from p2pnet.records.access import Access
from p2pnet.records.datasets import OpenDataset, sign_dataset, sign_drop
from p2pnet.records.manifest import Terms, network_id_of
from p2pnet.v1 import (
    bandwidth_pb2,
    common_pb2,
    data_pb2,
    gossip_pb2,
    invitations_pb2,
    log_pb2,
    pnode_pb2,
    reach_pb2,
    records_pb2,
    session_pb2,
    swarm_pb2,
    vnode_pb2,
)
from p2pnet.v1 import orchestrator_pb2 as pb
from p2pnet.v1.kad_pb2 import KadBatch, KadMessage

INPUT, FIRST_LAYER, CONTEXT = "x", "embed", 16
TENSOR, PAYLOAD = encode(np.zeros((1, CONTEXT), np.int64))
VERSIONS = common_pb2.VersionRange(min=PROTOCOL_VERSIONS[0], max=PROTOCOL_VERSIONS[1])


@dataclass(frozen=True)
class Target:
    """A caller's key, and what it asks a node about: one network, and all datasets."""

    key: KeyPair
    node: str
    member_record: common_pb2.Signed  # the node's
    community_id: str
    log: History
    datasets: Sequence[OpenDataset]

    @property
    def network_id(self) -> str:
        return self.log.network_id

    @property
    def term(self) -> dict[str, Any]:
        return {"network_id": self.network_id, "term": self.log.term}

    @property
    def next_step(self) -> vnode_pb2.StepId:
        return vnode_pb2.StepId(**self.term, step=self.log.commit.step + 1)

    @property
    def slot(self) -> dict[str, Any]:
        ballot = log_pb2.Ballot(round=9, proposer=self.key.peer_id)
        return {"network_id": self.network_id, "slot": self.log.next_slot, "ballot": ballot}

    @property
    def claim(self) -> common_pb2.Signed:
        """The caller's, which no replica has accepted."""
        placement = dict.fromkeys(self.log.placement, self.node)
        return new_claim(self.log, self.key, self.log.manifest, placement=placement)

    @property
    def blobs(self) -> list[common_pb2.BlobRef]:
        shards = (
            common_pb2.BlobRef(digest=digest, size_bytes=each.about.size_bytes, holders=[self.node])
            for each in self.datasets
            for digest in each.about.shards
        )
        return [self.log.states[FIRST_LAYER], *shards]

    @property
    def own_manifest(self) -> common_pb2.Signed:
        """That of the caller's copy of the network."""
        return submission.new_manifest(
            self.key, from_json(self.log.genesis.graph), Terms(),
            log_replicas=[self.node], state_url="", now_ms=1, nonce=b"",
        )  # fmt: skip

    @property
    def own_datasets(self) -> list[OpenDataset]:
        """The caller's descriptors of the same shards."""
        copies = (records_pb2.Dataset.FromString(each.signed.payload) for each in self.datasets)
        return [sign_dataset(self.key, _nameless(about)) for about in copies]


def _nameless(about: records_pb2.Dataset) -> records_pb2.Dataset:
    about.name = ""
    del about.sources[:]
    return about


def blob_gets(to: Target) -> Iterator[Message]:
    for network_id in ("", to.network_id, network_id_of(to.own_manifest)):
        for ref in to.blobs:
            yield vnode_pb2.BlobGetRequest(digest=ref.digest, network_id=network_id, unpacks=True)
    for ref in to.blobs:
        yield vnode_pb2.BlobGetRequest(digest=ref.digest, patch_of=ref.digest)
    for dataset in (*to.datasets, *to.own_datasets):
        asked = {"dataset_id": dataset.dataset_id, "network_id": to.network_id}
        for digest in (dataset.about.shards[0], to.blobs[0].digest):
            yield vnode_pb2.BlobGetRequest(digest=digest, **asked)


def blob_puts(to: Target) -> Iterator[Message]:
    """Without data, they ask the node to store its blobs for the caller's network too."""
    for ref in to.blobs:
        yield vnode_pb2.BlobChunk(
            digest=ref.digest, size_bytes=ref.size_bytes, holders=ref.holders,
            network_id=network_id_of(to.own_manifest),
        )  # fmt: skip


def keeps(to: Target) -> Iterator[Message]:
    for dataset in (*to.datasets, *to.own_datasets):
        yield data_pb2.StoreDatasetRequest(
            dataset=dataset.signed, holders=[to.node], network_id=to.network_id,
            new_holder=to.key.peer_id,
        )  # fmt: skip


def shard_puts(to: Target) -> Iterator[Message]:
    for dataset in to.own_datasets:
        chunk = vnode_pb2.BlobChunk(digest=dataset.about.shards[0], size_bytes=1)
        yield data_pb2.ShardChunk(dataset=dataset.signed, chunk=chunk)


def jobs(to: Target) -> Iterator[Message]:
    step, dataset = to.log.commit.step, to.datasets[0]
    begin = log_pb2.JobBegin(
        dataset=dataset.dataset_id, epochs=1, batch_size=1, after_step=step, steps=1,
        descriptors=[dataset.signed],
    )  # fmt: skip
    yield pb.JobRequest(terms=sign_job(to.key, to.network_id, wall_ms(), begin=begin))


def other_states(to: Target) -> dict[str, common_pb2.BlobRef]:
    return dict.fromkeys(to.log.states, to.blobs[0])


def other_commit(to: Target) -> common_pb2.Signed:
    return new_commit(to.log, to.key, to.next_step.step, other_states(to))


def ban(to: Target) -> invitations_pb2.Ban:
    """Lifts the caller's own."""
    return invitations_pb2.Ban(machine=to.key.peer_id, version=2 * wall_ms(), lifted=True)


def hosted(to: Target) -> dict[str, Any]:
    return {"manifest": to.log.manifest, "graph": to.log.genesis.graph, "vnodes": to.log.placement}


Row = Callable[[Target], Iterable[Message]]

METHODS: dict[str, Row] = {
    "Blob/Chunks": lambda to: [
        vnode_pb2.ChunksRequest(digest=ref.digest, unpacks=True, chunks=b"\1") for ref in to.blobs
    ],
    "Blob/Get": blob_gets,
    "Blob/Put": blob_puts,
    "Blob/Reclaim": lambda to: [vnode_pb2.ReclaimRequest(network_id=to.network_id)],
    "Blob/Retain": lambda to: [vnode_pb2.RetainRequest(network_id=to.network_id, claim=to.claim)],
    "Blob/Room": lambda to: [vnode_pb2.RoomRequest(network_id=to.network_id)],
    "Blob/Track": lambda to: [
        vnode_pb2.TrackRequest(digest=ref.digest, wants_digests=True) for ref in to.blobs
    ],
    "Data/Drop": lambda to: [
        data_pb2.DropDatasetRequest(drop=sign_drop(to.key, each.dataset_id))
        for each in to.datasets
        if each.about.owner != to.key.public_key
    ],
    "Data/StoreDataset": keeps,
    "Data/StoreStates": lambda to: [
        data_pb2.StoreStatesRequest(network_id=network_id_of(to.own_manifest), states=to.blobs)
    ],
    "Data/List": lambda to: [data_pb2.ListDatasetsRequest()],
    "Data/PutShard": shard_puts,
    "LogReplica/Accept": lambda to: [log_pb2.AcceptRequest(**to.slot, entry=other_commit(to))],
    "LogReplica/Learn": lambda to: [
        log_pb2.LearnRequest(
            network_id=to.network_id, entries=[other_commit(to)], proofs=[log_pb2.Proof()]
        )
    ],
    "LogReplica/ListLogs": lambda to: [log_pb2.ListLogsRequest()],
    "LogReplica/Prepare": lambda to: [log_pb2.PrepareRequest(**to.slot, manifest=to.log.manifest)],
    "LogReplica/ReadLog": lambda to: [log_pb2.ReadLogRequest(network_id=to.network_id)],
    "Bandwidth/Echo": lambda to: [bandwidth_pb2.EchoRequest(data=b"echo", back=True)],
    "Orchestrator/Access": lambda to: [
        pb.AccessRequest(terms=new_access(to.key, to.network_id, Access(), wall_ms()))
    ],
    "Orchestrator/Cancel": lambda to: [
        pb.CancelRequest(cancellation=new_cancellation(to.key, to.network_id, "", wall_ms()))
    ],
    "Orchestrator/Commit": lambda to: [pb.CommitRequest(network_id=to.network_id)],
    "Orchestrator/Job": jobs,
    "Orchestrator/Lease": lambda to: [pb.LeaseRequest(network_id=to.network_id)],
    "Orchestrator/Leaving": lambda to: [pb.LeavingRequest()],
    "Orchestrator/Overview": lambda to: [pb.OverviewRequest(all_credits=True, all_machines=True)],
    "Orchestrator/Report": lambda to: [pb.ReportRequest(id=to.next_step, vnode=FIRST_LAYER)],
    "Orchestrator/Resolve": lambda to: [pb.ResolveRequest(network_id=to.network_id)],
    "Orchestrator/ObserveAddress": lambda to: [pb.ObserveAddressRequest(challenge=bytes(16))],
    "Orchestrator/Standings": lambda to: [pb.StandingsRequest(lift=to.key.peer_id)],
    "Orchestrator/Status": lambda to: [
        pb.StatusRequest(network_id=to.network_id),
        pb.StatusRequest(network_id=to.network_id, timeline_only=True, with_spans=True),
    ],
    "Orchestrator/Submit": lambda to: [
        pb.SubmitRequest(
            manifest=to.log.manifest, graph=to.log.genesis.graph, states=other_states(to)
        )
    ],
    "Orchestrator/Succeed": lambda to: [pb.SucceedRequest(**to.term, manifest=to.log.manifest)],
    "Orchestrator/Train": lambda to: [
        pb.TrainCommand(begin=pb.TrainBegin(network_id=to.network_id))
    ],
    "Orchestrator/Unload": lambda to: [pb.UnloadRequest(network_ids=[to.network_id])],
    "PNode/Allocate": lambda to: [
        pnode_pb2.AllocateRequest(
            network_id=to.network_id, term=to.log.term + 1, claim=to.claim, lease_s=9, **hosted(to)
        )
    ],
    "PNode/Describe": lambda to: [
        pnode_pb2.DescribeRequest(),
        pnode_pb2.DescribeRequest(network_id=to.network_id),
    ],
    "PNode/Drop": lambda to: [pnode_pb2.DropRequest(**to.term)],
    "PNode/Events": lambda to: [pnode_pb2.NetworkEventsRequest(network_id=to.network_id)],
    "PNode/Heartbeat": lambda to: [pnode_pb2.HeartbeatRequest(**to.term, lease_s=9)],
    "PNode/HeldRelease": lambda to: [pnode_pb2.HeldReleaseRequest()],
    "PNode/Ready": lambda to: [
        pnode_pb2.ReadyRequest(network_id=to.network_id, states=other_states(to), **hosted(to))
    ],
    "PNode/Register": lambda to: [pnode_pb2.RegisterRequest(member_record=to.member_record)],
    "PNode/Round": lambda to: [pnode_pb2.RoundRequest(manifest=to.log.manifest, samples=1)],
    "PNode/Serve": lambda to: [pnode_pb2.ServeRequest(manifest=to.log.manifest, lease_s=1)],
    "Seats/ClaimSeat": lambda to: [
        invitations_pb2.ClaimSeatRequest(community=to.community_id, machine=to.key.peer_id)
    ],
    "Seats/Invitations": lambda to: [
        invitations_pb2.InvitationsRequest(),
        invitations_pb2.InvitationsRequest(list_members=True),
        invitations_pb2.InvitationsRequest(machines=[to.key.peer_id]),
        invitations_pb2.InvitationsRequest(ban=ban(to)),
    ],
    "Seats/ListBans": lambda to: [invitations_pb2.ListBansRequest()],
    "Seats/TellBan": lambda to: [invitations_pb2.TellBanRequest(ban=ban(to))],
    "Session/Challenge": lambda to: [session_pb2.ChallengeRequest(versions=VERSIONS)],
    "Session/Open": lambda to: [session_pb2.OpenRequest(proof=to.key.sign(keys.SESSION, b""))],
    "VNode/Compare": lambda to: [vnode_pb2.CompareRequest(**to.term, step=to.log.commit.step)],
    "VNode/Health": lambda to: [
        vnode_pb2.HealthRequest(),
        vnode_pb2.HealthRequest(network_id=to.network_id),
    ],
    "VNode/Hops": lambda to: [],  # see HOPS
    "VNode/Load": lambda to: [
        vnode_pb2.LoadRequest(**to.term, step=to.next_step.step, states=other_states(to))
    ],
    "VNode/Save": lambda to: [
        vnode_pb2.SaveRequest(**to.term, step=to.log.commit.step, vnodes=[FIRST_LAYER])
    ],
}


def _request_id(to: Target) -> bytes:
    return sha256(to.key.public_key)[:16]


HOPS: dict[str, Row] = {
    "collect": lambda to: [
        vnode_pb2.CollectRequest(**to.term, request_id=_request_id(to), vnode=FIRST_LAYER)
    ],
    "decided": lambda to: [vnode_pb2.DecidedRequest(**to.term, step=to.next_step.step)],
    "follow": lambda to: [vnode_pb2.FollowRequest(id=to.next_step, vnode=FIRST_LAYER)],
    "forward": lambda to: [
        vnode_pb2.ForwardRequest(
            **to.term, request_id=_request_id(to), vnode=FIRST_LAYER, source=INPUT, tensor=TENSOR
        )
    ],
    "gradient": lambda to: [vnode_pb2.GradientRequest(id=to.next_step, vnode=FIRST_LAYER)],
    "subgraph": lambda to: [
        vnode_pb2.SubgraphRequest(**to.term, part=FIRST_LAYER, tensors=[TENSOR])
    ],
    "subgraphs": lambda to: [vnode_pb2.SubgraphsRequest(id=to.next_step)],
    "stated": lambda to: [vnode_pb2.StatedRequest(id=to.next_step, vnode=FIRST_LAYER)],
    "train": lambda to: [
        vnode_pb2.TrainRequest(
            id=to.next_step, vnode=FIRST_LAYER, source=INPUT, tensor=TENSOR, batch_samples=1,
            direction=vnode_pb2.DIRECTION_FORWARD,
        )
    ],
}  # fmt: skip


def lookups(to: Target) -> list[Message]:
    asked = [
        keyspace.network_key(to.network_id),
        keyspace.name_key(to.log.parsed_manifest.name),
        keyspace.vnode_key(to.network_id, FIRST_LAYER),
        *([keyspace.service_key(to.community_id)] if to.community_id else ()),
        *(key for each in to.datasets for key in each.keys),
    ]
    others = [KadMessage(type=kind, key=asked[0]) for kind in ("FIND_NODE", "GET_PROVIDERS")]
    return [*(KadMessage(type=KadMessage.GET_VALUE, key=key) for key in asked), *others]


def gossip(to: Target) -> Iterator[Message]:
    common = {"versions": VERSIONS, "client": True}
    yield gossip_pb2.GossipMessage(kind="KIND_PROBE", **common)
    yield gossip_pb2.GossipMessage(
        kind="KIND_SYNC", summary=gossip_pb2.Summary(digests=bytes(8)), **common
    )


# None of these has an address, so the node dials nothing.
PROTOCOLS: dict[str, Row] = {
    "/ipfs/id/1.0.0": lambda to: [common_pb2.Signed()],  # it has no request
    "/ipfs/id/push/1.0.0": lambda to: [common_pb2.Signed()],  # an empty `Identify`
    "/ipfs/ping/1.0.0": lambda to: [
        bandwidth_pb2.EchoRequest(data=bytes(29))
    ],  # 32 bytes if framed
    "/p2pnet/gossip/1.0.0": gossip,
    "/p2pnet/kad/1.0.0": lookups,
    "/p2pnet/link/1": lambda to: [swarm_pb2.SwarmKey(swarm_id="0" * 32, secret="0" * 32)],
    "/p2pnet/meet/1": lambda to: [reach_pb2.DirectConnectionRequest(id=bytes(16))],
    "/p2pnet/reach/1": lambda to: [reach_pb2.ReachRequest()],
    "/p2pnet/record/1": lambda to: [
        KadBatch(messages=[each.SerializeToString() for each in lookups(to)[:-2]])
    ],
    "/p2pnet/relay/1": lambda to: [reach_pb2.RelayRequest(ports=1)],
    "/p2pnet/relayed/1": lambda to: [reach_pb2.RelayedCall(id=bytes(16))],
}
