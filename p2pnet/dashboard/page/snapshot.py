"""Reads the dashboard's view model once, and makes a link that may be published."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from p2pnet.base.waits import waiting
from p2pnet.bootstrap.link import Link, parse_link, publishable_addrs
from p2pnet.client.connection import with_timeout
from p2pnet.client.session import Session
from p2pnet.community.membership import communities
from p2pnet.dashboard.community_poller import CommunityPoller
from p2pnet.dashboard.view_model import jobs_shown
from p2pnet.dashboard.watcher import Watcher
from p2pnet.errors import NotFoundError, RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.import_export import files_of

logger = logging.getLogger(__name__)

READ_VIEW_S = 90.0
_NEEDED = "decisions", "networks", "trainers", "data", "state"


async def snapshot(session: Session, dnsaddr: Sequence[str]) -> dict[str, Any]:
    """Returns the view model's parts by name, and `invitation`: {"link", "flags", "scope"}.

    `provenance` is that of the current release, if there is one.

    Raises:
        UnreachableError: a part cannot be read. A page without it would look like a loss.
        UsageError: the node is not a member, or there is no address to publish.
    """
    invitation = await _invitation(session, dnsaddr)
    watcher = Watcher(session, lambda board: CommunityPoller(session, board).run())
    with waiting("the trusted nodes"):
        view = await watcher.read_once(_is_complete, READ_VIEW_S)
    for part in _missing(view):
        why = view.get(f"problem/{part}") or "peers do not answer in time"
        raise _unreadable(why)
    if any(_missing_details(view)):
        logger.warning("some networks do not answer, so the page may lack a curve or a command")
    try:
        provenance = await with_timeout(_provenance(session))
    except (RemoteError, NotFoundError) as error:
        logger.warning("the page lacks the release's base model and licence: %s", error)
        provenance = None
    return {**view, "invitation": invitation, "provenance": provenance}


async def _provenance(session: Session) -> Provenance | None:
    community = await session.community()
    if community is None or community.release is None:
        return None
    release = await session.find(community.community_id)
    graph = from_json((await session.status(release)).graph)
    return Provenance.of(await files_of(session, graph))


def _unreadable(why: str) -> UnreachableError:
    return UnreachableError(f"{why}, so the page was not written: try again later")


def _is_complete(view: Mapping[str, Any]) -> bool:
    """Raises UnreachableError if it cannot become complete now."""
    state = view.get("community/state")
    if state and state["state"] == "offline":
        raise _unreadable("too few trusted nodes are online")
    if state and state["state"] == "unknown":
        raise _unreadable("the trusted nodes do not answer")
    return not any(_missing(view)) and not any(_missing_details(view))


def _missing(view: Mapping[str, Any]) -> Iterator[str]:
    parts = "members", "community", *(f"community/{name}" for name in _NEEDED)
    return (part for part in parts if view.get(part) is None)


def _missing_details(view: Mapping[str, Any]) -> Iterator[str]:
    jobs = jobs_shown(view["community/state"])
    parts = [f"network/{network_id}" for network_id in view["community/networks"]]
    parts += [f"steps/{job['network_id']}" for job in jobs]
    return (part for part in parts if view.get(part) is None)


async def _invitation(session: Session, dnsaddr: Sequence[str]) -> dict[str, Any]:
    """Like `p2pnet invite`, whose link may have any member's address."""
    invitation = await communities.invite(session, dnsaddr)
    if invitation["private"]:
        raise UsageError(
            f"{invitation['name']} is private, and a page would publish its members and its data: "
            "`p2pnet dashboard` shows the same on this machine"
        )
    members = await session.live_member_records()
    trusted = [member for member in members if member.peer_id in invitation["trusted"]]
    if not trusted:
        raise _unreadable("no trusted node is online")
    names = parse_link(invitation["link"]).names
    link = Link(invitation["charter"], (*names, *publishable_addrs(trusted)))
    if not link.hints:
        raise UsageError(
            "the trusted nodes are reachable only through volunteers, whose addresses a page must "
            "not show: give a DNS name with --dnsaddr, or a trusted node a public address"
        )
    scope = "public" if names else link.scope
    return {"link": str(link), "flags": invitation["flags"], "scope": scope}
