"""Waits for a real node's seat, and checks whether a node refuses outsiders."""

from __future__ import annotations

import json
from collections.abc import Iterator

from dht_samples import keypair
from google.protobuf.empty_pb2 import Empty
from swarm import Node

from p2pnet.base.keys import KeyPair
from p2pnet.errors import RefusedError
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.node.community.gate import CALLS

ROUTER = ("--memory", "0")
OUTSIDER = keypair(0)
# Hops are frames of one method, and the two methods of `Session` are the refusal itself.
METHODS = [name for name in CALLS if ":" not in name and not name.startswith(("/", "Session/"))]


def seat_events(node: Node) -> Iterator[dict[str, str]]:
    """What a node says about its seat from now on."""
    while (line := node.process.next_line()) is not None:
        if (event := json.loads(line))["event"] == "seat":
            yield event


async def _refused(contact: PeerContact, key: KeyPair, methods: list[str]) -> bool:
    dialer = TcpDialer(key)
    try:
        for method in methods:
            try:
                await dialer.call(contact, method, Empty(), Empty, timeout_s=30)
            except RefusedError as error:
                if "answers only its members" in str(error):
                    continue
            return False
    finally:
        await dialer.close()
    return True


def refuses_calls(node: Node, key: KeyPair, methods: list[str] = METHODS) -> bool:
    """Whether a node refuses a caller that has somehow learned its gRPC address."""
    contact = node.client.run(node.client.session.contact(node.peer_id))
    return node.client.run(_refused(contact, key, methods))


def wait_for_seat(node: Node, state: str = "seated") -> None:
    assert any(event["state"] == state for event in seat_events(node))
