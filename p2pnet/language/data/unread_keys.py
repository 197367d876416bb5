"""Removes what no objective reads from a record, before peers get it. Sans-I/O.

A form's export, for example, has its senders' addresses beside their questions, and a chat
program's has them inside the messages.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError, decoded, flag_of, is_null, role_of
from p2pnet.language.data.multiple_choice import take_options
from p2pnet.language.data.questions import PROMPT_KEYS
from p2pnet.language.data.records import (
    ANSWER_KEYS,
    FLAG_KEYS,
    PREFERENCE,
    READ_KEYS,
    parse_problem,
    parse_record,
)
from p2pnet.language.data.unread_message_keys import without_unread_keys

_WITH_MESSAGES = frozenset((*PROMPT_KEYS, *ANSWER_KEYS, *PREFERENCE))
_PARSERS: tuple[Callable[[str], tuple[Any, list[str]]], ...] = (
    parse_record,
    partial(parse_record, prefers_pair=True),
    partial(parse_record, for_windows=True),
    parse_problem,
)


def without_unread(text: str) -> tuple[dict[str, Any], list[str]]:
    """Returns what is left of a valid record, and the keys that were removed.

    A record that every objective skips keeps its place, but none of its values.
    """
    record = json.loads(text)
    row = {key.strip().lower(): value for key, value in record.items()}
    if unread := {key for key, value in row.items() if not _is_read(key, value)}:
        unread -= _option_columns(row)
    kept = {key: value for key, value in record.items() if key.strip().lower() not in unread}
    removed = [key for key in record if key not in kept]
    if _is_skipped(text):
        return _blank(kept), removed
    for key in [key for key in kept if key.strip().lower() in _WITH_MESSAGES]:
        inner: list[str] = []
        changed = kept | {key: _without_unread_in_messages(kept[key], inner)}
        # JSON in a string may be text that the model is to read or write.
        if inner and (not isinstance(kept[key], str) or _reading(changed) == _reading(kept)):
            kept = changed
            removed += [f"{key}.{name}" for name in dict.fromkeys(inner)]
    return kept, removed


def _is_read(key: str, value: Any) -> bool:
    return flag_of(value) is not None if key in FLAG_KEYS else key in READ_KEYS


def _option_columns(row: dict[str, Any]) -> set[str]:
    rest = {key: value for key, value in row.items() if not is_null(value)}
    filled = set(rest)
    take_options(rest)
    return filled - rest.keys()


def _without_unread_in_messages(value: Any, removed: list[str]) -> Any:
    """Filters a message or a list of them, also as JSON text. Appends to `removed`."""
    found = decoded(value)
    if isinstance(found, list):
        left = [without_unread_keys(each, removed) if role_of(each) else each for each in found]
        return json.dumps(left, ensure_ascii=False) if isinstance(value, str) else left
    return without_unread_keys(value, removed) if role_of(value) else value


def _reading(record: dict[str, Any]) -> Any:
    """The record as the first objective that accepts it reads it."""
    for parse in _PARSERS:
        try:
            return parse(json.dumps(record))[0]
        except (SkippedError, UsageError):
            continue
    return None


def _is_skipped(text: str) -> bool:
    """Whether an objective skips a record, and no other trains on it."""
    is_skipped = False
    for parse in _PARSERS:
        try:
            parse(text)
        except SkippedError:
            is_skipped = True
        except UsageError:
            continue
        else:
            return False
    return is_skipped


def _blank(record: dict[str, Any]) -> dict[str, Any]:
    """A skipped record with the same keys, which decide the objectives that accept its dataset."""
    keys = [key for key in record if key.strip().lower() not in FLAG_KEYS]
    return {key: None if is_null(record[key]) else "" for key in keys} | {"weight": 0}
