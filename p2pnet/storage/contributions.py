"""Decides which datasets a community's trusted nodes store, and for how long. Sans-I/O.

A member's dataset is *pending* while the charter does not list it. Pending datasets expire, and
count against limits per owner, per IP group (since keys are free), and in total.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from p2pnet.base.keys import peer_id_of
from p2pnet.base.units import format_size
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses, original_of
from p2pnet.v1.data_pb2 import DatasetStatus

PENDING_MS = 30 * 86400 * 1000
PENDING_PER_MEMBER_MAX = 32
PENDING_PER_ADDRESS_MAX = 64  # a class behind one NAT contributes on the same day
PENDING_MAX = 1024
PENDING_SHARE = 8  # pending datasets get one part in this many of a node's storage
ACCEPTED_MAX = 2048


def new_status(
    community: Community, dataset: OpenDataset, ip_group: str, now_ms: int
) -> DatasetStatus:
    """The status of a dataset that is first seen now."""
    status = DatasetStatus(
        dataset_id=dataset.dataset_id,
        owner=peer_id_of(dataset.about.owner),
        size_bytes=dataset.about.size_bytes,
        ip_group=ip_group,
    )
    is_jobs_copy = not dataset.about.name and community.is_by_governor(dataset)
    if is_jobs_copy and dataset.about.has_more_sources:
        status.mix.extend(community.mix)
    review(community, status, dataset, now_ms)
    return status


def review(community: Community, status: DatasetStatus, dataset: OpenDataset, now_ms: int) -> None:
    """Updates a status for the current charter.

    A former governor's datasets stay, because networks need them: tokenizers are datasets.
    """
    status.by_governor |= community.is_by_governor(dataset)
    if status.dataset_id in community.mix:
        status.expires_at_ms = status.proposed_until_ms = 0
        status.was_listed = True
    elif status.by_governor:
        status.expires_at_ms = dataset.about.expires_at_ms
    elif not status.expires_at_ms:
        own = dataset.about.expires_at_ms
        status.expires_at_ms = own if now_ms < own < now_ms + PENDING_MS else now_ms + PENDING_MS


def inherit(remainder: DatasetStatus, whole: DatasetStatus) -> None:
    """Gives a remainder the terms of the dataset that it stands for."""
    remainder.was_listed |= whole.was_listed
    remainder.proposed_until_ms = whole.proposed_until_ms
    remainder.expires_at_ms = whole.expires_at_ms or remainder.expires_at_ms


def deleted_at_ms(status: DatasetStatus) -> int:
    """When a reviewed dataset expires; 0 for never. It outlasts a proposal to list it."""
    return status.expires_at_ms and max(status.expires_at_ms, status.proposed_until_ms)


def pending(community: Community, statuses: Iterable[DatasetStatus]) -> list[DatasetStatus]:
    """The members' datasets that the charter does not list."""
    listed = community.mix
    return [each for each in statuses if not (each.by_governor or each.dataset_id in listed)]


def states_of(
    datasets: Collection[OpenDataset], statuses: Statuses, mix: Collection[str]
) -> dict[str, str | None]:
    """What governors have done with each dataset that has a status, by id.

    It is "new", "proposed", "in_mix", "excerpt_in_mix" or "removed"; None for a governor's data
    that was never meant for the mix. What they do with an excerpt counts for its original too.
    """
    known = {each.dataset_id: each for each in datasets if each.dataset_id in statuses}
    with_excerpts = {name: [statuses[name]] for name in known}
    for name, dataset in known.items():
        if (original := original_of(dataset, statuses).dataset_id) != name and original in known:
            with_excerpts[original].append(statuses[name])

    def state_of(name: str) -> str | None:
        dataset, versions = known[name], with_excerpts[name]
        if any(each.dataset_id in mix for each in versions):
            return "in_mix" if name in mix else "excerpt_in_mix"
        if any(each.was_listed for each in versions):
            return "removed"
        if any(each.proposed_until_ms for each in versions):
            return "proposed"
        is_offered = dataset.is_from_page and not dataset.about.records.HasField("excerpt_of")
        return "new" if is_offered or not statuses[name].by_governor else None

    return {name: state_of(name) for name in known}


def why_over_member_limit(
    community: Community, others: Collection[DatasetStatus], new: DatasetStatus
) -> str:
    """Why a member may not add a pending dataset to the `others`; "" if it may."""
    limit = community.terms.member_data_bytes
    if not limit:
        return f"{community.name} takes no data from members: give it to a governor"
    rule = (
        f"a member of {community.name} may store {format_size(limit)} in up to "
        f"{PENDING_PER_MEMBER_MAX} datasets that are not in the training mix"
    )
    advice = "or ask a governor to `p2pnet propose --member-data SIZE`"
    if new.size_bytes > limit:
        return f"{rule}, and this has {format_size(new.size_bytes)}: register less, {advice}"
    # What has left the mix, such as last week's version of a member's examples, was accepted once.
    waiting = [each for each in others if not each.was_listed]
    own = [each for each in waiting if each.owner == new.owner]
    nearby = [each for each in waiting if each.ip_group == new.ip_group]
    for who, counted, count_max in (
        ("you have", own, PENDING_PER_MEMBER_MAX),
        ("members at your address have", nearby, PENDING_PER_ADDRESS_MAX),
    ):
        used = sum(each.size_bytes for each in counted)
        if used + new.size_bytes > limit or len(counted) >= count_max:
            return (
                f"{rule}, and {who} {format_size(used)} in {len(counted)}: `p2pnet data drop` "
                f"one, wait until one is accepted, {advice}"
            )
    return ""


def why_over_total(others: Collection[DatasetStatus], new: DatasetStatus, disk_bytes: int) -> str:
    """Why a node with this much storage has no room for one more pending dataset; "" if it has."""
    limit = disk_bytes // PENDING_SHARE
    used = sum(each.size_bytes for each in others)
    if used + new.size_bytes <= limit and len(others) < PENDING_MAX:
        return ""
    return (
        f"the space for datasets that are not in the training mix ({format_size(limit)}, in up to "
        f"{PENDING_MAX}) is full: ask a governor to accept or drop some"
    )


def why_not_dropped(community: Community, status: DatasetStatus, signer: str, now_ms: int) -> str:
    """Why `signer` may not delete a dataset; "" if it may."""
    if status.dataset_id in community.mix:
        return (
            f"it is in the training mix of {community.name}: a governor must first `p2pnet propose "
            f"--remove-data {status.dataset_id}`, unless its author wants `p2pnet data withdraw`"
        )
    if signer in community.trusted:  # it has deleted a copy together with its source
        return ""
    if signer in community.governors:
        is_colleagues = status.owner in community.governors and status.owner != signer
        return "only the governor who registered it can delete it" if is_colleagues else ""
    if signer != status.owner or status.by_governor:
        return "only a governor, or the member who contributed it, can delete a dataset"
    if now_ms < status.proposed_until_ms:
        return "a governor has proposed it for the training mix: use `p2pnet data withdraw`"
    return ""
