"""The names by which people know the members' machines."""

from __future__ import annotations

from p2pnet.client.session import Session
from p2pnet.gossip.statements import name_in
from p2pnet.v1.gossip_pb2 import Advert


async def machine_names(session: Session) -> dict[str, str]:
    """The names from `join --name` by peer id. Those in a charter take precedence."""
    records = (Advert.FromString(row.advert.payload) for row in await session.members())
    names = [(record.peer_id, name_in(record.agent)) for record in records]
    names += (await session.policy()).names.items()
    return {peer_id: name for peer_id, name in names if name}
