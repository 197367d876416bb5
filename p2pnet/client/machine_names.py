"""The names by which people know the members' machines."""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.client.session import Session
from p2pnet.records.policy import Policy
from p2pnet.v1.gossip_pb2 import MemberRecord


async def machine_names(session: Session) -> dict[str, str]:
    """Returns `names_in` all member records."""
    records = [
        MemberRecord.FromString(row.member_record.payload) for row in await session.members()
    ]
    return names_in(records, await session.policy())


def names_in(records: Iterable[MemberRecord], policy: Policy) -> dict[str, str]:
    """The names from `join --name` by peer id. Those in a charter take precedence."""
    names = [(record.peer_id, record.capabilities.name) for record in records]
    names += policy.names.items()
    return {peer_id: name for peer_id, name in names if name}
