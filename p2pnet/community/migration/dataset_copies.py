"""Has a community's trusted nodes fetch datasets from the nodes that held them before."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pnet.base.keys import short
from p2pnet.client.connection import raise_refusal
from p2pnet.client.datasets import ask_to_copy, held_by
from p2pnet.client.session import Session
from p2pnet.errors import RemoteError
from p2pnet.hops.refusals import CLOSED
from p2pnet.records.datasets import OpenDataset


async def copy_datasets(
    session: Session,
    sources: Sequence[str],
    trusted: Sequence[str],
    is_needed: Callable[[OpenDataset], bool],
) -> list[str]:
    """Copies the needed datasets of `sources` to `trusted`; describes those that none has got."""
    needed = [row for row in (await held_by(session, sources)).values() if is_needed(row[0])]
    return [why for row in needed if (why := await copy_dataset(session, *row, trusted))]


async def copy_dataset(
    session: Session,
    dataset: OpenDataset,
    holders: Sequence[str],
    trusted: Sequence[str],
    *,
    is_contribution: bool = False,
) -> str:
    """Returns "", or describes the dataset and why it was not copied.

    One trusted holder is enough, since trusted nodes replicate each other's datasets.
    """
    if any(peer in trusted for peer in holders):
        return ""
    why = "no trusted node is online"
    for peer in trusted:
        try:
            reply = await ask_to_copy(
                session, peer, dataset, holders, is_contribution=is_contribution
            )
            if not reply.HasField("dropped") and reply.refusal.code != CLOSED:  # or has expired
                raise_refusal(reply)
        except RemoteError as error:
            why = f"peer {short(peer)}: {error}"
        else:
            return ""
    return f"the dataset {dataset.about.name or dataset.dataset_id} ({why})"
