"""Sorts several nodes' events in causal order. Sans-I/O.

Every node stamps its events with its hybrid logical clock (`p2pnet.base.hlc`). A cause has a
smaller timestamp than its effect, however wrong the wall clocks are, so sorting by timestamp is
enough. The order of unrelated events is arbitrary.

Wall clocks are used only for durations. The collecting node reads each node's clock while it
fetches that node's events (Cristian, "Probabilistic clock synchronization", 1989), and converts
times to its own clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.base.hlc import Timestamp
from p2pnet.inspection.node_events import NodeEvent

CLOCK_READ = "clock_read"

_EFFECTS = ("allocated", "placed")  # of the event `claimed` of the same term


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
        start = self.start_ms
        return [self._wall_ms(event) - start for event in self.events]

    @property
    def start_ms(self) -> int:
        """The time of the first event, by the collecting node's wall clock."""
        return min(map(self._wall_ms, self.events), default=0)

    def _wall_ms(self, event: NodeEvent) -> int:
        return event.wall_ms - self.ahead_ms.get(event.node, 0)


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
    first_claims = {_key(event): event for event in reversed(events) if event.event == "claimed"}
    return [
        f"{event.event!r} of claim {event.fields.get('epoch')} on {event.node} "
        f"precedes 'claimed' on {claim.node}"
        for event in events
        if event.event in _EFFECTS and (claim := first_claims.get(_key(event)))
        if claim.at >= event.at
    ]


def _key(event: NodeEvent) -> tuple[str, str]:
    fields = event.fields
    return str(fields.get("network_id")), str(fields.get("epoch"))


def mentioned(events: Iterable[NodeEvent], peers: Sequence[str]) -> list[str]:
    """Returns those of `peers` that appear in the events."""
    strings: set[str] = set()
    for event in events:
        strings.update([event.node], *map(_strings, event.fields.values()))
    return [peer for peer in peers if peer in strings]


def _strings(value: Any) -> list[str]:
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    return [word for word in value if isinstance(word, str)] if isinstance(value, list) else []
