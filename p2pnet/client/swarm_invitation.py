"""Tells how others join the local node's swarm, if it is in no community."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.base.keys import is_peer_id, short
from p2pnet.bootstrap.link import parse_any_link, widest_scope
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.v1.control_pb2 import SwarmLinkRequest
from p2pnet.v1.gossip_pb2 import MemberRecord


async def invite_to_swarm(
    session: Session, replace: bool = False, keep: Sequence[str] = ()
) -> dict[str, Any]:
    """Returns a private swarm's link or another's address, as `p2pnet invite --json` prints it.

    Args:
        replace: first make a new link, so that the node refuses holders of the old one.
        keep: with `replace`, the members that are told the new link, by name or peer id.

    Raises:
        UsageError: there is no link to replace, `keep` is unclear, or the client has no node.
    """
    info = await session.info()
    if not info.addrs:
        raise UsageError("only a member's node can invite others: leave out --bootstrap")
    request = SwarmLinkRequest()
    if replace:
        members = await members_to_keep(session)
        request = SwarmLinkRequest(replace=True, keep=[_peer_id_of(each, members) for each in keep])
    link = (await session.ask_node(request)).link
    return {
        "link": link or info.addrs[0],
        "flags": list(info.join_flags),
        "private": not info.is_public,
        "scope": widest_scope(parse_any_link(link).hints if link else info.addrs[:1]),
    }


async def members_to_keep(session: Session) -> dict[str, str]:
    """The names of the other members by peer id, also of those that are off; "" for no name.

    Raises:
        UsageError: the node is in a community.
    """
    info = await session.info()
    if info.community:
        raise UsageError(
            "a community has no link to replace: end an invitation with `p2pnet community revoke`"
        )
    me = info.peer_id
    records = (
        MemberRecord.FromString(row.member_record.payload) for row in await session.members()
    )
    return {each.peer_id: each.capabilities.name for each in records if each.peer_id != me}


def _peer_id_of(given: str, members: Mapping[str, str]) -> str:
    """Anybody can take any name, so one that fits two members is refused."""
    if is_peer_id(given):
        return given
    found = [
        peer_id
        for peer_id, name in members.items()
        if given and given in (name, short(peer_id), short(peer_id).removeprefix("…"))
    ]
    if len(found) != 1:
        count = "several other members are" if found else "no other member is"
        raise UsageError(f"{count} called {given!r}: give a peer id from `p2pnet members`")
    return found[0]
