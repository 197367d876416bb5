"""Looks up DHT records for the `p2pnet dht` commands.

Results are the dicts that `--json` prints, and scripts depend on their keys. A KEY is a network's
name or id, NAME/VNODE, or a CID.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from p2pnet.base.keys import peer_id_bytes, peer_id_of
from p2pnet.client.session import Session
from p2pnet.errors import MalformedError, NotFoundError, UsageError
from p2pnet.inspection.describe import fields
from p2pnet.records.keyspace import cid_of, key_of_cid, name_key, network_key, vnode_key
from p2pnet.records.record import ALLOCATION, NETWORK, SERVICE
from p2pnet.records.service import open_service, parse_signed, to_json
from p2pnet.v1 import common_pb2, control_pb2, records_pb2

_MULTIHASHES = (b"\x00\x24", b"\x12\x20")  # identity for Ed25519 keys, sha2-256 for others


async def find_peer(session: Session, peer_id: str) -> dict[str, Any]:
    """Returns a peer's addresses as {"peer_id", "addrs"}.

    Raises:
        UsageError: `peer_id` is invalid.
        NotFoundError: no peer knows this one.
    """
    _check_peer_id(peer_id)
    request = control_pb2.FindPeerRequest(peer_id=peer_id)
    reply = await session.ask_node(request)
    if not reply.HasField("peer"):
        raise NotFoundError(
            f"no peer of the swarm knows {peer_id}: check the id, or whether it is in "
            "`p2pnet members`"
        )
    return _peer_json(reply.peer)


async def get(session: Session, text: str) -> list[dict[str, Any]]:
    """Returns the records under a KEY, each author's newest first.

    Raises:
        NotFoundError: there are none.
    """
    records = await session.dht_records(*await _keys_of(session, text))
    if not records:
        raise NotFoundError(
            f"the DHT has no record under {text!r}: check the name or the CID; records of a "
            "stopped network expire after about a minute"
        )
    return [_record_json(held) for held in records]


async def providers(session: Session, text: str) -> list[dict[str, Any]]:
    """Returns {"peer_id", "addrs"} for each provider of a CID or NAME/VNODE.

    Raises:
        UsageError: `text` is neither of these.
        NotFoundError: there is no such network or VNode.
    """
    request = control_pb2.FindProvidersRequest(key=await _provider_key(session, text))
    reply = await session.ask_node(request)
    return [_peer_json(peer) for peer in reply.peers]


async def stats(session: Session) -> dict[str, int | float | None]:
    """Returns the local node's DHT counters."""
    reply = await session.ask_node(control_pb2.DhtStatsRequest())
    counts: dict[str, int | float | None] = json.loads(reply.json)
    return counts


def _check_peer_id(text: str) -> None:
    try:
        raw = peer_id_bytes(text)
    except MalformedError:
        raw = b""
    if raw[:2] not in _MULTIHASHES or len(raw) != 2 + raw[1]:
        raise UsageError(
            f"{text[:80]!r} is not a peer id: use one like 12D3KooW… from `p2pnet members --json`"
        )


async def _keys_of(session: Session, text: str) -> list[bytes]:
    if "/" in text:
        return [await _vnode_key(session, text)]
    try:
        return [key_of_cid(text)]
    except UsageError:
        return [name_key(text), network_key(text)]


async def _provider_key(session: Session, text: str) -> bytes:
    if "/" in text:
        return await _vnode_key(session, text)
    try:
        return key_of_cid(text)
    except UsageError:
        raise UsageError(
            f"{text[:120]!r} is neither NAME/VNODE nor the CID of a SHA-256 (bafkrei… or Qm…): "
            "`p2pnet whereis NAME --json` has the CID of each VNode"
        ) from None


async def _vnode_key(session: Session, text: str) -> bytes:
    name, _, vnode = text.partition("/")
    network = await session.find(name)
    network.check_has(vnode)
    return vnode_key(network.network_id, vnode)


def _peer_json(peer: control_pb2.PeerAddrs) -> dict[str, Any]:
    return fields(peer, "peer_id addrs")


def _record_json(held: records_pb2.HeldRecord) -> dict[str, Any]:
    record = records_pb2.Record.FromString(held.record.payload)
    kind, content = _CONTENT[record.kind]
    age_s = held.age_ms / 1000
    return {
        "cid": cid_of(record.key),
        "author": peer_id_of(held.record.public_key),
        "kind": kind,
        "epoch": record.term,
        "sequence": record.sequence,
        "age_s": age_s,
        "expires_in_s": max(0.0, record.ttl_s - age_s),
        "content": content(record.body),
    }


def _allocation_json(body: bytes) -> dict[str, Any]:
    signed = common_pb2.Signed.FromString(body)
    allocation = records_pb2.Allocation.FromString(signed.payload)
    return {
        **fields(allocation, "network_id vnode host addrs claimant role lease_s"),
        "owner": peer_id_of(allocation.manifest.public_key),
    }


def _network_json(body: bytes) -> dict[str, Any]:
    network = records_pb2.NetworkRecord.FromString(body)
    return {
        **fields(network, "network_id name orchestrator vnodes state_url"),
        "keepers": list(network.log_replicas),
        "owner": peer_id_of(network.manifest.public_key),
    }


def _service_json(body: bytes) -> dict[str, Any]:
    return to_json(open_service(parse_signed(body)))


_CONTENT: dict[int, tuple[str, Callable[[bytes], dict[str, Any]]]] = {
    ALLOCATION: ("allocation", _allocation_json),
    NETWORK: ("network", _network_json),
    SERVICE: ("service", _service_json),
}
