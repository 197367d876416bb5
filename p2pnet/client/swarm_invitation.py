"""Tells how others join the local node's swarm, if it is in no community."""

from __future__ import annotations

from typing import Any

from p2pnet.bootstrap.link import parse_any_link, widest_scope
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.v1.control_pb2 import SwarmLinkRequest


async def invite_to_swarm(session: Session, replace: bool = False) -> dict[str, Any]:
    """Returns a private swarm's link or another's address, as `p2pnet invite --json` prints it.

    Args:
        replace: first make a new link, so that the node refuses holders of the old one.

    Raises:
        UsageError: there is no link to replace, or the client has no node of its own.
    """
    info = await session.info()
    if not info.addrs:
        raise UsageError("only a member's node can invite others: leave out --bootstrap")
    if replace and info.community:
        raise UsageError(
            "a community has no link to replace: end an invitation with `p2pnet community revoke`"
        )
    request = SwarmLinkRequest(replace=True) if replace else SwarmLinkRequest()
    link = (await session.ask_node(request)).link
    return {
        "link": link or info.addrs[0],
        "flags": list(info.join_flags),
        "private": not info.is_public,
        "scope": widest_scope(parse_any_link(link).hints if link else info.addrs[:1]),
    }
