"""Founds and describes communities, and makes their links.

Results are the dicts that `p2pnet community ... --json` prints. Needs no numpy, so that a light
install can invite others.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.link import DNSADDR, HINTS_MAX, Link, choose_addrs, dnsaddr_of, parse_link
from p2pnet.client.connection import with_timeout
from p2pnet.client.participation import reach_warnings
from p2pnet.client.session import Session
from p2pnet.community.charters import charter_actions
from p2pnet.errors import MalformedError, NotFoundError, P2PNetError, UsageError, reraised
from p2pnet.records import charter as charters
from p2pnet.records.charter_risks import risks
from p2pnet.records.community import Community
from p2pnet.records.manifest import check_name
from p2pnet.records.member_keys import user_of
from p2pnet.records.service import Service, service_id_of
from p2pnet.v1.control_pb2 import CreateCommunityRequest
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.records_pb2 import ServiceManifest

logger = logging.getLogger(__name__)

DNS_NAMES_MAX = HINTS_MAX // 4  # /dnsaddr/ names in a new link
NETWORKS_TIMEOUT_S = 15.0
FIRST_TERMS = charters.Changes(access={"train": "owner"})


async def create(
    session: Session,
    founder: KeyPair,
    name: str,
    *,
    by: str = "",
    check: str,
    verifiers: int,
    dnsaddr: Sequence[str] = (),
    private: bool,
    terms: charters.Changes = FIRST_TERMS,
    **forked: Any,
) -> dict[str, Any]:
    """Founds a community on the local node. Returns as `invite`; raises UsageError.

    A fork passes its original's `terms`, and further arguments of `charter_actions.begin`.
    """
    with reraised(MalformedError, as_=UsageError):
        check_name("community", name)
        if by:
            check_name("governor's", by)
    me, now_ms = (await session.info()).peer_id, wall_ms()
    members = await session.live_member_records()
    machine = next((member.capabilities.name for member in members if member.peer_id == me), "")
    community_id = service_id_of(name, 1, [founder.public_key], now_ms)
    changes = replace(
        terms, community=community_id, trust=(me,), check=check, private=private,
        verifiers=verifiers, names={me: machine, founder.peer_id: by or machine},
    )  # fmt: skip
    charter = charter_actions.begin(
        name, [founder.public_key], 1, founder, now_ms, changes=changes, **forked
    )
    link = Link(
        community_id, (*_names_of(dnsaddr), *choose_addrs(members, (me,), me)), is_private=private
    )
    await session.ask_node(CreateCommunityRequest(charter=charter, link=str(link)))
    if any(each.peer_id == me and not each.capabilities.memory_bytes for each in members):
        logger.warning(
            "this node, the only trusted one, contributes no memory, so %s cannot host a model "
            "yet: restart it with `p2pnet join --memory SIZE`", name,
        )  # fmt: skip
    for warning in reach_warnings(await session.policy(), members):
        logger.warning("%s", warning)
    return await invite(session, dnsaddr)


async def invite(session: Session, dnsaddr: Sequence[str] = ()) -> dict[str, Any]:
    """Returns a current link without seats, with the keys of `p2pnet invite --json`.

    It has the names in `dnsaddr`, or else those of the link that the node joined with. It admits
    no new machine to a private community: see `invitations.admit`. Raises like `joined`.
    """
    (community, _), info = await joined(session), await session.info()
    names = _names_of(dnsaddr) or (parse_link(info.link).names[:DNS_NAMES_MAX] if info.link else ())
    members = await session.live_member_records()
    addrs = choose_addrs(members, community.trusted, info.peer_id)
    link = Link(community.community_id, (*names, *addrs), is_private=community.is_private)
    return {
        "charter": community.community_id,
        "name": community.name,
        "link": str(link),
        "private": community.is_private,
        "flags": list(info.join_flags),
        "scope": link.scope,
        "dns_records": [
            f'_dnsaddr.{name.removeprefix(DNSADDR)}. IN TXT "dnsaddr={addr}"'
            for name in names
            for addr in addrs
        ],
        "trusted": list(community.trusted),
        "outsiders": len(_outsiders(community, members, info.peer_id)),
    }


async def describe(session: Session) -> dict[str, Any]:
    """Returns what `p2pnet community show --json` prints; raises like `joined`."""
    community, charter = await joined(session)
    terms = charters.shown(ServiceManifest.FromString(charter.payload))
    members = {member.peer_id: member for member in await session.live_member_records()}
    me, names = (await session.info()).peer_id, community.names
    kept = ["threshold", "train", "infer", "export", "release", "check", "verifiers"]
    return {
        "charter": community.community_id,
        "name": community.name,
        "private": community.is_private,
        "governors": [{"key": key, "name": names.get(key, "")} for key in community.governors],
        "trusted": [
            {"peer_id": peer_id, "name": names.get(peer_id, ""), "alive": peer_id in members}
            for peer_id in community.trusted
        ],
        **{term: terms[term] for term in kept},
        "networks": await _networks(session),
        "members": len(members) - len(_outsiders(community, members.values(), me)),
        "role": _role(community, members.get(me)),
        "governs": user_of(me, members.get(me, MemberRecord()).capabilities.user)
        in community.governors,
        "warnings": [*risks(charter), *reach_warnings(community, members.values())],
    }


async def joined(session: Session) -> tuple[Community, Service]:
    """Returns the local node's community and its charter.

    Raises:
        UsageError: the node is not a member of one.
        NotFoundError: it has not found the charter yet.
    """
    community = await session.community()
    if community is None:
        raise UsageError(
            "this node is not a member of a community: join one with `p2pnet join LINK`, or found "
            "one with `p2pnet community create NAME`"
        )
    if community.charter is None:
        raise NotFoundError(
            f"the charter of the community {community.community_id} has not been found yet: try "
            "again when its members are online, or ask one of them for a new link"
        )
    return community, community.charter


def _names_of(dnsaddr: Sequence[str]) -> tuple[str, ...]:
    with reraised(MalformedError, as_=UsageError, prefix="--dnsaddr"):
        names = tuple(dict.fromkeys(map(dnsaddr_of, dnsaddr)))
    if len(names) > DNS_NAMES_MAX:
        raise UsageError(f"--dnsaddr: a link has at most {DNS_NAMES_MAX} names")
    return names


def _outsiders(community: Community, peers: Iterable[MemberRecord], me: str) -> list[MemberRecord]:
    """The peers in the swarm that do not claim to be members. `me` may not have said so yet."""
    others = (peer for peer in peers if peer.peer_id != me)
    return [peer for peer in others if peer.capabilities.community != community.community_id]


def _role(community: Community, me: MemberRecord | None) -> str:
    if me is None:
        return "client"
    if me.peer_id in community.trusted:
        return "trusted"
    if not me.capabilities.memory_bytes:
        return "router"
    may_host = community.may_compute(me.peer_id, me.capabilities.credentials, wall_ms())
    return "host" if may_host else "trainer"


async def _networks(session: Session) -> list[str] | None:
    """Returns the names of the community's networks; None if its peers do not answer in time."""
    with suppress(P2PNetError):
        rows = await with_timeout(session.networks(), NETWORKS_TIMEOUT_S)
        return [str(row["name"]) for row in rows]
    return None
