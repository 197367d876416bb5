"""Fetches a job's timeline from its orchestrator, and sums it up."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from p2pnet.base.text import printable
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.session import ASK_TIMEOUT_S, Session
from p2pnet.errors import RemoteError
from p2pnet.v1.orchestrator_pb2 import JobTimeline, StatusRequest, TimeSpan

WAITS_LISTED_MAX = 3


async def job_timeline(
    session: Session, network: NetworkInfo, *, spans: bool = False
) -> JobTimeline | None:
    """That of a network's last job in rounds; None if its orchestrator has none, or is offline."""
    request = StatusRequest(network_id=network.network_id, timeline_only=True, with_spans=spans)
    orchestrator = session.newest(network).orchestrator
    try:
        reply = await session.call(orchestrator, request, timeout_s=ASK_TIMEOUT_S)
    except RemoteError:
        return None
    return reply.timeline if reply.timeline.totals else None


def timeline_json(timeline: JobTimeline | None) -> dict[str, Any] | None:
    """The value of `timeline` in `p2pnet status --json`; with `spans` if they were fetched."""
    if timeline is None:
        return None
    by_peer = defaultdict[str, list[TimeSpan]](list)
    for total in timeline.totals:
        by_peer[total.peer_id].append(total)
    machines: dict[str, dict[str, Any]] = {
        peer: {"peer_id": peer, **_sums(by_peer[peer])} for peer in sorted(by_peer)
    }
    for span in timeline.spans:
        if span.peer_id in machines:
            machines[span.peer_id].setdefault("spans", []).append(_span_json(span))
    return {
        "seconds": round(timeline.seconds, 1),
        **_sums(timeline.totals),
        "machines": list(machines.values()),
    }


def timeline_lines(shown: Mapping[str, Any], waits_max: int = WAITS_LISTED_MAX) -> Iterator[str]:
    """Says where the machines' time went, given the result of `timeline_json`."""
    if whole := sum(shown["activities"].values()):
        shares = (f"{kind} {seconds / whole:.0%}" for kind, seconds in shown["activities"].items())
        yield f"the machines' time in its latest job: {', '.join(shares)}"
        for why, seconds in list(shown["waits"].items())[:waits_max]:
            yield f"  {seconds / whole:.0%} waiting: {why}"


def _span_json(span: TimeSpan) -> dict[str, Any]:
    return {
        "activity": printable(span.activity),
        "why": printable(span.why),
        "start_s": round(span.start_s, 2),
        "seconds": round(span.seconds, 2),
    }


def _sums(totals: Iterable[TimeSpan]) -> dict[str, dict[str, float]]:
    activities, waits = defaultdict[str, float](float), defaultdict[str, float](float)
    for each in totals:
        activities[printable(each.activity)] += each.seconds
        if each.activity == "waiting":
            waits[printable(each.why)] += each.seconds
    return {"activities": _largest_first(activities), "waits": _largest_first(waits)}


def _largest_first(seconds: Mapping[str, float]) -> dict[str, float]:
    return {key: round(seconds[key], 1) for key in sorted(seconds, key=lambda key: -seconds[key])}
