"""Removes the keys of a record that no objective reads, before peers get it. Sans-I/O.

A form's export, for example, has its senders' addresses beside their questions.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError, flag_of, is_null
from p2pnet.language.data.multiple_choice import take_options
from p2pnet.language.data.records import FLAG_KEYS, READ_KEYS, parse_record


def without_unread(text: str) -> tuple[dict[str, Any], list[str]]:
    """Returns what is left of a valid record, and the keys that were removed."""
    record = json.loads(text)
    row = {key.strip().lower(): value for key, value in record.items()}
    if not (unread := {key for key, value in row.items() if not _is_read(key, value)}):
        return record, []
    unread -= _option_columns(row)
    kept = {key: value for key, value in record.items() if key.strip().lower() not in unread}
    removed = [key for key in record if key not in kept]
    if _is_skipped(text) and not _is_skipped(json.dumps(kept)):  # for one of the removed keys
        kept["weight"] = 0
    return kept, removed


def _is_read(key: str, value: Any) -> bool:
    return flag_of(value) is not None if key in FLAG_KEYS else key in READ_KEYS


def _option_columns(row: dict[str, Any]) -> set[str]:
    rest = {key: value for key, value in row.items() if not is_null(value)}
    filled = set(rest)
    take_options(rest)
    return filled - rest.keys()


def _is_skipped(text: str) -> bool:
    try:
        with suppress(UsageError):  # only a reward reads it
            parse_record(text)
    except SkippedError:
        return True
    return False
