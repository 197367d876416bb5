"""Drops a dataset with the copies that jobs have made, and reports what is left of it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.errors import P2PNetError
from p2pnet.records.dataset_sources import copies_of, has_source
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1.data_pb2 import DatasetStatus

logger = logging.getLogger(__name__)


async def withdraw(session: Session, owner: KeyPair, name: str) -> dict[str, Any]:
    """Returns what `p2pnet data drop --json` prints. Raises as `datasets.drop`."""
    before, statuses = await with_timeout(stored_datasets(session))
    dataset = await with_timeout(datasets.drop(session, owner, name))

    def is_copy(copy: OpenDataset, source: OpenDataset) -> bool:
        mix = statuses.get(copy.dataset_id, DatasetStatus()).mix
        return source.dataset_id in mix or has_source(copy.about, source)

    copies = copies_of(dataset, (each for each, _ in before.values()), is_copy)
    if (await session.policy()).serves_strangers:  # a community's trusted nodes do this themselves
        await _drop_own_job_copies(session, owner, copies)
    after, _ = await with_timeout(stored_datasets(session))
    return {
        "name": name,
        "copies": [
            {
                "dataset_id": copy.dataset_id,
                "name": copy.about.name,
                "dropped": copy.dataset_id not in after,
            }
            for copy in copies
        ],
        "releases": await _releases(session, [dataset, *copies]),
    }


async def _drop_own_job_copies(
    session: Session, owner: KeyPair, copies: Sequence[OpenDataset]
) -> None:
    for copy in copies:
        if copy.about.name or copy.about.owner != owner.public_key:
            continue
        try:
            await with_timeout(datasets.drop(session, owner, copy.dataset_id))
        except P2PNetError as error:
            logger.warning("%s", error)


async def _releases(session: Session, data: Sequence[OpenDataset]) -> list[str] | None:
    """The community's releases that were trained on any of this data; None if that is unknown."""
    from p2pnet.community.releases.release_list import trained_on

    community = await session.community()
    if community is None or community.release is None:
        return []
    try:
        find = trained_on
        numbers = await with_timeout(find(session, community.community_id, data))
    except P2PNetError as error:
        logger.warning("cannot tell which releases learned from it: %s", error)
        return None
    return [f"{community.name}@v{number}" for number in numbers]
