"""A relay behind a router calls the members that it relays for without leaving its machine."""

from types import SimpleNamespace
from typing import Any

from p2pnet.node.peers import NodePeers


def test_only_the_own_relays_target_is_replaced() -> None:
    record = SimpleNamespace(
        grpc_targets=("11.0.3.2:6002", "relay:11.0.1.2:4001", "192.168.2.2:4002"),
        grpc_certificate=b"",
        capabilities=SimpleNamespace(relays=("other", "me"), credentials=()),
    )
    member: Any = SimpleNamespace(
        peer_id="bob", state=SimpleNamespace(live=True), member_record=record
    )
    unused: Any = None
    peers = NodePeers("me", unused)
    peers.own_relay = "relay:127.0.0.1:4001"
    peers.update([member])
    assert peers.contact("bob").targets == ("11.0.3.2:6002", peers.own_relay, "192.168.2.2:4002")
