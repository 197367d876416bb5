"""Finds the orchestrator for a training run, and manages the stream to it. Sans-I/O.

`p2pnet.training.feeder.feeder` uses it. A run stays with one orchestrator while that is alive and
has the newest term. If its stream ends, is refused or stays silent, the link looks for the
network's current orchestrator. It never returns to an orchestrator with an older term (fencing).
"""

from __future__ import annotations

from collections.abc import Callable

from p2pnet.base.keys import short
from p2pnet.errors import UnreachableError
from p2pnet.training.feeder import feeder_events as ev

OPEN_S = 15.0  # to open a stream
FIND_RETRY_S = 0.5  # between tries to find the orchestrator; doubles up to FIND_RETRY_MAX_S
FIND_RETRY_MAX_S = 4.0
SILENT_S = 45.0  # of silence on an open stream, before looking for another orchestrator
ORCHESTRATOR_GONE_S = 600.0  # of silence from all orchestrators, before giving up
BEGIN_S = 120.0  # likewise, before the run has started
REPORT_WAIT_S = 2.0  # longer waits are reported to the user
CAUSE_CHARS_MAX = 500


class OrchestratorLink:
    """The stream to the orchestrator of network `name`."""

    def __init__(self, name: str, emit: Callable[[ev.Effect], None]) -> None:
        self._emit = emit
        self.peer = ""
        self.stream = 0  # the number of the last stream; 0: none yet
        self.up = False  # a stream is open, or being opened
        self.ready = False  # the orchestrator accepts batches
        self.term = 0  # of the last `ready`
        self.why = ""  # the last failure: why the run is waiting
        self._name = name
        self._floor = 0  # orchestrators with an older term are ignored
        self._open_by: float | None = None
        self._finding = False
        self._find_at: float | None = None
        self._asked_at: float | None = None
        self._retry_s = FIND_RETRY_S
        self._waiting_since: float | None = None  # for `ready`
        self._has_answered = False  # the orchestrator has sent something on the current stream
        self._answered_at = 0.0
        self._wait_reported = False

    # Events

    def found(self, found: ev.OrchestratorFound, now: float) -> None:
        """Handles an answer to `FindOrchestrator`, or the start of the run."""
        self._finding = False
        newer = found.term > max(self.term, self._floor - 1)
        # Our current orchestrator's DHT record may be older than its last claim.
        same = found.peer == self.peer and self._floor <= self.term
        if self.up and found.peer != self.peer and newer:
            self.close_stream("the network has another orchestrator now", now)
            self._open(found.peer, now)
        elif self.up:
            self._find_at = now + SILENT_S
        elif same or newer or found.term >= self._floor:
            self._open(found.peer, now)
        else:
            self.why = f"found only {short(found.peer)}, which has an older claim"
            self._find_later(now)

    def not_found(self, reason: str, now: float) -> None:
        """Handles a failed search."""
        self._finding = False
        if self.up:
            self._find_at = now + SILENT_S
            return
        self.why = reason[:CAUSE_CHARS_MAX]
        self._find_later(now)

    def opened(self, now: float) -> None:
        """Notes that the orchestrator accepted the stream."""
        self._open_by = None
        self._find_at = now + SILENT_S

    def event_received(self, now: float) -> None:
        """Notes that the orchestrator sent something other than a refusal."""
        self.opened(now)
        self._has_answered, self._answered_at = True, now

    def accept(self, term: int, now: float) -> bool:
        """Records that the orchestrator is ready. A stale term disconnects, and returns False."""
        if term < self._floor:
            self.close_stream(f"{short(self.peer)} is still at an older claim", now)
            return False
        self.term = self._floor = term
        self.ready = True
        if self._wait_reported:
            text = f"training of {self._name} continues with orchestrator {short(self.peer)}"
            self._emit(ev.Notice(text))
        self._waiting_since, self._wait_reported, self.why = None, False, ""
        self._retry_s = FIND_RETRY_S
        return True

    def not_ready(self, reason: str, now: float) -> None:
        """Notes that the orchestrator accepts no batches for now."""
        self.ready = False
        self.why = reason
        if self._waiting_since is None:
            self._waiting_since = now

    def superseded(self) -> None:
        """Notes that a newer claim has replaced our orchestrator's."""
        if self.term:
            self._floor = self.term + 1

    def newer_term_seen(self, now: float) -> None:
        """Looks for the orchestrator, because a host has reported a newer term."""
        if self._asked_at is None or now >= self._asked_at + FIND_RETRY_MAX_S:
            self._find_at = now

    def stream_ended(self, reason: str, now: float) -> None:
        self.not_ready(reason[:CAUSE_CHARS_MAX], now)
        self.up = self._has_answered = False
        self._open_by = None
        self._find_later(now)

    def close_stream(self, reason: str, now: float) -> None:
        """Closes the stream, and looks for an orchestrator later."""
        self._emit(ev.CloseStream(self.stream))
        self.stream_ended(reason, now)

    def reopen(self, now: float) -> None:
        """Replaces the stream by a new one to the same orchestrator."""
        self.close_stream("starting another run", now)
        self._open(self.peer, now)

    # Time

    def tick(self, waiting: bool, now: float) -> None:
        """Runs the timers. `waiting`: the run expects a message from the orchestrator.

        Raises:
            UnreachableError: no orchestrator was found for too long.
        """
        if self._open_by is not None and now >= self._open_by:
            self.close_stream(f"{short(self.peer)} does not answer", now)
        if self._find_at is not None and now >= self._find_at and not self._finding:
            if self.up and not waiting:
                self._find_at = now + SILENT_S
            else:
                self._find_at, self._finding, self._asked_at = None, True, now
                self._emit(ev.FindOrchestrator())
        gone_at, say_at = self._gone_at(), self._report_at()
        if gone_at is not None and now >= gone_at:
            raise UnreachableError(
                f"the orchestrator of {self._name} is gone, and no other has replaced it within "
                f"{self._limit_s:g} s: {self.why}"
            )
        if say_at is not None and now >= say_at:
            self._wait_reported = True
            limit = "" if gone_at is None else f", for up to {self._limit_s:g} s"
            self._emit(
                ev.Notice(f"waiting for the orchestrator of {self._name}{limit}: {self.why}")
            )

    def deadlines(self) -> list[float]:
        """When `tick` is due."""
        find_at = None if self._finding else self._find_at
        times = (self._open_by, find_at, self._gone_at(), self._report_at())
        return [time for time in times if time is not None]

    @property
    def _limit_s(self) -> float:
        return ORCHESTRATOR_GONE_S if self.term else BEGIN_S

    def _gone_at(self) -> float | None:
        """When to give up; None once the orchestrator has answered on the open stream."""
        if self._waiting_since is None or self._has_answered:
            return None
        return max(self._waiting_since, self._answered_at) + self._limit_s

    def _report_at(self) -> float | None:
        if self._waiting_since is None or self._wait_reported:
            return None
        return self._waiting_since + REPORT_WAIT_S

    def _open(self, peer: str, now: float) -> None:
        self.not_ready(self.why or f"{short(peer)} has not answered yet", now)
        self.peer = peer
        self.stream += 1
        self.up = True
        self._open_by = now + OPEN_S
        self._find_at = None
        self._emit(ev.OpenStream(self.stream, peer))

    def _find_later(self, now: float) -> None:
        self._find_at = now + self._retry_s
        self._retry_s = min(2 * self._retry_s, FIND_RETRY_MAX_S)
