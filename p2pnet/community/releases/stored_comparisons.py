"""Keeps the counts of a release's comparison on a community's trusted nodes.

A comparison is made after its release, so it cannot be in the charter. A governor signs it in a
dataset descriptor, which the trusted nodes replicate, hand over, and list for every member.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.connection import online_trusted
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.errors import RemoteError, UsageError
from p2pnet.records.service import Service
from p2pnet.training.quality.comparison_text import (
    CHAT,
    QUESTION_KINDS,
    TASK_ROWS,
    summary_text,
)
from p2pnet.training.quality.paired_counts import PairedCounts
from p2pnet.v1.records_pb2 import Comparison, Dataset

logger = logging.getLogger(__name__)

_DIGEST_CHARS = 32


async def store(session: Session, governor: KeyPair, digest: str, row: Mapping[str, Any]) -> None:
    """Stores a result of `compare_replies`, in place of the governor's earlier one of that release.

    A failure is only logged: the release comes first.
    """
    fields = {key: row[key] for key in ("against", "drift", "worse")}
    for kind in filter(row.__contains__, (*QUESTION_KINDS, TASK_ROWS)):
        fields[kind] = {count: row[kind][count] for count in PairedCounts._fields}
    facts = Dataset(comparison=Comparison(model_digest=digest[:_DIGEST_CHARS], **fields))
    name = f"comparison-of-{facts.comparison.model_digest}"
    placeholder = Samples(np.zeros(1, np.int64), np.zeros(1, np.int64))
    try:
        dataset = await datasets.sign(governor, name, placeholder, facts)
        await datasets.upload(session, dataset, placeholder)
    except (RemoteError, UsageError) as error:
        logger.warning("`p2pnet releases` will not show this comparison: %s", error)
        return
    try:
        for other, _ in (await datasets.all_named(session, name)).values():
            if other.about.owner == governor.public_key and other.dataset_id != dataset.dataset_id:
                await datasets.drop(session, governor, other.dataset_id)
    except (RemoteError, UsageError) as error:
        logger.info("an earlier comparison stays until the next one: %s", error)


async def find(
    session: Session, versions: Sequence[Service], digests: Iterable[str]
) -> dict[str, dict[str, Any]]:
    """By model digest, the last comparison that a governor of any of these versions has stored."""
    wanted, found = {digest[:_DIGEST_CHARS]: digest for digest in digests}, {}
    if not wanted or (community := await session.community()) is None:
        return {}
    governors = {key for version in versions for key in version.governors}
    online = await online_trusted(session, community)  # releases are listed without them, too
    held, _ = await datasets.held_for_community(session, online)
    stored = (dataset.about for dataset, _ in held.values())
    for about in sorted(stored, key=lambda about: about.created_at_ms):
        digest = wanted.get(about.comparison.model_digest)
        if digest and about.owner in governors and (row := comparison_json(about.comparison)):
            found[digest] = row
    return found


def comparison_json(comparison: Comparison) -> dict[str, Any] | None:
    """A comparison as `p2pnet releases --json` prints it; None if its figures make no sense."""
    drift = comparison.drift if comparison.HasField("drift") else None
    row: dict[str, Any] = {
        "against": comparison.against,
        "drift": drift,
        "worse": list(comparison.worse),
    }
    kinds = [*QUESTION_KINDS, TASK_ROWS] if comparison.HasField("held_out") else [*QUESTION_KINDS]
    for kind in kinds:
        stored = getattr(comparison, kind)
        counts = PairedCounts(stored.asked, stored.before, stored.gained, stored.lost)
        if kind == TASK_ROWS and not (counts.asked and 0 <= counts.after <= counts.asked):
            return None
        row[kind] = counts.to_json()
    reasons = [*kinds, CHAT] if drift is None else [*kinds, CHAT, "drift"]
    if not (math.isfinite(drift or 0.0) and set(comparison.worse) <= set(reasons)):
        return None
    return row | {"text": summary_text(row)}
