"""The control socket's methods."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from p2pnet.base.keys import KeyPair
from p2pnet.errors import CancelledByUs
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.node.control import Control
from p2pnet.node.peers import NodePeers
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.v1.control_pb2 import MembersRequest, PeerRequest
from p2pnet.v1.gossip_pb2 import MemberRecord

KEY = KeyPair.from_seed(b"k" * 32)

pytestmark = pytest.mark.runs_on("virtual trio")


async def test_a_lookup_interrupted_by_shutdown_is_not_an_internal_error() -> None:
    """If it escaped, the nursery would wrap it in an exception group, which the server logs."""

    async def leaving(key: bytes) -> None:
        raise CancelledByUs("the DHT is not running")

    control: Any = SimpleNamespace(node=SimpleNamespace(discovery=SimpleNamespace(get=leaving)))
    found, failed = await Control._get_all(control, [b"name", b"id"])
    assert found == {}
    assert list(map(type, failed)) == [CancelledByUs] * 2


async def test_listing_members_refreshes_the_placement_snapshot() -> None:
    """Otherwise the snapshot that placement uses could be a tenth of a second old."""
    member_record = build_member_record(
        KEY, incarnation=1, sequence=1, capabilities=Capabilities(hosting=True)
    )
    new = Member(KEY.peer_id, State.ALIVE, member_record, since=0.0)
    gossip = SimpleNamespace(members=lambda: [new], round_trip_s=lambda one, other: None)
    joining = SimpleNamespace(tried=trio.Event())
    discovery, peers = SimpleNamespace(joining=joining), NodePeers(KEY.peer_id, Mock())
    node = SimpleNamespace(gossip=gossip, discovery=discovery, keypair=KEY, peers=peers)
    node.policy = lambda: SWARM_POLICY
    assert not peers.members
    control: Any = SimpleNamespace(node=node)
    (row,) = (await Control._members(control, MembersRequest(), control)).members
    assert row.state == "alive"
    assert peers.members == (new,)


async def test_user_reaches_its_own_node_without_a_relay() -> None:
    """Otherwise prompts for a release that runs on this machine would leave it."""
    relayed, own = "relay.example:1", "127.0.0.1:2"
    member_record = build_member_record(KEY, incarnation=1, sequence=1, grpc_targets=(relayed, own))
    gossip = SimpleNamespace(member_record_of=lambda peer_id: member_record)
    record = SimpleNamespace(own_targets=lambda: [own])
    node = SimpleNamespace(gossip=gossip, keypair=KEY, record=record, private_swarm=None)
    node.shuts_out = lambda peer_id: False
    control: Any = SimpleNamespace(node=node, connectivity=None)
    reply = await Control._peer(control, PeerRequest(peer_id=KEY.peer_id), control)
    assert MemberRecord.FromString(reply.member_record.payload).grpc_targets == [own]
