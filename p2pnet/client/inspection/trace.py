"""Reads a node's events, and collects a network's events from all nodes into a trace."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from p2pnet.base.hlc import Timestamp, parse_timestamp
from p2pnet.base.keys import short
from p2pnet.base.text import listed, printable
from p2pnet.client.inspection.timeline import (
    NodeEvent,
    Timeline,
    out_of_order,
    parse_event,
    timeline_of,
)
from p2pnet.errors import MalformedError, UnreachableError, UsageError, reraised
from p2pnet.v1 import control_pb2

if TYPE_CHECKING:  # a node formats events without loading the client
    from p2pnet.client.session import Session

FOLLOW_TIMEOUT_S = 24 * 3600.0
KEPT_TIMEOUT_S = 60.0
_SHOWN_MAX = 8  # the most items of a list that text output shows

_AGO = re.compile(r"(\d{1,6})([smhd])")
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_OMITTED = ("network", "network_id")
_LABELS = {"epoch": "claim"}  # labels for fields whose JSON key is an older name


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


async def events(
    session: Session, *, follow: bool = False, since: str = "", network: str = ""
) -> AsyncGenerator[NodeEvent]:
    """Yields the node's stored events. With `follow`, then yields `following` and each new event.

    Args:
        since: a timestamp. Only later events are yielded.
        network: a network's name or id. Only its events are yielded.

    Raises:
        UsageError: the local node has stopped.
    """
    request = control_pb2.EventsRequest(follow=follow, since=since)
    timeout_s = FOLLOW_TIMEOUT_S if follow else KEPT_TIMEOUT_S
    with reraised(UnreachableError, as_=UsageError, prefix="the local node does not answer"):
        async with session.control_stream(request, timeout_s) as stream:
            async for reply in stream:
                event = parse_event(reply.json, "here")
                names = (event.fields.get("network"), event.fields.get("network_id"))
                if not network or network in names or event.event == "following":
                    yield event


async def trace(session: Session, name: str) -> tuple[dict[str, Any], Timeline]:
    """Returns a network's events, both as `p2pnet trace --json` prints them and as a timeline.

    Raises:
        NotFoundError: there is no such network.
    """
    network = await session.find(name)
    request = control_pb2.TraceRequest(network_id=network.network_id)
    reply = await session.ask_node(request)
    timeline = timeline_of(parse_event(line) for line in reply.json)
    rows = [
        {"ms": ms, **event.to_json()}
        for event, ms in zip(timeline.events, timeline.times_ms(), strict=True)
    ]
    shown = {
        "network_id": network.network_id,
        "name": network.name,
        "events": rows,
        "silent": list(reply.silent),
        "clock_ahead_ms": dict(timeline.ahead_ms),
        "out_of_order": out_of_order(timeline.events),
    }
    return shown, timeline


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
