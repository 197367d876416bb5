"""Exports a timeline as a Chrome trace. Sans-I/O.

The format of Chrome and Perfetto: "Trace Event Format", Nat Duca and Dean Sinclair, Google.
Each peer is a process, its tracks are threads. X is a span, i an instant, s and f are the two
ends of an arrow, M sets a name. Times are in microseconds.
"""

from __future__ import annotations

from typing import Any

from p2pnet.base.keys import short
from p2pnet.inspection.node_events import NodeEvent
from p2pnet.inspection.timeline import Timeline
from p2pnet.v1.orchestrator_pb2 import JobTimeline

TRACKS = ("orchestrator", "steps", "log", "host", "members", "job")  # each peer's, in this order
_TRACK_OF = {
    "claimed": "log",
    "committed": "log",
    "uncommitted": "log",
    "closed": "log",
    "log_learned": "log",
    "allocated": "host",
    "dropped": "host",
    "located": "host",
    "neighbours": "host",
    "stopped": "host",
    "decided": "steps",
    "member_came": "members",
    "member_failed": "members",
    "member_left": "members",
    "clock_apart": "members",
}
_RESOLUTION_US = 1000  # the clocks count milliseconds, so this is the shortest span
_ENDS_PLACING = ("placed", "over", "closed", "recovering")

Record = dict[str, Any]


def chrome_trace(timeline: Timeline, job: JobTimeline | None = None, now_ms: int = 0) -> Record:
    """Returns the content of the trace file, ready for JSON encoding.

    Args:
        job: what the machines did in the network's last job, as fetched at the time `now_ms`.
    """
    events, job = timeline.events, job or JobTimeline()
    nodes = sorted({event.node for event in events} | {span.peer_id for span in job.spans})
    job_ms = now_ms - round(job.age_s * 1000) - timeline.start_ms if events and job.spans else 0
    events_ms, job_ms = max(0, -job_ms), max(0, job_ms)  # whichever began first is at 0
    pids = {node: number for number, node in enumerate(nodes, start=1)}
    records = [record for node in nodes for record in _names(node, pids[node])]
    placing: dict[tuple[str, str], tuple[NodeEvent, int]] = {}  # by node and network
    deciding: dict[tuple[str, str], int] = {}  # when the last step was decided
    claims: dict[tuple[str, str], tuple[NodeEvent, int]] = {}  # by network and term
    arrows = 0
    for event, ms in zip(events, timeline.times_ms(), strict=True):
        pid, ts = pids[event.node], (events_ms + ms) * 1000
        network, term = _text(event, "network_id"), _text(event, "epoch")
        role = (event.node, network)
        if event.event in _ENDS_PLACING and role in placing:
            began, since = placing.pop(role)
            records.append(_span("placing", began, pid, since, ts, "orchestrator"))
        if event.event == "recovering":
            placing[role] = (event, ts)
            deciding.pop(role, None)
        elif event.event == "placed":
            deciding[role] = ts
        elif event.event == "decided":
            name = f"step {_text(event, 'step')}"
            records.append(_span(name, event, pid, deciding.get(role, ts), ts, "steps"))
            deciding[role] = ts
            continue
        records.append(_moment(event, pid, ts))
        if event.event == "claimed":
            claims[network, term] = (event, ts)
        elif event.event == "allocated" and (network, term) in claims:
            cause, when = claims[network, term]
            if when <= ts:  # times are only accurate to within a round trip
                arrows += 1
                records.append(_arrow("s", arrows, pids[cause.node], when, "log"))
                records.append(_arrow("f", arrows, pid, ts, "host"))
    for span in job.spans:
        ts, duration = job_ms * 1000 + round(span.start_s * 1e6), int(span.seconds * 1e6)
        pid, args = pids[span.peer_id], {"why": span.why}
        records.append(_record("X", span.activity, pid, "job", ts, dur=duration, args=args))
    return {"traceEvents": records, "displayTimeUnit": "ms"}


def _names(node: str, pid: int) -> list[Record]:
    def name(what: str, tid: int, **args: Any) -> Record:
        return {"ph": "M", "name": what, "pid": pid, "tid": tid, "ts": 0, "args": args}

    records = [
        name("process_name", 0, name=f"peer {short(node)}"),
        name("process_labels", 0, labels=node),
    ]
    for tid, track in enumerate(TRACKS, start=1):
        records.append(name("thread_name", tid, name=track))
        records.append(name("thread_sort_index", tid, sort_index=tid))
    return records


def _record(phase: str, name: str, pid: int, track: str, ts: int, **more: Any) -> Record:
    tid = TRACKS.index(track) + 1
    return {"ph": phase, "name": name, "cat": track, "pid": pid, "tid": tid, "ts": ts, **more}


def _span(name: str, of: NodeEvent, pid: int, since: int, until: int, track: str) -> Record:
    duration = max(until - since, _RESOLUTION_US)
    return _record("X", name, pid, track, since, dur=duration, args=_args(of))


def _moment(event: NodeEvent, pid: int, ts: int) -> Record:
    """Returns an instant, or a minimal span on tracks with arrows, which can join only spans."""
    track = _TRACK_OF.get(event.event, "orchestrator")
    if track in ("log", "host"):
        return _span(event.event, event, pid, ts, ts, track)
    return _record("i", event.event, pid, track, ts, s="p", args=_args(event))


def _arrow(phase: str, number: int, pid: int, ts: int, track: str) -> Record:
    record = _record(phase, "claim", pid, track, ts, cat="claim", id=number)
    return {**record, "bp": "e"} if phase == "f" else record


def _args(event: NodeEvent) -> Record:
    return {"at": str(event.at), "wall_ms": event.wall_ms, **event.fields}


def _text(event: NodeEvent, field: str) -> str:
    return str(event.fields.get(field, ""))
