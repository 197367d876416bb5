"""Parses and formats a node's events."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from p2pnet.base.hlc import WALL_MS_MAX, Timestamp, parse_timestamp
from p2pnet.base.keys import short
from p2pnet.base.text import listed, printable
from p2pnet.errors import MalformedError, UsageError

LINE_CHARS_MAX = 32 << 10
_NAME_CHARS_MAX = 64
_FIELDS_MAX = 64
_STAMPED = ("event", "at", "wall_ms", "node")

FOLLOW_TIMEOUT_S = 24 * 3600.0
_SHOWN_MAX = 8  # the most items of a list that text output shows

_AGO = re.compile(r"(\d{1,6})([smhd])")
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_OMITTED = ("network", "network_id")
_LABELS = {"epoch": "claim"}  # labels for fields whose JSON key is an older name


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """One event of one node. `wall_ms` is according to that node's clock."""

    at: Timestamp
    node: str
    event: str
    wall_ms: int
    fields: Mapping[str, Any]

    def to_json(self) -> dict[str, Any]:
        """Returns the event as `p2pnet trace --json` prints it."""
        return {
            "event": self.event,
            "at": str(self.at),
            "wall_ms": self.wall_ms,
            "node": self.node,
            **self.fields,
        }


def parse_event(line: str, node: str = "") -> NodeEvent:
    """Parses an event from a line of JSON. `node` is its sender, by default the line's `node`.

    Raises:
        MalformedError: the line is not a valid event.
    """
    if len(line) > LINE_CHARS_MAX:
        raise MalformedError(f"an event has at most {LINE_CHARS_MAX} characters")
    try:
        data = json.loads(line)
    except (ValueError, RecursionError):
        raise MalformedError("an event is not JSON") from None
    if not isinstance(data, dict) or len(data) > _FIELDS_MAX:
        raise MalformedError("an event is not a JSON object")
    event, at, wall_ms = data.get("event"), data.get("at"), data.get("wall_ms")
    if not isinstance(event, str) or not 0 < len(event) <= _NAME_CHARS_MAX:
        raise MalformedError("an event has no name")
    if not event.isprintable() or not isinstance(at, str):
        raise MalformedError("an event has no name or no timestamp")
    if type(wall_ms) is not int or not 0 <= wall_ms <= WALL_MS_MAX:
        raise MalformedError("an event has no time")
    sender = node or data.get("node", "")
    if not isinstance(sender, str):
        raise MalformedError("an event has no valid node")
    fields = {name: value for name, value in data.items() if name not in _STAMPED}
    return NodeEvent(parse_timestamp(at), sender, event, wall_ms, fields)


def since_of(text: str, wall_ms: int) -> str:
    """Converts a duration before now (90s, 10m, 2h, 1d) or a timestamp to a timestamp.

    Raises:
        UsageError: `text` is neither.
    """
    ago = _AGO.fullmatch(text)
    if ago is not None:
        return str(Timestamp(max(0, wall_ms - int(ago[1]) * _SECONDS[ago[2]] * 1000), 0))
    try:
        return str(parse_timestamp(text)) if text else ""
    except MalformedError:
        raise UsageError(
            f"{text[:40]!r} is not a duration: use 90s, 10m or 2h, or the `at` of an event"
        ) from None


def time_of(wall_ms: int) -> str:
    """Formats a node's wall-clock time in this machine's time zone."""
    try:
        return datetime.fromtimestamp(wall_ms / 1000).isoformat(" ", "milliseconds")
    except (OverflowError, OSError, ValueError):
        return "(no date)"


def fields_text(fields: Mapping[str, Any]) -> str:
    """Formats an event's fields as one line, with short peer ids."""
    parts = [
        f"{_LABELS.get(name, name.replace('_', ' '))} {value_text(value)}"
        for name, value in fields.items()
        if name not in _OMITTED and value not in ("", None)
    ]
    network = fields.get("network")
    text = ", ".join([value_text(network), *parts] if network else parts)
    return printable(text)


def value_text(value: Any, between: str = " ") -> str:
    """Formats a field's value. The result may contain unprintable characters."""
    if isinstance(value, dict):
        value = [f"{name} on {value_text(inner)}" for name, inner in value.items()]
    if isinstance(value, list):
        return listed([value_text(item) for item in value], _SHOWN_MAX, between)
    text = str(value)
    if re.fullmatch(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", text):
        return short(text)
    return text[:200]
