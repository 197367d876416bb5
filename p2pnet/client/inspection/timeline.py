"""Sorts several nodes' events in causal order, and exports them as a Chrome trace. Sans-I/O.

Every node stamps its events with its hybrid logical clock (`p2pnet.base.hlc`). A cause has a
smaller timestamp than its effect, however wrong the wall clocks are, so sorting by timestamp is
enough. The order of unrelated events is arbitrary.

Wall clocks are used only for durations. The collecting node reads each node's clock while it
fetches that node's events (Cristian, "Probabilistic clock synchronization", 1989), and converts
times to its own clock.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.base.hlc import WALL_MS_MAX, Timestamp, parse_timestamp
from p2pnet.base.keys import short
from p2pnet.errors import MalformedError

LINE_CHARS_MAX = 32 << 10
_NAME_CHARS_MAX = 64
_FIELDS_MAX = 64
CLOCK_READ = "clock_read"
_STAMPED = ("event", "at", "wall_ms", "node")

# Pairs of (cause, effect) among events of the same term.
_CAUSES = (("claimed", "allocated"), ("claimed", "placed"))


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


@dataclass(frozen=True, slots=True)
class Timeline:
    """Events in causal order, and how far each node's clock is ahead of the collecting node's."""

    events: tuple[NodeEvent, ...]
    ahead_ms: Mapping[str, int]

    def times_ms(self) -> list[int]:
        """Returns each event's time since the first one, on the collecting node's clock.

        These are estimates, accurate to a round trip unless a clock was changed in between. Only
        the order is certain.
        """
        times = [event.wall_ms - self.ahead_ms.get(event.node, 0) for event in self.events]
        start = min(times, default=0)
        return [time - start for time in times]


def read_clock(
    node: str, at: Timestamp, wall_ms: int, asked_ms: int, answered_ms: int
) -> NodeEvent:
    """Records a reading of a node's clock, taken between two local times."""
    here_ms = (asked_ms + answered_ms) // 2
    return NodeEvent(at, node, CLOCK_READ, wall_ms, {"here_ms": here_ms})


def timeline_of(events: Iterable[NodeEvent]) -> Timeline:
    """Sorts events in causal order. The peer id breaks ties."""
    ordered = sorted(events, key=lambda event: (event.at, event.node))
    ahead_ms = {
        event.node: event.wall_ms - int(event.fields["here_ms"])
        for event in ordered
        if event.event == CLOCK_READ
    }
    kept = tuple(event for event in ordered if event.event != CLOCK_READ)
    return Timeline(kept, dict(sorted(ahead_ms.items())))


def out_of_order(events: Sequence[NodeEvent]) -> list[str]:
    """Describes each effect that is ordered before its cause.

    That happens only if a clock was so far off (hours) that others ignored it, or if a peer is
    faulty.
    """
    found = []
    causes: dict[tuple[str, str, str], NodeEvent] = {}
    for event in events:
        key = _key(event)
        if any(event.event == cause for cause, _ in _CAUSES):
            causes.setdefault((event.event, *key), event)
    for event in events:
        for cause, effect in _CAUSES:
            if event.event != effect:
                continue
            before = causes.get((cause, *_key(event)))
            if before is not None and before.at >= event.at:
                found.append(
                    f"{effect!r} of claim {event.fields.get('epoch')} on {event.node} "
                    f"precedes {cause!r} on {before.node}"
                )
    return found


def _key(event: NodeEvent) -> tuple[str, str]:
    fields = event.fields
    return str(fields.get("network_id")), str(fields.get("epoch"))


def mentioned(events: Iterable[NodeEvent], peers: Sequence[str]) -> list[str]:
    """Returns those of `peers` that appear in the events."""
    strings: dict[str, None] = {}
    for event in events:
        strings[event.node] = None
        for value in event.fields.values():
            for word in _strings(value):
                strings[word] = None
    return [peer for peer in peers if peer in strings]


def _strings(value: Any) -> list[str]:
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    return [word for word in value if isinstance(word, str)] if isinstance(value, list) else []


# Chrome trace
#
# The format of Chrome and Perfetto: "Trace Event Format", Nat Duca and Dean Sinclair, Google.
# Each peer is a process, its tracks are threads. X is a span, i an instant, s and f are the two
# ends of an arrow, M sets a name. Times are in microseconds.

TRACKS = ("orchestrator", "steps", "log", "host", "members")  # each peer's, in this order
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


def chrome_trace(timeline: Timeline) -> Record:
    """Returns the content of the trace file, ready for JSON encoding."""
    events = timeline.events
    nodes = sorted(dict.fromkeys(event.node for event in events))
    pids = {node: number for number, node in enumerate(nodes, start=1)}
    records = [record for node in nodes for record in _names(node, pids[node])]
    placing: dict[tuple[str, str], tuple[NodeEvent, int]] = {}  # by node and network
    deciding: dict[tuple[str, str], int] = {}  # when the last step was decided
    claims: dict[tuple[str, str], tuple[NodeEvent, int]] = {}  # by network and term
    arrows = 0
    for event, ms in zip(events, timeline.times_ms(), strict=True):
        pid, ts = pids[event.node], ms * 1000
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
