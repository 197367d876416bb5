"""Lists the stored datasets, with their authors, and what a community has decided about each."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.client import datasets
from p2pnet.client.machine_names import authors_of
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.data.dataset_json import dataset_json
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses, original_of
from p2pnet.storage.contributions import deleted_at_ms, states_of


async def list_rows(session: Session, *, internal: bool = False) -> list[dict[str, Any]]:
    """Returns the stored datasets, each as `p2pnet data list --json` prints it."""
    rows = await rows_by_id(session, *await datasets.stored_datasets(session))
    return [row for row in rows.values() if internal or not row["internal"]]


async def row_of(session: Session, dataset: OpenDataset, holders: Sequence[str]) -> dict[str, Any]:
    """Describes one dataset like `list_rows`."""
    held, statuses = await datasets.held_by_trusted(session, await session.policy())
    held[dataset.dataset_id] = dataset, list(holders)
    return (await rows_by_id(session, held, statuses))[dataset.dataset_id]


async def rows_by_id(
    session: Session, held: datasets.Held, statuses: Statuses
) -> dict[str, dict[str, Any]]:
    """Describes datasets. In a community they must be all, since each has a state among them."""
    found, community = [dataset for dataset, _ in held.values()], await session.community()
    authors, rows = await authors_of(session, found, statuses), {}
    mix = (await with_withdrawals(session, community)).mix if community and statuses else {}
    states = states_of(found, statuses, mix)
    for name, (dataset, holders) in held.items():
        author = authors[original_of(dataset, statuses).author]
        rows[name] = dataset_json(dataset, holders) | {
            "author": author.peer_id,
            "author_name": author.name or None,
            "author_node": author.node or None,
            "internal": dataset.is_internal,
        }
        if community is not None and name in statuses:
            rows[name] |= {
                # A member must not be able to hide data from the governors.
                "internal": dataset.is_internal and statuses[name].by_governor and name not in mix,
                "community": community.name,
                "by_governor": community.is_by_governor(dataset),
                "state": states[name],
                "in_mix": name in mix,
                "weight": mix.get(name),
                "expires_at_ms": None if name in mix else deleted_at_ms(statuses[name]) or None,
            }
    return rows
