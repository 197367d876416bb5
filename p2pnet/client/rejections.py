"""Tells authors which of their datasets a governor has rejected or withdrawn."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of, short
from p2pnet.base.tasks import call_each
from p2pnet.base.text import printable
from p2pnet.client.connection import online_trusted
from p2pnet.client.datasets import LIST_DATASETS_S
from p2pnet.client.session import Session
from p2pnet.errors import RemoteError
from p2pnet.records.datasets import open_drop
from p2pnet.v1.data_pb2 import ListDatasetsReply, ListDatasetsRequest
from p2pnet.v1.records_pb2 import DatasetDrop

SHOWN_FOR_MS = 30 * 24 * 3600 * 1000
CLOCK_SKEW_MS = 24 * 3600 * 1000


async def rejections(session: Session, author: KeyPair) -> list[dict[str, Any]]:
    """The last month's, newest first; none outside a community, or while no trusted node answers.

    Each has "dataset_id", "name", "state" (rejected or withdrawn), "at_ms", "are_chat_examples"
    and "text".
    """
    if (community := await session.community()) is None:
        return []
    request, now_ms, rows = ListDatasetsRequest(rejected_of=author.public_key), wall_ms(), {}
    online = await online_trusted(session, community)
    for reply in (await call_each(session, online, request, LIST_DATASETS_S)).values():
        for each in _deletions(reply):
            if -CLOCK_SKEW_MS <= now_ms - each.at_ms <= SHOWN_FOR_MS:
                keys = "dataset_id", "name", "state", "at_ms", "are_chat_examples"
                row = {key: getattr(each, key) for key in keys}
                rows[each.dataset_id] = row | {"text": each.text(community.names)}
    return sorted(rows.values(), key=lambda row: -row["at_ms"])


class _Deletion(NamedTuple):
    dataset_id: str
    name: str
    state: str
    at_ms: int
    are_chat_examples: bool
    governor: str
    is_partial: bool = False

    def text(self, names: Mapping[str, str]) -> str:
        day = datetime.fromtimestamp(self.at_ms / 1000, UTC).astimezone()
        who = names.get(self.governor) or short(self.governor)
        verb = "rejected" if self.state == "rejected" else "withdrew"
        what = f"{'examples of ' * self.is_partial}your contribution {self.name}"
        return printable(
            f"The governor {who} {verb} {what} on {day:%Y-%m-%d}. Ask them why: you can change "
            "it, and contribute again."
        )


def _deletions(reply: ListDatasetsReply) -> Iterator[_Deletion]:
    for signed in reply.dropped:
        with suppress(RemoteError):
            dataset_id, key = open_drop(signed)
            about = DatasetDrop.FromString(signed.payload).rejection
            yield _Deletion(
                dataset_id, about.name, "rejected", about.rejected_at_ms, about.are_chat_examples,
                peer_id_of(key),
            )  # fmt: skip
    for each in reply.withdrawals:
        yield _Deletion(
            each.dataset_id, each.name, "withdrawn", each.withdrawn_at_ms, each.are_chat_examples,
            each.governor, is_partial=bool(each.remainder),
        )  # fmt: skip
