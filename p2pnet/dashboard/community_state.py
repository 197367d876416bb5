"""Reads the state of the local node's community, for `community_status`.

Most of it comes from the local node. A trusted node is asked only when something has changed here,
during a job, and otherwise every few minutes; the more members there are, the less often.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from p2pnet.base.driver import loop_time
from p2pnet.base.text import counted
from p2pnet.client import signed_lists
from p2pnet.client.machine_names import names_in
from p2pnet.client.participation import participation
from p2pnet.client.session import GONE, Session
from p2pnet.community.membership.trusted_overview import UNDER_WAY, ask_overview
from p2pnet.dashboard.community_status import HEADINGS, Observed, status_of
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.inspection.progress_view import machine_lines
from p2pnet.records.community import Community
from p2pnet.records.policy import open_policy
from p2pnet.records.release_numbers import numbered
from p2pnet.v1.control_pb2 import FiguresReply, FiguresRequest
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.orchestrator_pb2 import OverviewRequest

OVERVIEW_EVERY_S, IDLE_OVERVIEW_S, RETRY_EVERY_S = 4.0, 300.0, 60.0
ASKED_PER_S = 4  # by all members together, in a large community
NO_JOB_S = 14.0  # without a job, only the node's figures are read for this long
CENSUS_EVERY_S = 4.0
MEMBERS_PER_S = 20  # member records that are read, in a large community


class CommunityState:
    """Reads a community's state as often as needed, and reuses what is costly to learn.

    Args:
        all_machines: False saves traffic, and leaves the other machines' activities unknown.
    """

    def __init__(self, session: Session, *, all_machines: bool = True) -> None:
        self._all_machines = all_machines
        self._session = session
        self._seen: Observed | None = None
        self._members_due = self._overview_due = self._quiet_until = -math.inf
        self._read_for: object = None  # what the members, and the overview, were last read for
        self._asked_for: object = None
        self._numbered: object = None  # the release whose number is known

    async def read(self) -> dict[str, Any] | None:
        """Returns `status_of` the community, or None outside one. Raises if the node is gone."""
        figures, seen = await self._session.ask_node(FiguresRequest()), self._seen
        if seen is not None and loop_time() < self._quiet_until and _is_same(figures, seen.figures):
            seen.figures = figures
            return status_of(seen)
        info = await self._session.info()
        if not isinstance(community := open_policy(info.community, info.charter), Community):
            return None
        if self._seen is None or self._seen.community.community_id != community.community_id:
            self._seen = Observed(community)
        seen = self._seen
        seen.community, seen.info, seen.figures = community, info, figures
        local = info.charter, figures.paused
        if local != self._read_for or loop_time() >= self._members_due:
            await self._read_members(seen)
            self._read_for = local
        causes = local, seen.online, [row.network_id for row in figures.rounds]
        if causes != self._asked_for or loop_time() >= self._overview_due:
            await self._ask_trusted(seen)
            await self._number_release(seen)
            self._asked_for = causes
        status = status_of(seen)
        is_quiet = status["state"] == "idle" and not (figures.rounds or info.downloading)
        self._quiet_until = loop_time() + NO_JOB_S * is_quiet
        return status

    async def _read_members(self, seen: Observed) -> None:
        rows = await self._session.members()
        records = [MemberRecord.FromString(row.member_record.payload) for row in rows]
        up = {
            record.peer_id: record
            for row, record in zip(rows, records, strict=True)
            if row.state not in GONE
        }
        seen.names = names_in(records, seen.community)
        own, joined = up.get(seen.info.peer_id), seen.community.community_id
        seen.offer = own.capabilities if own and own.grpc_targets else None
        seen.offers = {
            peer: each.capabilities
            for peer, each in up.items()
            if each.capabilities.community == joined
        }
        seen.members = len(seen.offers)
        seen.online = [peer for peer in seen.community.trusted if peer in up]
        self._members_due = loop_time() + max(CENSUS_EVERY_S, len(rows) / MEMBERS_PER_S)

    async def _ask_trusted(self, seen: Observed) -> None:
        request = OverviewRequest(peer_id=seen.info.peer_id, all_machines=self._all_machines)
        every_s = IDLE_OVERVIEW_S
        try:
            seen.overview = await ask_overview(self._session, seen.online, request)
            if seen.figures.rounds or any(job.state in UNDER_WAY for job in seen.overview.jobs):
                every_s = OVERVIEW_EVERY_S
        except UnreachableError as error:
            every_s = RETRY_EVERY_S if seen.overview is None else OVERVIEW_EVERY_S
            seen.overview, seen.problem = None, str(error)
        self._overview_due = loop_time() + max(every_s, seen.members / ASKED_PER_S)

    async def _number_release(self, seen: Observed) -> None:
        if (release := seen.community.release) != self._numbered:
            self._numbered, seen.release_number = release, None
            with suppress(P2PNetError):  # it is then shown by its name alone
                seen.release_number = await _number_of(self._session, seen.community)


def _is_same(new: FiguresReply, old: FiguresReply) -> bool:
    """Whether nothing has happened on the node. A new charter or a member's failure is an event."""
    return (new.events, new.paused, new.rounds) == (old.events, old.paused, old.rounds)


async def _number_of(session: Session, community: Community) -> int | None:
    if community.charter is None or community.release is None:
        return None
    lists = await signed_lists.find(session, community.community_id)
    versions = await signed_lists.find_all(session, lists, community.charter)
    return next((each.number for each in numbered(versions) if each.is_current), None)


async def show(session: Session) -> tuple[dict[str, Any], list[str]] | None:
    """The community's state for `p2pnet status`, as JSON and as text; None outside one."""
    status = await CommunityState(session).read()
    if status is None:
        return None
    memory_bytes = status["cost"]["memory_bytes"] if status["cost"] else 0
    status["participation"] = await participation(session, memory_bytes)
    return status, [*_lines(status), *status["participation"]["warnings"]]


def _lines(status: dict[str, Any]) -> Iterator[str]:
    yield (
        f"Community {status['name']}: {counted(status['members'], 'member')} online, with "
        f"{status['trusted_online']} of {counted(status['trusted'], 'trusted node')}"
    )
    yield from (f"  {HEADINGS[topic]:10}{text}" for topic, text in status["text"].items())
    for number, line in enumerate(machine_lines(status["machines"])):
        yield f"  {'' if number else 'Machines':10}{line}"
