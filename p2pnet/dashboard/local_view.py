"""The parts of the view model that come from the local node: members, usage and events.

The status rows of `p2pnet join` need only these and the polling helpers here, so keep the
imports small.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.units import format_size
from p2pnet.errors import P2PNetError
from p2pnet.inspection.describe import fields
from p2pnet.inspection.event_messages import ROUTINE, sentence
from p2pnet.inspection.node_events import NodeEvent
from p2pnet.v1 import control_pb2

logger = logging.getLogger(__name__)

VIEW_RETRY_S = 1.0
EVENTS_SINCE = "1h"
REST = 9  # after a poll, wait this many times as long as it took, to spare a node in a large swarm
REACH = {"direct": "directly", "relayed": "through relays"}


def members_of(rows: Iterable[Mapping[str, Any]], me: str) -> list[dict[str, Any]]:
    """Returns the rows of the members table: this node first, then live members.

    `name` is a label, the machine's name followed by its short id; `machine` is the name alone.

    Args:
        rows: as `p2pnet members --json` prints them.
    """
    order = {"alive": 0, "suspect": 1, "failed": 2, "left": 3}
    shown = [
        {
            "id": row["peer_id"],
            "name": f"{row['name']} {short(row['peer_id'])}".lstrip(),
            "machine": row["name"],
            "me": row["peer_id"] == me,
            **pick(row, "state vnodes"),
            **pick(row["capabilities"], "paused hosting cpus memory_bytes memory_used_bytes"),
            "reach": REACH.get(row["capabilities"]["reach"], ""),
            "round_trip_ms": _ms(row["round_trip_s"]),
            "gflops": round(row["capabilities"]["matmul_gflops"]),
        }
        for row in rows
    ]
    return sorted(shown, key=lambda row: (not row["me"], order.get(row["state"], 9), row["id"]))


def names_of(members: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Returns the machines' names from `members_of`, by short peer id."""
    return {short(member["id"]): member["machine"] for member in members if member["machine"]}


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else float(f"{seconds * 1000:.2g}")


def local_usage_of(reply: control_pb2.FiguresReply) -> dict[str, Any]:
    """Returns what this node currently hosts, its totals since midnight, pause and traffic."""
    return {
        "hosted": [{"network": row.name, **fields(row, "vnodes step")} for row in reply.hosted],
        "today": {name: round(done) for name, done in sorted(reply.today.items())},
        "paused": reply.paused,
        "resumes_in_s": math.ceil(reply.resumes_in_s) or None,
        "traffic": traffic_text(reply),
    }


def traffic_text(reply: control_pb2.FiguresReply) -> str:
    """Describes the node's traffic."""
    traffic = reply.traffic
    limit = f" of {format_size(traffic.month_limit_bytes)}" if traffic.month_limit_bytes else ""
    return (
        f"{format_size(traffic.sent_bytes_per_s)}/s up, "
        f"{format_size(traffic.received_bytes_per_s)}/s down; "
        f"{format_size(traffic.month_bytes)}{limit} this month"
    )


def event_of(event: NodeEvent, who: str) -> dict[str, Any]:
    """Describes an event in a sentence. `who` names the node that emitted it."""
    return {
        "at": str(event.at),
        "ms": event.wall_ms,
        "event": event.event,
        "text": sentence(event.event, event.fields, who),
        "routine": event.event in ROUTINE,
    }


def pick(source: Mapping[str, Any], keys: str) -> dict[str, Any]:
    """Copies the space-separated `keys` to a new dict."""
    return {key: source[key] for key in keys.split()}


async def repeat(poll: Callable[[], Awaitable[None]]) -> None:
    """Runs `poll`, and restarts it whenever the node or a peer does not answer."""
    while True:
        try:
            await poll()
        except P2PNetError as error:
            logger.debug("the dashboard will retry: %s", error)
        await asyncio.sleep(VIEW_RETRY_S)
