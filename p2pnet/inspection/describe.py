"""Converts replies to the JSON that the command line prints. Scripts depend on its keys."""

from __future__ import annotations

from collections.abc import MutableSequence
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.records.credentials import authorities_of
from p2pnet.v1 import control_pb2, gossip_pb2


def fields(source: object, names: str) -> dict[str, Any]:
    """Copies the attributes in the string `names` to a dict. Repeated fields become lists."""
    found = {name: getattr(source, name) for name in names.split()}
    return {name: list(v) if isinstance(v, MutableSequence) else v for name, v in found.items()}


def member_json(row: control_pb2.MemberRow) -> dict[str, Any]:
    """Returns a member as `p2pnet members --json` prints it."""
    record = gossip_pb2.MemberRecord.FromString(row.member_record.payload)
    offered = record.capabilities
    authorities = authorities_of(offered.credentials, record.peer_id, wall_ms())
    capabilities = (
        "cpus memory_bytes memory_used_bytes arch devices device threads matmul_gflops hosting "
        "serving reach relays paused up_bytes_per_s down_bytes_per_s near_bytes_per_s "
        "workers disk_bytes"
    )
    return {
        "peer_id": record.peer_id,
        "name": record.capabilities.name,
        "state": row.state,
        "addrs": list(record.addrs),
        "capabilities": fields(offered, capabilities) | {"neighbours": list(offered.gateways)},
        "trust": "registered" if authorities else "untrusted",
        "authorities": list(authorities),
        "vnodes": offered.vnodes,
        "grpc": list(record.grpc_targets),
        "round_trip_s": row.round_trip_s or None,
    }
