"""Decides whether a whole reply is right, and which part of it is not. Sans-I/O."""

from __future__ import annotations

import json
import math
import re
from difflib import SequenceMatcher
from typing import Any

_Z_95 = 1.959964
# Up to a comma, semicolon, parenthesis or line break, unless that is in a `field[value]`.
_PART = re.compile(r"(?:\w\[[^][]*]|[^,;()\n]|[,;](?!\s))+")
_PARTS_COMPARED_MAX = 200


def wilson_interval(right: int, count: int) -> tuple[float, float]:
    """The 95 % confidence interval of a share (Wilson, 1927)."""
    centre, total = right + _Z_95**2 / 2, count + _Z_95**2
    radius = _Z_95 * math.sqrt(right * (count - right) / count + _Z_95**2 / 4)
    return max(0.0, (centre - radius) / total), min(1.0, (centre + radius) / total)


def is_match(expected: str, reply: str) -> bool:
    """Whether they are the same text, or the same JSON apart from spacing and the keys' order."""
    if (value := _structure(expected)) is None:
        return expected == reply
    return _canonical(value) == _canonical(_structure(reply))


def differences(expected: str, reply: str) -> list[tuple[str, str]]:
    """The fields or list items that differ, since whole replies hardly ever repeat.

    Each is a pair of what was expected and what was written, of which one may be empty.
    """
    wanted, given = _structure(expected), _structure(reply)
    if isinstance(wanted, dict) and isinstance(given, dict):
        pairs = [(_field(wanted, key), _field(given, key)) for key in wanted | given]
    else:
        old, new = _parts(expected), _parts(reply)
        pairs = [
            (", ".join(old[start:stop]), ", ".join(new[begin:end]))
            for _, start, stop, begin, end in SequenceMatcher(None, old, new).get_opcodes()
        ]
    return [pair for pair in pairs if pair[0] != pair[1]] or [(expected, reply)]


def _structure(text: str) -> Any:
    """A JSON object or array; None for any other text."""
    try:
        return json.loads(text) if text.startswith(("{", "[")) else None
    except (ValueError, RecursionError):
        return None


def _canonical(value: Any) -> str:
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


def _field(fields: dict[str, Any], key: str) -> str:
    return f"{key}: {_canonical(fields[key])}" if key in fields else ""


def _parts(text: str) -> list[str]:
    found = (part.strip() for part in _PART.findall(text)[:_PARTS_COMPARED_MAX])
    return list(filter(None, found))
