"""Proposals that change a community's training mix."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.redaction import public_name
from p2pnet.base.text import counted
from p2pnet.base.units import format_size
from p2pnet.client import datasets
from p2pnet.client.connection import online_trusted
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.community.charters import open_proposals
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.charters.left_out import Without, are_versions, leave_out, split_without
from p2pnet.community.charters.open_proposals import MixRequest
from p2pnet.community.membership.trusted_overview import UNDER_WAY, ask_overview
from p2pnet.data.corpora import TEXT_PREFIX
from p2pnet.data.mixtures import split_weight
from p2pnet.data.references import parse_reference
from p2pnet.data.stored_records import holds_records
from p2pnet.errors import NotFoundError, UnreachableError, UsageError
from p2pnet.inspection.dataset_listing import rows_by_id
from p2pnet.records.community import Community
from p2pnet.records.datasets import PART_BYTES_MAX, PARTS_MAX, OpenDataset
from p2pnet.records.excerpts import original_of
from p2pnet.records.manifest import is_network_id
from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData
from p2pnet.v1.orchestrator_pb2 import OverviewRequest

logger = logging.getLogger(__name__)


def check_options(
    state: Governed, train_on: Sequence[str] | None, member_data_bytes: int | None
) -> None:
    """Raises UsageError for options that do not suit the charter."""
    if train_on is not None and state.community is not None:
        raise UsageError(
            "a community trains on its mix and on its governors' data: change the mix with "
            "--add-data and --remove-data"
        )
    if not 0 <= (member_data_bytes or 0) <= PARTS_MAX * PART_BYTES_MAX:
        most = format_size(PARTS_MAX * PART_BYTES_MAX)
        raise UsageError(f"a member's limit for data is from 0 to {most}")


async def mix_changes(
    session: Session,
    governor: KeyPair,
    state: Governed,
    add: Sequence[str],
    remove: Sequence[str],
    lapse_ms: int,
) -> MixRequest | None:
    """A new proposal's changes of the mix, with those that its governor has already proposed.

    Trusted nodes keep its datasets until it lapses.

    Raises:
        UsageError: the charter is not a community's, or a dataset is ambiguous or not in the mix.
        NotFoundError: no trusted node has a dataset.
    """
    if not (add or remove):
        return None

    if (community := state.community) is None:
        raise UsageError("only a community has a training mix: use --train-on for this charter")
    joined = await session.community()
    if joined is None or joined.community_id != community.community_id:
        raise UsageError(f"the datasets of {community.name} are found on its members: join it")
    community = await with_withdrawals(session, community)
    mix = await _accumulated_mix(session, governor, state, community, lapse_ms)
    proposed: dict[str, float] = {}  # also in proposals that do not accumulate
    for each in open_proposals.signed_by(state, governor.public_key, wall_ms()):
        proposed |= open_proposals.proposed_mix_changes(state, each)
    proposed = community.without_withdrawn(proposed)
    listed = community.mix | proposed
    named = [await _listed_id(session, community, listed, name) for name in remove]
    for name in named:
        mix.pop(name, None)
    if any(name in community.mix for name in named):
        await _warn_of_running_jobs(session, community)
    for chosen, weight in [split_weight(ref) for ref in add]:
        ref, without = split_without(chosen)
        dataset = await _stored(session, governor, ref)
        if not community.accepts(dataset) and dataset.dataset_id not in ref:
            logger.warning(
                "%s means the dataset %s: check that you have read this one, since a member can "
                "give its name to other data", dataset.about.name, dataset.dataset_id,
            )  # fmt: skip
        if without != Without() or dataset.dataset_id not in mix:
            dataset = await leave_out(session, governor, dataset, without)
        await datasets.keep_for_proposal(session, community, dataset, wall_ms() + lapse_ms)
        inherited = 1.0
        for other in await _other_versions(session, proposed | mix, dataset):
            named.append(other.dataset_id)
            if other.dataset_id in mix:
                inherited = mix.pop(other.dataset_id)
                logger.warning(
                    "%s replaces %s, another version of the same member's examples",
                    dataset.about.name, other.about.name,
                )  # fmt: skip
        mix[dataset.dataset_id] = weight or inherited
        named.append(dataset.dataset_id)
    if earlier := open_proposals.mix_changes(community.mix, mix).keys() - named:
        logger.warning(
            "this proposal includes %s of the mix that you have already signed",
            counted(len(earlier), "change"),
        )
    wanted = {name: mix.get(name, 0.0) for name in named}
    wanted |= {whole: wanted[rest] for whole, rest in community.replaced.items() if rest in wanted}
    # Since the changes are relative to the charter, they also take out what was withdrawn.
    return MixRequest(open_proposals.mix_changes(community.signed_mix, mix), wanted)


async def _warn_of_running_jobs(session: Session, community: Community) -> None:
    try:
        online = await online_trusted(session, community)
        jobs = (await ask_overview(session, online, OverviewRequest())).jobs
    except UnreachableError:  # without trusted nodes, no job runs
        return
    for name in (job.name for job in jobs if job.state in UNDER_WAY):
        logger.warning(
            "the job of %s goes on with the data that it began with: `p2pnet stop %s` ends it",
            name, name,
        )  # fmt: skip


async def _accumulated_mix(
    session: Session, governor: KeyPair, state: Governed, community: Community, lapse_ms: int
) -> dict[str, float]:
    """The mix, as the governor's open proposal would change it."""
    earlier = open_proposals.accumulating(state, governor.public_key, wall_ms())
    if earlier is None:
        return community.mix
    signed = open_proposals.proposed_mix_changes(state, earlier)
    proposed = community.without_withdrawn(open_proposals.changed_mix(community.signed_mix, signed))
    changes = open_proposals.mix_changes(community.mix, proposed)
    held, _ = await datasets.held_by_trusted(session, community)
    for name in sorted(changes.keys() - community.mix):
        if name in held:
            await datasets.keep_for_proposal(
                session, community, held[name][0], wall_ms() + lapse_ms
            )
        else:
            logger.warning("no online trusted node has %s, so this proposal leaves it out", name)
            del changes[name]
    return open_proposals.changed_mix(community.mix, changes)


async def _other_versions(
    session: Session, mix: dict[str, float], dataset: OpenDataset
) -> list[OpenDataset]:
    """The datasets in a mix that an excerpt, or a contribution from the chat page, replaces."""
    if not holds_records(dataset.about):
        return []
    held, statuses = await stored_datasets(session)
    original = original_of(dataset, statuses)
    others = (held[name][0] for name in mix if name in held and name != dataset.dataset_id)
    return [other for other in others if are_versions(original_of(other, statuses), original)]


async def _listed_id(
    session: Session, community: Community, mix: dict[str, float], name: str
) -> str:
    """Resolves a name among the listed datasets. An id also works for one that is lost."""
    if (name := name.removeprefix(MEM_SCHEME)) in mix:
        return name
    held, _ = await datasets.held_by_trusted(session, community, name)
    listed = [dataset_id for dataset_id in mix if dataset_id in held]
    if not listed:
        raise UsageError(f"{name!r} is not in the training mix: `p2pnet data list` shows what is")
    if len(listed) > 1:
        raise UsageError(
            f"several datasets are named {name!r}: use an id, one of {', '.join(listed)}"
        )
    return listed[0]


async def _stored(session: Session, governor: KeyPair, ref: str) -> OpenDataset:
    """Looks up a dataset; a governor's file is first registered, under the file's name."""
    data = await asyncio.to_thread(TrainingData, ref)
    await data.locate(session)
    if data.stored_name is None:
        name = PurePath(public_name(parse_reference(ref).place.removeprefix(TEXT_PREFIX))).stem
        logger.warning("registering %s as the dataset %s", ref, name)
        return await data.register(session, governor, name)
    if data.is_sliced:
        raise UsageError(f"{ref}: the mix has whole datasets: leave out the range")
    if (dataset := await datasets.find(session, data.stored_name)) is None:
        if is_network_id(data.stored_name):
            raise NotFoundError(
                "that dataset is no longer stored, as when its author has replaced or withdrawn "
                "it: review the present contributions"
            )
        raise NotFoundError(
            f"{ref!r} is neither a file nor a dataset of `p2pnet data list`; a weight is written "
            "as 'DATASET#weight=2'"
        )
    return dataset


def added_by(proposal: dict[str, Any]) -> list[str]:
    """The ids of the datasets that a proposal, as `proposals` prints it, adds to a charter."""
    change = proposal["changes"].get("datasets", {"is": (), "would_be": ()})
    return [name for name in change["would_be"] if name not in (change["is"] or ())]


async def describe(session: Session, proposals: Sequence[dict[str, Any]]) -> None:
    """Adds `data` to a community's proposals: each new dataset by id, or None if nobody has it."""
    community = await session.community() if any(map(added_by, proposals)) else None
    if community is None:
        return
    try:
        rows = await rows_by_id(session, *await datasets.held_by_trusted(session, community))
    except UnreachableError as error:  # governors must be able to replace those nodes
        logger.warning("the proposed data cannot be shown: %s", error)
        rows = {}
    for proposal in proposals:
        if proposal["name"] == community.name and (added := added_by(proposal)):
            proposal["data"] = {name: rows.get(name) for name in added}
