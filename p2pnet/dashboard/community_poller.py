"""Polls a member's community into the view model. Outside one, there is only `no_community`.

`community` comes from the local node alone, so the page opens on it at once. The other parts need
peers: `community/decisions`, `/networks`, `/trainers`, `/data`, `/withdrawn_weights` and
`/timeline`. While one of these cannot be updated it keeps its value, and `problem/community/NAME`
says why. `community/state` is what `p2pnet status` prints.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import ask_each
from p2pnet.client import datasets
from p2pnet.client.network_lookup import describe
from p2pnet.client.networks import runs_in
from p2pnet.client.replicated_logs import find_logs, read_replicated_logs
from p2pnet.client.session import Session
from p2pnet.client.signed_lists import find_names
from p2pnet.client.withdrawals import with_withdrawals, withdrawals
from p2pnet.community.charters import charters
from p2pnet.community.membership import communities, credits
from p2pnet.community.membership.trusted_overview import UNDER_WAY
from p2pnet.community.releases import stored_comparisons, withdrawn_weights
from p2pnet.dashboard import community_view
from p2pnet.dashboard.community_state import CommunityState
from p2pnet.dashboard.local_view import REST, pick, repeat
from p2pnet.dashboard.view_model import jobs_shown
from p2pnet.dashboard.watcher import Board
from p2pnet.data.dataset_json import dataset_json
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.inspection.job_timeline import job_timeline, timeline_json
from p2pnet.records.charter import is_release
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses, original_of
from p2pnet.records.member_keys import user_of
from p2pnet.records.release_numbers import numbered
from p2pnet.storage.contributions import states_of
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.records_pb2 import Release

LOCAL_EVERY_S = 2.0
INPUTS_EVERY_S = 0.5
DECISIONS_EVERY_S = 10.0
CONTRIBUTORS_EVERY_S = 60.0  # unless a commit or a decision has changed them
TIMELINE_EVERY_S = 10.0
FETCH_S = 60.0
NO_TRUSTED = "no trusted node can be reached"


class CommunityPoller:
    """Fills the community's parts of a board.

    Args:
        actions_done: counts the user's actions, after each of which peers are asked at once.
        on_withdrawal: is told regularly when accepted data was last withdrawn.
    """

    def __init__(
        self,
        session: Session,
        board: Board,
        actions_done: Callable[[], int] = lambda: 0,
        on_withdrawal: Callable[[int], None] = lambda at_ms: None,
    ) -> None:
        self._actions_done, self._on_withdrawal = actions_done, on_withdrawal
        self._session, self._board = session, board
        self._community: Community | None = None
        self._replaced: Mapping[str, str] = {}  # as the trusted nodes have last said
        self._withdrawn = 0  # datasets so far
        self._me = ""
        self._weights_read_for: object = None
        self._closed: dict[str, Signed] = {}  # the manifests of cancelled releases, by network id

    async def run(self, *, with_timeline: bool = False) -> None:
        """Polls until cancelled."""
        board = self._board
        parts = (
            ("decisions", self._decisions, self._actions_done, DECISIONS_EVERY_S),
            ("networks", self._networks, lambda: board.get("networks"), CONTRIBUTORS_EVERY_S),
            ("trainers", self._trainers, self._commits, CONTRIBUTORS_EVERY_S),
            ("data", self._data, self._data_inputs, CONTRIBUTORS_EVERY_S),
            ("withdrawn_weights", self._withdrawn_weights, self._actions_done, DECISIONS_EVERY_S),
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(repeat(self._poll_local_node))
            group.create_task(repeat(self._poll_state))
            for part in parts:
                group.create_task(self._keep_current(*part))
            if with_timeline:
                await self._keep_current("timeline", self._timeline, tuple, TIMELINE_EVERY_S)

    async def _poll_local_node(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            began = now()
            self._me = self._me or (await self._session.info()).peer_id
            community = self._community = await self._session.community()
            self._board.put("community", community and await self._summary(community))
            self._board.put("no_community", community is None or None)
            await asyncio.sleep(max(LOCAL_EVERY_S, REST * (now() - began)))

    async def _poll_state(self) -> None:
        state, read_for = CommunityState(self._session), self._job_states()
        while True:
            if (jobs := self._job_states()) != read_for:  # else it could be idle for minutes
                state, read_for = CommunityState(self._session), jobs
            self._board.put("community/state", await state.read())
            await asyncio.sleep(LOCAL_EVERY_S)

    def _job_states(self) -> dict[str, str]:
        own = self._board.get("community/networks") or ()
        shown = filter(None, (self._board.get(f"network/{each}") for each in own))
        return {each["id"]: each["training"]["state"] for each in shown if each["training"]}

    async def _keep_current(
        self,
        name: str,
        fetch: Callable[[Community], Awaitable[object]],
        inputs: Callable[[], object],
        every_s: float,
    ) -> None:
        """Fetches a part periodically, and sooner when the charter or its `inputs` change."""
        now = asyncio.get_running_loop().time
        fetched_for, due_at = None, 0.0
        while True:
            community, began = self._community, now()
            if community and community.charter:
                current = community.charter.payload, inputs()
                if current != fetched_for or began >= due_at:
                    is_done = await self._fetch(f"community/{name}", fetch(community))
                    fetched_for, due_at = current, now() + (every_s if is_done else LOCAL_EVERY_S)
            await asyncio.sleep(max(INPUTS_EVERY_S, min(every_s, REST * (now() - began))))

    async def _fetch(self, part: str, value: Awaitable[object]) -> bool:
        problem = None
        try:
            async with asyncio.timeout(FETCH_S):
                self._board.put(part, await value)
        except (P2PNetError, TimeoutError) as error:
            problem = str(error) or "peers do not answer in time"
        self._board.put(f"problem/{part}", problem)
        return problem is None

    # The parts

    async def _summary(self, community: Community) -> dict[str, Any]:
        known: dict[str, Any] = {"id": community.community_id, "name": community.name}
        present = {each.peer_id for each in await self._session.present_member_records()}
        known["trusted_offline"] = len(set(community.trusted) - present)
        # A node learns of its ban before the trusted nodes seem to be gone, so this is read last.
        known["refused"] = (await self._session.info()).why_refused
        if community.charter is None:
            return known | {"found": False}
        community = replace(community, replaced=self._replaced)
        live = await self._session.live_member_records()
        row = await communities.invite(self._session)
        invitation = pick(row, "link scope private") | {"join": community_view.join_command(row)}
        return known | invitation | community_view.summary_of(community, live, self._me, wall_ms())

    async def _decisions(self, community: Community) -> dict[str, Any]:
        state = await charters.find_charter(self._session, community.community_id)
        versions = await charters.versions_of(self._session, state)
        decided = numbered(versions)[::-1]
        pruned = await self._pruned([each.release for each in decided if not each.is_current])
        releases = [
            community_view.release_of(row)
            | pick(row, "proposed_at_ms why number current")
            | {"pruned": row["network_id"] in pruned}
            for row in map(charters.release_json, decided)
        ]
        proposals = list(map(community_view.proposal_of, charters.proposals_json(state)))
        shown = releases + [each["release"] for each in proposals if each["release"]]
        digests = (release["model_digest"] for release in shown)
        compared = await stored_comparisons.find(self._session, versions, digests)
        for release in shown:
            if comparison := compared.get(release["model_digest"]):
                release["comparison"] = comparison["text"]
                release["counts"] = community_view.counts_of(comparison)
        has_new_data = community_view.has_new_data(versions)
        return {"releases": releases, "proposals": proposals, "has_new_data": has_new_data}

    async def _pruned(self, releases: Sequence[Release]) -> set[str]:
        """The network ids of those that are pruned. A closed log is read only once."""
        closed = await find_logs(self._session, closed=True) if releases else {}
        names = {release.name for release in releases}
        new = {
            key: closed[key] for key in closed.keys() - self._closed if closed[key].name in names
        }
        for log in await read_replicated_logs(self._session, new):
            if log.manifest is not None and log.closing is not None:
                self._closed[log.network_id] = log.manifest
        self._closed = {key: self._closed[key] for key in closed.keys() & self._closed}
        manifests = self._closed.values()
        return {each.network_id for each in releases if any(is_release(each, m) for m in manifests)}

    async def _withdrawn_weights(self, community: Community) -> Any:
        """This reads all logs, so it is repeated only after a change."""
        withdrawn = await withdrawals(self._session)
        self._withdrawn = len(withdrawn)
        if accepted := [each for each in withdrawn if each.was_accepted]:
            self._on_withdrawal(accepted[-1].withdrawn_at_ms)
        networks = self._board.get("community/networks"), self._job_states()
        inputs = len(withdrawn), community.release, self._actions_done(), networks
        if inputs == self._weights_read_for:
            return self._board.get("community/withdrawn_weights")
        found = await withdrawn_weights.find_affected(self._session, community, withdrawn)
        self._weights_read_for = inputs
        return [each.to_json() | {"current": each.is_current} for each in found]

    async def _networks(self, community: Community) -> list[str] | None:
        """The ids of its current networks. Anybody can name a network like one of them."""

        async def is_own(network_id: str) -> bool:
            network = await self._session.look_up(network_id)
            return network is not None and runs_in(community, network)

        if (listed := self._board.get("networks")) is None:
            return None
        own = [each for each in listed if await is_own(each)]
        if not own and not await ask_each(community.trusted, partial(describe, self._session)):
            raise UnreachableError(NO_TRUSTED)
        return own

    def _commits(self) -> dict[str, int | None] | None:
        """The committed step of each network that may have been trained; None where unknown."""
        if (own := self._board.get("community/networks")) is None:
            return None
        shown = {each: self._board.get(f"network/{each}") for each in own}
        return {
            each: network and network["committed_step"]
            for each, network in shown.items()
            if network is None or network["trainable"]
        }

    async def _trainers(self, community: Community) -> dict[str, Any]:
        return community_view.trainers_of(await credits.community_credits(self._session), self._me)

    async def _timeline(self, community: Community) -> dict[str, Any] | None:
        """That of the running job, or else of the last one, which is fetched only once."""
        jobs = jobs_shown(self._board.get("community/state"))
        if not jobs:
            return None
        job = next((each for each in jobs if each["state"] == "running"), jobs[0])
        about, known = pick(job, "network_id state step"), self._board.get("community/timeline")
        if known and job["state"] not in UNDER_WAY and about.items() <= known.items():
            return dict(known)
        network = await self._session.find(job["network_id"])
        return about | (timeline_json(await job_timeline(self._session, network, spans=True)) or {})

    def _proposed_data(self) -> list[str]:
        proposals = (self._board.get("community/decisions") or {}).get("proposals", ())
        return [each for proposal in proposals for each in proposal["added_data"]]

    def _data_inputs(self) -> object:
        return self._proposed_data(), self._actions_done(), self._withdrawn

    async def _data(self, community: Community) -> dict[str, Any]:
        """The datasets in the training mix and in open proposals, and their originals, by id."""
        if not (wanted := [*community.mix, *self._proposed_data()]):
            return {}
        community = await with_withdrawals(self._session, community)
        wanted = list(community.without_withdrawn(dict.fromkeys(wanted, 1.0)))
        held, statuses = await datasets.held_by_trusted(self._session, community)
        listed = (held[each][0] for each in wanted if each in held)
        originals = {original_of(each, statuses).dataset_id for each in listed}
        wanted += sorted(originals.intersection(held).difference(wanted))
        described = await _describe(self._session, wanted, held, statuses)
        self._replaced = community.replaced
        return described


async def waiting_datasets(session: Session, *, or_removed: bool = False) -> list[dict[str, Any]]:
    """The contributions that have never been in the training mix, even in part, oldest first.

    Args:
        or_removed: those follow that a governor has removed, and could accept again.
    """
    if (community := await session.community()) is None:
        return []
    held, statuses = await datasets.held_by_trusted(session, community)
    found = sorted((dataset for dataset, _ in held.values()), key=lambda it: it.about.created_at_ms)
    states = states_of(found, statuses, (await with_withdrawals(session, community)).mix)
    waiting = [
        each.dataset_id
        for each in found
        if states[each.dataset_id] in ("new", "proposed")
        if original_of(each, statuses).dataset_id == each.dataset_id
    ]
    removed = _removed(found, statuses, states) if or_removed else []
    described = await _describe(session, waiting + removed, held, statuses)
    return [{"id": name, **row, "is_removed": name in removed} for name, row in described.items()]


def _removed(
    oldest_first: Sequence[OpenDataset], statuses: Statuses, states: Mapping[str, str | None]
) -> list[str]:
    """Of each contribution whose versions and excerpts are all removed, the newest whole one."""
    versions = defaultdict[str, list[str]](list)
    rows = [(each.dataset_id, original_of(each, statuses)) for each in oldest_first]
    for name, original in sorted(rows, key=lambda row: row[0] == row[1].dataset_id):
        if states[name]:
            key = original.author if original.are_chat_examples else original.dataset_id
            versions[key].append(name)
    return [ids[-1] for ids in versions.values() if all(states[it] == "removed" for it in ids)]


async def _describe(
    session: Session, wanted: list[str], held: datasets.Held, statuses: Statuses
) -> dict[str, Any]:
    """Looks up the contributors' names for `community_view.datasets_of`."""
    found = {each: dataset_json(*held[each]) for each in wanted if each in held}
    for name, row in found.items():
        row["owner"], original, _ = original_of(held[name][0], statuses)
        row.pop("excerpt_of", None)
        if original != name:
            row["excerpt_of"] = original
    owners = {row["owner"] for row in found.values()}
    members = (
        MemberRecord.FromString(row.member_record.payload) for row in await session.members()
    )
    nodes = {user_of(each.peer_id, each.capabilities.user): each.peer_id for each in members}
    names = await find_names(session, sorted(nodes[key] for key in owners & nodes.keys()))
    return community_view.datasets_of(wanted, found, nodes, names)
