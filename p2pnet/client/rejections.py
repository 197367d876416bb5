"""Tells authors which of their datasets a governor has rejected, from the signed tombstones."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of, short
from p2pnet.base.tasks import call_each
from p2pnet.base.text import printable
from p2pnet.client.connection import online_trusted
from p2pnet.client.datasets import LIST_DATASETS_S
from p2pnet.client.session import Session
from p2pnet.errors import RemoteError
from p2pnet.records.datasets import open_drop
from p2pnet.v1.data_pb2 import ListDatasetsRequest
from p2pnet.v1.records_pb2 import DatasetDrop

SHOWN_FOR_MS = 30 * 24 * 3600 * 1000
CLOCK_SKEW_MS = 24 * 3600 * 1000


async def rejections(session: Session, author: KeyPair) -> list[dict[str, Any]]:
    """The last month's, newest first: {"dataset_id", "name", "at_ms", "are_chat_examples", "text"}.

    There are none outside a community, or while no trusted node answers.
    """
    if (community := await session.community()) is None:
        return []
    request, now_ms, rows = ListDatasetsRequest(rejected_of=author.public_key), wall_ms(), {}
    online = await online_trusted(session, community)
    for reply in (await call_each(session, online, request, LIST_DATASETS_S)).values():
        for signed in reply.dropped:
            with suppress(RemoteError):
                dataset_id, key = open_drop(signed)
                about, governor = DatasetDrop.FromString(signed.payload).rejection, peer_id_of(key)
                if not -CLOCK_SKEW_MS <= now_ms - about.rejected_at_ms <= SHOWN_FOR_MS:
                    continue
                day = datetime.fromtimestamp(about.rejected_at_ms / 1000, UTC).astimezone()
                who = community.names.get(governor) or short(governor)
                rows[dataset_id] = {
                    "dataset_id": dataset_id,
                    "name": about.name,
                    "at_ms": about.rejected_at_ms,
                    "are_chat_examples": about.are_chat_examples,
                    "text": printable(
                        f"The governor {who} rejected your contribution {about.name} on "
                        f"{day:%Y-%m-%d}. Ask them why: you can change it, and contribute again."
                    ),
                }
    return sorted(rows.values(), key=lambda row: -row["at_ms"])
