"""Keeps the counts of a release's comparison on a community's trusted nodes.

Earlier versions refuse a charter with new fields. So the counts are the `source` of a dataset
without content, which a governor signs and names after the release's digest.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.errors import RemoteError, UsageError
from p2pnet.records.datasets import COMPARISON_PREFIX
from p2pnet.records.service import Service
from p2pnet.training.quality.comparison_text import (
    QUESTION_KINDS,
    TASK_ROWS,
    is_only_held_out,
    summary_text,
)
from p2pnet.training.quality.paired_counts import PairedCounts

logger = logging.getLogger(__name__)

_SOURCE_START = "comparison:1 "
_DIGEST_CHARS_NAMED = 32
_STORED_COUNT_MAX = 10**7


async def store(session: Session, governor: KeyPair, digest: str, row: Mapping[str, Any]) -> None:
    """Stores a result of `compare_replies`. A failure is only logged: the release comes first."""
    fields = {key: row[key] for key in ("against", "drift", "worse")}
    # Earlier versions skip a comparison that lacks their kinds, which they would show as empty.
    kinds = [TASK_ROWS] if is_only_held_out(row) else [*QUESTION_KINDS, TASK_ROWS]
    for kind in filter(row.__contains__, kinds):
        fields[kind] = [row[kind][count] for count in PairedCounts._fields]
    nothing = Samples(np.zeros(1, np.int64), np.zeros(1, np.int64))
    try:
        source = _SOURCE_START + json.dumps(fields)
        dataset = await datasets.sign(governor, _name(digest), nothing, source)
        await datasets.upload(session, dataset, nothing)
    except (RemoteError, UsageError) as error:
        logger.warning("`p2pnet releases` will not show this comparison: %s", error)


async def find(
    session: Session, versions: Sequence[Service], digests: Iterable[str]
) -> dict[str, dict[str, Any]]:
    """By model digest, the last comparison that a governor of any of these versions has stored."""
    wanted, found = {_name(digest): digest for digest in digests}, {}
    if not wanted or (community := await session.community()) is None:
        return {}
    governors = {key for version in versions for key in version.governors}
    held, _ = await datasets.held_by_trusted(session, community)
    stored = (dataset.about for dataset, _ in held.values())
    for about in sorted(stored, key=lambda about: about.created_at_ms):
        if about.name in wanted and about.owner in governors:
            with suppress(ValueError, LookupError, TypeError):  # a later version's
                found[wanted[about.name]] = _parse(about.source)
    return found


def _parse(source: str) -> dict[str, Any]:
    fields = json.loads(source.removeprefix(_SOURCE_START))
    row = {key: fields[key] for key in ("against", "drift", "worse")}
    json.dumps(row, allow_nan=False)  # browsers could not read it
    kinds = list(QUESTION_KINDS)
    if TASK_ROWS in fields:
        counts = PairedCounts(*fields[TASK_ROWS])
        if not (counts.asked and 0 <= counts.after <= counts.asked):
            raise ValueError("the counts are no share")
        fields = dict.fromkeys(kinds, (0, 0, 0, 0)) | fields
        kinds.append(TASK_ROWS)
    for kind in kinds:
        if not all(0 <= count <= _STORED_COUNT_MAX for count in fields[kind]):
            raise ValueError("a count is out of range")
        row[kind] = PairedCounts(*fields[kind]).to_json()
    return row | {"text": summary_text(row)}


def _name(digest: str) -> str:
    return COMPARISON_PREFIX + digest[:_DIGEST_CHARS_NAMED]
