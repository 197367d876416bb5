"""A release's comparison, as `comparison.js` draws it. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.community.charters.charter_text import score_text
from p2pnet.community.releases.release_verdict import warnings_of
from p2pnet.dashboard.local_view import pick
from p2pnet.training.quality.comparison_text import (
    kinds_asked,
    may_be_chance,
    remarks,
    reply_warnings,
)


def comparison_of(row: Mapping[str, Any] | None) -> dict[str, Any]:
    """Describes the `comparison` in a result of `propose` or `sign`."""
    shown: dict[str, Any] = {"against": "", "counts": [], "changes": [], "notes": []}
    if row is None:
        return shown | {"warnings": ["there is no earlier model to compare it with"]}
    if row["current"]:
        shown["against"] = row["current"]["name"]
    warnings = list(warnings_of(row))
    scored = (row[role] for role in ("candidate", "current", "base") if row["samples"])
    notes = [f"{each['name']} on {row['data']}: {score_text(each)}." for each in scored if each]
    if replies := row["replies"]:
        shown |= pick(replies, "against changes")
        shown["counts"] = [
            pick(replies[kind], "asked before after gained lost")
            | {"title": title, "may_be_chance": may_be_chance(kind, replies[kind])}
            for kind, title in kinds_asked(replies).items()
        ]
        notes += remarks(replies)
        warnings += reply_warnings(replies)
    return shown | {"warnings": warnings, "notes": notes}
