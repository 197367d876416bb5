"""Removes the keys of a message that `messages.read_messages` does not read. Sans-I/O.

The message keeps its format. Each function appends the names of what it removes to `removed`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from p2pnet.language.data.messages import (
    CALL_ROLE,
    FLAGS,
    REASONING,
    ROLE_NAMES,
    decoded,
    flag_of,
    is_null,
    is_parts,
    is_rated_down,
)

_Filter = Callable[[dict[str, Any], list[str]], dict[str, Any]]
_CONTENT = ("content", "value", "refusal")
_CALLS = ("tool_calls", CALL_ROLE)


def without_unread_keys(message: Any, removed: list[str]) -> Any:
    """Filters a message, which may be JSON text."""
    return _filtered(message, _message, removed)


def _filtered(given: Any, apply: _Filter, removed: list[str]) -> Any:
    """Applies a filter to an object or to a list of them, also within JSON text."""
    found, count = decoded(given), len(removed)
    if isinstance(found, list):
        found = [_filtered(each, apply, removed) for each in found]
    elif isinstance(found, dict):
        found = apply(found, removed)
    if len(removed) == count:
        return given
    return json.dumps(found, ensure_ascii=False) if isinstance(given, str) else found


def _message(message: dict[str, Any], removed: list[str]) -> dict[str, Any]:
    fields = {key.lower(): value for key, value in message.items() if not is_null(value)}
    role_key = _first_filled(fields, ("role", "from"))
    role = ROLE_NAMES[fields[role_key].strip().lower()]
    content_key = next((key for key in _CONTENT if key in fields), "")
    calls_key = content_key if role == CALL_ROLE else _first_filled(fields, _CALLS)
    read = {role_key, content_key, calls_key, _first_filled(fields, REASONING)}
    read |= {"name", "tool_call_id"}
    read |= {key for key in FLAGS if flag_of(fields.get(key)) is not None}
    read |= {key for key in (*_CONTENT, *_CALLS, *REASONING) if not fields.get(key)}

    left: dict[str, Any] = {}
    for key, value in message.items():
        name = key.lower()
        if name not in read:
            removed.append(key)
        elif name == calls_key:
            left[key] = _filtered(value, _call, removed)
        elif name == content_key and is_parts(value):
            left[key] = _filtered(value, _part, removed)
        else:
            left[key] = value
    if is_rated_down(fields):  # the annotation may have a comment
        left = {key: value for key, value in left.items() if key.lower() != "weight"}
        left["weight"] = 0
    return left


def _part(part: dict[str, Any], removed: list[str]) -> dict[str, Any]:
    text_key = "text" if part.get("text") is not None else part["type"]
    return _only(part, ("type", text_key), removed)


def _call(call: dict[str, Any], removed: list[str]) -> dict[str, Any]:
    if "function" not in call:
        return _function(call, removed, also=("id", "type"))
    left = _only(call, ("id", "type", "function"), removed)
    return left | {"function": _filtered(call["function"], _function, removed)}


def _function(
    function: dict[str, Any], removed: list[str], also: Sequence[str] = ()
) -> dict[str, Any]:
    arguments_key = _first_filled(function, ("arguments", "parameters")) or "arguments"
    return _only(function, ("name", arguments_key, *also), removed)


def _first_filled(fields: Mapping[str, Any], keys: Sequence[str]) -> str:
    """The one of several alternative keys that is read; "" if all are empty."""
    return next((key for key in keys if fields.get(key)), "")


def _only(given: dict[str, Any], keys: Collection[str], removed: list[str]) -> dict[str, Any]:
    removed += [key for key in given if key not in keys]
    return {key: value for key, value in given.items() if key in keys}
