"""Moves a community's networks and datasets to its current trusted nodes.

Every step looks at what exists before it acts, so any governor can run it again after an
interruption. `p2pnet.community.migration.succession` makes the decisions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of
from p2pnet.base.waits import waiting
from p2pnet.client import names, ownership, submission
from p2pnet.client.connection import raise_refusal
from p2pnet.client.datasets import ask_to_copy, held_by
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.state_upload import LazyState, held_state
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.community.membership import communities
from p2pnet.community.migration import succession
from p2pnet.community.migration.closed_logs import copy_closed_logs
from p2pnet.community.migration.community_logs import ever_trusted, history_of, read_logs
from p2pnet.community.migration.dataset_copies import copy_datasets
from p2pnet.community.migration.handover import Handover
from p2pnet.community.migration.succession import Succession, latest_networks, manifest_of
from p2pnet.community.releases.release_datasets import delete_leftovers
from p2pnet.data.labels import NAMELESS
from p2pnet.errors import RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.log.entries import access_in, inherited_commits
from p2pnet.log.history import History
from p2pnet.log.jobs import begun, needs_reference, queue_digest, sign_job
from p2pnet.log.stored_networks import STORED, is_superseded
from p2pnet.records.charter import is_release
from p2pnet.records.community import Community
from p2pnet.records.community_history import CommunityHistory
from p2pnet.records.datasets import open_dataset, sign_dataset
from p2pnet.training import jobs
from p2pnet.training.commits import lost_states
from p2pnet.v1 import common_pb2, log_pb2

logger = logging.getLogger(__name__)

COMMAND = "`p2pnet charter migrate`"
ADOPTION_S, DECISION_POLL_S = 30.0, 0.5  # for the trusted nodes to learn of the decision
UNLOADING_S = 5.0
MISSING_SHOWN = 8


class _StateLostError(UnreachableError):
    """No live node has one of a commit's states."""


async def after_decision(
    session: Session, signer: KeyPair, charter_id: str
) -> list[dict[str, Any]] | None:
    """Migrates for the last signer of a decision; None if only somebody else can."""
    community = await session.policy()
    if community.community_id != charter_id or signer.peer_id not in community.governors:
        logger.warning("the networks stay stopped until a governor runs %s on a member", COMMAND)
        return None
    logger.warning("decided: moving the networks now; if this is interrupted, run %s", COMMAND)
    return await migrate(session, signer)


async def migrate(
    session: Session, governor: KeyPair, *, accept_loss: bool = False
) -> list[dict[str, Any]]:
    """Continues the ended networks of the local node's community on its trusted nodes.

    Returns a row for each, as `p2pnet charter migrate --json` prints them.

    Raises:
        UsageError: the local node is in no community.
        RemoteError: something could not be moved now, unless `accept_loss`. Everything else was.
    """
    community, charter = await communities.joined(session)
    history = await history_of(session, community)
    previous = history.trusted_by_generation().get(community.generation - 1, ())
    await _wait_for_trusted(session, (*community.trusted, *previous), charter.version)
    sources = await ever_trusted(session, history)
    missing: list[str] = []
    logs = await read_logs(session, community, sources, missing.append)
    missing += await Handover(session, community, history, sources).copy_withdrawals()
    with suppress(UnreachableError):  # everything else is then missing too
        community = await with_withdrawals(session, community)
    move = _Migration(session, governor, community, history, sources, logs)
    handover = Handover(session, community, history, sources)
    missing += await move.datasets()
    missing += await handover.copy(succession.last_reached(community, logs))
    missing += await copy_closed_logs(session, community, logs, sources)
    rows = []
    for each in move.plan:
        name = manifest_of(each.ended).name
        try:
            rows.append(row := await move.network(each))
        except (RemoteError, UsageError) as error:
            missing.append(f"the network {name} ({error})")
        else:
            if row["network_id"] is None:
                missing.append(f"the weights of {name}")
    release = community.release
    if release and not any(log.manifest and is_release(release, log.manifest) for log in logs):
        missing.append(f"the release {release.name}")
    _warn_of_missing_logs(charter.networks, logs)
    if missing and not accept_loss:
        raise RemoteError(
            f"the trusted nodes of {community.name} still lack {_listed(missing)}: run {COMMAND} "
            "to finish while any former ones are online, or with --accept-loss if that is gone "
            "for good"
        )
    if missing:
        logger.warning("%s goes on without %s", community.name, "; ".join(missing))
    await handover.finish()
    await delete_leftovers(session, governor)  # a node that has missed a pruning offers them
    return rows


def _listed(missing: Sequence[str]) -> str:
    more = len(missing) - MISSING_SHOWN
    return "; ".join(missing[:MISSING_SHOWN]) + (f"; and {more} more" if more > 0 else "")


async def _wait_for_trusted(session: Session, nodes: Sequence[str], version: int) -> None:
    """Waits a limited time until the live ones of `nodes` follow this version of the charter."""
    with waiting("the trusted nodes to learn of the decision"), suppress(TimeoutError):
        async with asyncio.timeout(ADOPTION_S):
            while any(  # noqa: ASYNC110
                member.capabilities.charter_version < version
                for member in await session.live_member_records()
                if member.peer_id in nodes
            ):
                await asyncio.sleep(DECISION_POLL_S)


def _warn_of_missing_logs(listed: Sequence[str], logs: Sequence[History]) -> None:
    known = {each for log in logs for each in log.lineage}
    if missing := [each for each in listed if each not in known]:
        logger.warning(
            "no online node has the log of %s, which the charter lists: if a former trusted node "
            "comes back, run %s", ", ".join(missing), COMMAND,
        )  # fmt: skip


class _Migration:
    """`sources` are the live nodes that are or were trusted, the current ones first."""

    def __init__(
        self,
        session: Session,
        governor: KeyPair,
        community: Community,
        history: CommunityHistory,
        sources: Sequence[str],
        logs: Sequence[History],
    ) -> None:
        self._session, self._governor, self._community = session, governor, community
        self._history, self._sources, self._logs = history, sources, logs
        self.trusted = [peer for peer in sources if peer in community.trusted]
        self.plan = succession.plan(community, logs, wall_ms())

    async def datasets(self) -> list[str]:
        """Copies the datasets that the charter and the networks need; describes missing ones."""
        session, community = self._session, self._community
        networks = latest_networks(community, self._logs)
        is_needed = partial(succession.needs_dataset, community, networks)
        if failures := await copy_datasets(session, self._sources, self.trusted, is_needed):
            return failures
        held = await held_by(session, self.trusted)
        required = succession.required_datasets(community, networks)
        known = held.keys() | community.replaced.keys()
        return [what for dataset_id, what in required.items() if dataset_id not in known]

    async def network(self, move: Succession) -> dict[str, Any]:
        """Submits a network's successor unless it exists, and completes its setup."""
        ended, successor = move.ended, move.successor
        assert ended.genesis is not None
        graph = from_json(ended.genesis.graph)
        row = {"name": graph.name, "predecessor": ended.network_id}
        if successor is not None:
            assert successor.genesis is not None
            network = await self._session.find(successor.network_id)
            step = int(successor.genesis.step)
        else:
            try:
                network, step = await self._submit(ended, graph)
            except _StateLostError:
                return row | {"network_id": None, "step": None, "resumed": False}
        await self._copy_names(ended, graph, network)
        is_resumed = False
        if successor is None or _is_untrained(successor):
            is_resumed = await self._resume_training(ended, network, step)
        await ownership.reclaim(self._session, ended.network_id)
        if successor is None and not is_resumed:
            await self._wait_until_stored(network)
        return row | {"network_id": network.network_id, "step": step, "resumed": is_resumed}

    async def _wait_until_stored(self, network: NetworkInfo) -> None:
        """Waits a limited time until a superseded network has made room for the next one."""
        if is_superseded(self._community, network.manifest):
            with suppress(TimeoutError):
                async with asyncio.timeout(UNLOADING_S):
                    while (await self._session.status(network)).state != STORED:  # noqa: ASYNC110
                        await asyncio.sleep(DECISION_POLL_S)
                    await asyncio.sleep(DECISION_POLL_S)  # for its hosts

    async def _resume_training(self, ended: History, network: NetworkInfo, step: int) -> bool:
        """Returns whether a job goes on."""
        statement: dict[str, Any] = succession.rest_of_training(ended, step)
        if "begin" in statement:
            await self._inherit_data(statement["begin"])
            await self._keep_in_queue(ended, statement["begin"])
        try:
            if "begin" in statement:
                await self._check_reference(network, statement["begin"])
            if statement:
                signed = sign_job(self._governor, network.network_id, wall_ms(), **statement)
                await jobs.write(self._session, network, signed)
        except UsageError as error:  # its data may be a dismissed governor's
            logger.warning("training does not resume, so run `p2pnet train` again: %s", error)
            return False
        return "begin" in statement

    async def _inherit_data(self, begin: log_pb2.JobBegin) -> None:
        """Signs a resigned governor's data again, since a job needs a current one's."""
        for signed in begin.descriptors:
            if not self._history.has_resigned(peer_id_of(signed.public_key)):
                continue
            old = open_dataset(signed)
            about = deepcopy(old.about)
            about.name = ""  # which still means the original
            new = sign_dataset(self._governor, about)
            raise_refusal(await ask_to_copy(self._session, self.trusted[0], new, self._sources))
            succession.replace_dataset(begin, old.dataset_id, new.dataset_id)
            signed.CopyFrom(new.signed)

    async def _keep_in_queue(self, ended: History, begin: log_pb2.JobBegin) -> None:
        """Has a job wait for the same one as before, whose data may have a new id by now."""
        if ahead := succession.jobs_ahead(ended, [move.ended for move in self.plan]):
            earlier = await self._session.find(manifest_of(ahead[0]).name)
            job = (await self._session.status(earlier)).job
            if job.HasField("begin"):
                begin.after.digest = queue_digest(begun(job.begin))

    async def _check_reference(self, network: NetworkInfo, begin: log_pb2.JobBegin) -> None:
        """Raises UsageError if a job would fail for lack of the weights from its start."""
        if not needs_reference(begin) or not begin.done:
            return
        if begin.after_step not in (await self._session.status(network)).job.kept:
            loss = begin.objective.kind or "rehearsal"
            raise UsageError(f"the weights that {loss} compares with could not be moved")

    async def _submit(self, ended: History, graph: CompiledGraph) -> tuple[NetworkInfo, int]:
        """Submits a successor from the newest commit whose states are all available."""
        *newer, (oldest, its_states) = succession.starting_points(ended)
        for step, states in newer:
            try:
                return await self._submit_from(ended, graph, step, states), step
            except _StateLostError:
                logger.warning(
                    "no online node has the weights of %s after step %d: trying an earlier commit",
                    graph.name, step,
                )  # fmt: skip
        return await self._submit_from(ended, graph, oldest, its_states), oldest

    async def _submit_from(
        self,
        ended: History,
        graph: CompiledGraph,
        step: int,
        states: Mapping[str, common_pb2.BlobRef],
    ) -> NetworkInfo:
        inherited = succession.inheritance(ended, graph, step, wall_ms())
        if (job := await self._job_to_move(ended, step)) is not None:
            inherited.job.CopyFrom(job)
        start = succession.run_start_to_move(ended, graph, step)
        if start is not None and await self._is_available(start):
            inherited.run_start.CopyFrom(start)
        return await submission.submit(
            self._session,
            graph,
            self._governor,
            self._downloads(graph, states),
            terms=succession.terms_of_successor(ended, len(self.trusted), wall_ms()),
            step=step,
            like=states,
            inherited=inherited,
            inherited_states={
                commit.step: self._downloads(graph, commit.states)
                for commit in inherited_commits(inherited)
            },
            after_upload=partial(self._check_not_continued, ended),
        )

    async def _job_to_move(self, ended: History, step: int) -> log_pb2.InheritedJob | None:
        """Like `succession.job_to_move`, without the commits that no online node has."""
        if ended.job is None:
            return None
        job = succession.job_to_move(ended, step)
        moved = {step}
        if job is not None:
            for commit in list(job.commits):
                if await self._is_available(commit):
                    moved.add(commit.step)
                else:
                    job.commits.remove(commit)
        if left := [str(commit.step) for commit in ended.job.kept if commit.step not in moved]:
            logger.warning(
                "%s moves without the weights that its job kept of step %s",
                manifest_of(ended).name, ", ".join(left),
            )  # fmt: skip
        return job

    async def _is_available(self, commit: log_pb2.Commit) -> bool:
        states = {vnode: self._on_sources(ref) for vnode, ref in commit.states.items()}
        return not await lost_states(self._session, states, "")

    def _downloads(
        self, graph: CompiledGraph, states: Mapping[str, common_pb2.BlobRef]
    ) -> submission.States:
        """Trained states are always read: if one is damaged, an earlier commit may be intact."""
        return {
            vnode: self._frozen(ref) if graph.is_frozen(vnode) else partial(self._fetch, ref)
            for vnode, ref in states.items()
        }

    def _frozen(self, ref: common_pb2.BlobRef) -> LazyState:
        state = held_state(self._session, ref, self._on_sources(ref).holders)
        return replace(state, read=partial(self._fetch, ref))

    def _on_sources(self, ref: common_pb2.BlobRef) -> common_pb2.BlobRef:
        """Names all sources as a state's holders: not all that hold it are in the log."""
        holders = sorted(self._sources, key=lambda peer: peer not in ref.holders)
        return common_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes, holders=holders)

    async def _fetch(self, ref: common_pb2.BlobRef) -> bytes:
        try:
            return await self._session.fetch(self._on_sources(ref), "")
        except UnreachableError as error:
            raise _StateLostError(str(error)) from None

    async def _check_not_continued(self, ended: History) -> None:
        """An upload may take long, and another governor may have been faster."""
        found = await self._session.look_up(manifest_of(ended).name)
        if found is not None and ended.network_id in found.lineage[1:]:
            raise UsageError("another governor is moving it right now")

    async def _copy_names(self, ended: History, graph: CompiledGraph, network: NetworkInfo) -> None:
        session = self._session
        old = NetworkInfo(ended.network_id, graph.name, "", (), 0, "", manifest=ended.manifest)
        access = graph.access if ended.access is None else access_in(ended.access)
        labels = await names.find(session, old, graph, access)
        if labels != NAMELESS and await names.find(session, network, graph) == NAMELESS:
            await names.keep(session, network.network_id, self._governor, labels)


def _is_untrained(successor: History) -> bool:
    """Whether nothing has been said about a successor's training yet."""
    assert successor.genesis is not None
    job, inherited = successor.job, successor.genesis.inherited.job
    return (job is None or job.signed == inherited.begin) and not successor.terms.signed
