"""Reads a node's events, and collects a network's events from all nodes into a trace."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

from p2pnet.client.session import Session
from p2pnet.errors import UnreachableError, UsageError, reraised
from p2pnet.inspection.node_events import FOLLOW_TIMEOUT_S, NodeEvent, parse_event
from p2pnet.inspection.timeline import Timeline, out_of_order, timeline_of
from p2pnet.v1 import control_pb2

KEPT_TIMEOUT_S = 60.0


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
