"""Tells a community's founder which machines cannot train, and what to do about it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from p2pnet.base.text import counted
from p2pnet.base.units import format_size
from p2pnet.client.session import GONE, Session
from p2pnet.records.policy import Policy
from p2pnet.v1.control_pb2 import MemberRow
from p2pnet.v1.gossip_pb2 import MemberRecord

_REMEDIES = {
    "subnet": (
        "only one machine per subnet takes part without a seat; have them join by a link from "
        "`p2pnet invite --machines N`"
    ),
    "memory": "the model needs {memory}; their owners can contribute more with `join --memory`",
    "banned": "a governor has banned them; `p2pnet community ban --lift MACHINE` ends that",
}
NONE_DIALABLE = (
    "No trusted node can be dialled, so all volunteers elsewhere count as one. Trust a member with "
    "a public address, even a light install, with `p2pnet propose --add-trusted MACHINE`, or give "
    "them seats with `p2pnet invite --machines N`."
)


async def participation(session: Session, memory_bytes: int = 0) -> dict[str, Any]:
    """Counts the online volunteers that cannot train a model that needs so much memory.

    Returns {"left_out", "warnings"}: their number by reason, and sentences with the remedies. Both
    are empty unless the local node is a community's trusted node.
    """
    policy = await session.policy()
    if not policy.trusted or (await session.info()).peer_id not in policy.trusted:
        return {"left_out": {}, "warnings": []}
    rows = [row for row in await session.members() if row.state not in GONE]
    records = [MemberRecord.FromString(row.member_record.payload) for row in rows]
    counts = Counter[str]()
    for row, record in zip(rows, records, strict=True):
        offer = record.capabilities
        if record.peer_id in policy.trusted or offer.community != policy.community_id:
            continue
        if row.left_out == MemberRow.BANNED:
            counts["banned"] += 1
        elif row.left_out == MemberRow.SHARES_GROUP:
            counts["subnet"] += 1
        elif 0 < offer.memory_bytes < memory_bytes:
            counts["memory"] += 1
    memory = format_size(memory_bytes)
    warnings = [
        f"{counted(counts[reason], 'machine')} cannot train: {remedy.format(memory=memory)}."
        for reason, remedy in _REMEDIES.items()
        if counts[reason]
    ]
    return {"left_out": dict(counts), "warnings": warnings + reach_warnings(policy, records)}


def reach_warnings(policy: Policy, live: Iterable[MemberRecord]) -> list[str]:
    """Warns if all online trusted nodes are behind NAT. A private community has seats anyway."""
    reaches = {record.capabilities.reach for record in live if record.peer_id in policy.trusted}
    return [NONE_DIALABLE] if reaches == {"relayed"} and not policy.is_private else []
