"""Records what each machine does during a job, and what it waits for. Sans-I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from p2pnet.base.core import keep_latest
from p2pnet.v1 import orchestrator_pb2

SPANS_KEPT = TOTALS_KEPT = 4096  # the most recent ones


class Activity(NamedTuple):
    """What a machine is doing. For the kinds, see `TimeSpan` in the protocol."""

    kind: str
    why: str = ""


LOADING = Activity("loading")
TRAINING = Activity("training")
VERIFYING = Activity("verifying")
AGGREGATING = Activity("aggregating")
DOWNLOADING = Activity("transferring", "it fetches and loads the weights, and encodes its update")
UPLOADING = Activity("transferring", "it uploads its work")


def waiting(why: str) -> Activity:
    return Activity("waiting", why)


LEFT_OUT = waiting("it has refused the job, or may not train")
AWAITS_TRAINERS = waiting("other machines have not finished their shares of the round")
AWAITS_START = waiting("the next round is about to begin")


class _Span(NamedTuple):
    peer: str
    activity: Activity
    start: float
    end: float


class JobTimeline:
    """One job's timeline, on the orchestrator's clock.

    Args:
        began: when this orchestrator began to run the job.
    """

    def __init__(self, began: float) -> None:
        self.began = self._updated_at = began
        self._current: dict[str, tuple[Activity, float]] = {}  # by peer, with its start
        self._spans = deque[_Span](maxlen=SPANS_KEPT)
        self._totals: dict[tuple[str, Activity], float] = {}

    def update(self, activities: Mapping[str, Activity], now: float) -> None:
        """Takes what all machines that are online do from now on."""
        self._updated_at = now
        for peer, (activity, since) in list(self._current.items()):
            if activities.get(peer) != activity:
                self._add(_Span(peer, activity, since, now))
                del self._current[peer]
        for peer, activity in activities.items():
            self._current.setdefault(peer, (activity, now))

    def trained_for(self, peer: str, seconds: float, now: float) -> None:
        """Takes a trainer's word on how long its steps took. The rest of its time was transfers."""
        activity, since = self._current.get(peer, (None, now))
        if activity == TRAINING and 0 < seconds < now - since:
            self._add(_Span(peer, DOWNLOADING, since, now - seconds))
            self._current[peer] = TRAINING, now - seconds

    def current(self, now: float) -> list[orchestrator_pb2.TimeSpan]:
        """What each machine does now, the waiting ones last."""
        rows = [
            orchestrator_pb2.TimeSpan(peer_id=peer, activity=kind, why=why, seconds=now - since)
            for peer, ((kind, why), since) in self._current.items()
        ]
        return sorted(rows, key=lambda row: row.activity == "waiting")

    def to_proto(self, now: float) -> orchestrator_pb2.JobTimeline:
        """The timeline up to its last `update`."""
        began, end = self.began, self._updated_at
        unfinished = [_Span(peer, *each, end) for peer, each in self._current.items()]
        totals = dict(self._totals)
        for peer, activity, start, _ in unfinished:
            totals[peer, activity] = totals.get((peer, activity), 0.0) + end - start
        found = orchestrator_pb2.JobTimeline(age_s=now - began, seconds=end - began)
        for (peer, (kind, why)), seconds in totals.items():
            found.totals.add(peer_id=peer, activity=kind, why=why, seconds=seconds)
        for peer, (kind, why), start, stop in (*self._spans, *unfinished):
            found.spans.add(
                peer_id=peer, activity=kind, why=why, start_s=start - began, seconds=stop - start
            )
        return found

    def _add(self, span: _Span) -> None:
        if span.end > span.start:
            self._spans.append(span)
            key = span.peer, span.activity
            total = self._totals.get(key, 0.0) + span.end - span.start
            keep_latest(self._totals, key, total, TOTALS_KEPT)
