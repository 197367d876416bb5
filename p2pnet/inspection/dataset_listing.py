"""Lists the stored datasets, with what a community has decided about each."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.client import datasets
from p2pnet.client.names import is_of_network
from p2pnet.client.session import Session
from p2pnet.data.dataset_json import dataset_json
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.storage.contributions import deleted_at_ms
from p2pnet.v1 import data_pb2


async def list_rows(session: Session) -> list[dict[str, Any]]:
    """Returns the stored datasets, each as `p2pnet data list --json` prints it.

    Networks' class names are left out, but a member cannot hide data from governors that way.
    """
    if not isinstance(community := await session.policy(), Community):
        found = (await datasets.kept(session)).values()
        return [dataset_json(*row) for row in found if not is_of_network(row[0])]
    held, statuses = await datasets.held_by_trusted(session, community)
    if statuses is None:
        raise datasets.no_trusted_error(community)
    return [
        _row(community, dataset, holders, statuses[name])
        for name, (dataset, holders) in held.items()
        if not (is_of_network(dataset) and statuses[name].by_governor)
    ]


def _row(
    community: Community,
    dataset: OpenDataset,
    holders: Sequence[str],
    status: data_pb2.DatasetStatus,
) -> dict[str, Any]:
    weight = community.mix.get(dataset.dataset_id)
    return dataset_json(dataset, holders) | {
        "community": community.name,
        "by_governor": community.is_by_governor(dataset),
        "in_mix": weight is not None,
        "weight": weight,
        "expires_at_ms": None if weight else deleted_at_ms(status) or None,
    }


async def row_of(session: Session, dataset: OpenDataset, holders: Sequence[str]) -> dict[str, Any]:
    """Describes one dataset like `list_rows`."""
    if isinstance(community := await session.policy(), Community):
        _, statuses = await datasets.held_by_trusted(session, community, dataset.dataset_id)
        if statuses and dataset.dataset_id in statuses:
            return _row(community, dataset, holders, statuses[dataset.dataset_id])
    return dataset_json(dataset, holders)
