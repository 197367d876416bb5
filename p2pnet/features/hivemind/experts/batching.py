"""Dynamic batching of concurrent calls to one expert. Sans-I/O.

While a queue has its maximum number of batches in flight, new calls wait; they are then sent as one
batch, in order of arrival. A slow expert thus gets large batches, and a fast one never waits for
more calls (like group commit: Gray and Reuter 1992, section 9.4).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from p2pnet.base.units import format_size

CALLS_MAX = 256  # waiting, over all queues
BYTES_MAX = 256 << 20
BATCHES_MAX = 2  # in flight, per queue


@dataclass(frozen=True, slots=True)
class BatchQueue:
    """Identifies a queue of calls that can be batched: one direction of one expert."""

    expert: str
    backward: bool
    samples_max: int  # per batch
    batches_max: int = BATCHES_MAX  # in flight at a time


@dataclass(frozen=True, slots=True)
class CallArrived:
    """A call has arrived; `call` is its unique number."""

    call: int
    queue: BatchQueue
    samples: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class CallAbandoned:
    """The caller no longer waits for this call."""

    call: int


@dataclass(frozen=True, slots=True)
class BatchEnded:
    """A batch has been answered or has failed."""

    queue: BatchQueue


Event = CallArrived | CallAbandoned | BatchEnded


@dataclass(frozen=True, slots=True)
class Send:
    """Send these calls as one batch, in this order; `BatchEnded` must follow."""

    queue: BatchQueue
    calls: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Refuse:
    """Refuse a call: the queue is full."""

    call: int
    reason: str


Effect = Send | Refuse


@dataclass(slots=True)
class _State:
    in_flight: int = 0
    waiting: deque[CallArrived] = field(default_factory=deque)


class Batching:
    """Decides which calls are sent together, and when."""

    def __init__(self) -> None:
        self._queues: dict[BatchQueue, _State] = {}  # only queues with calls
        self._waiting: dict[int, CallArrived] = {}
        self._waiting_bytes = 0

    def handle(self, event: Event) -> list[Effect]:
        """Handles one event, and returns the effects."""
        match event:
            case CallArrived():
                return self._enqueue(event)
            case CallAbandoned():
                request = self._waiting.get(event.call)
                if request is not None:
                    self._queues[request.queue].waiting.remove(request)
                    self._dequeue(request)
                return []
            case BatchEnded():
                self._queues[event.queue].in_flight -= 1
                return self._next(event.queue)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        waiting = [request for state in self._queues.values() for request in state.waiting]
        assert sorted(request.call for request in waiting) == sorted(self._waiting)
        assert sum(request.size_bytes for request in waiting) == self._waiting_bytes <= BYTES_MAX
        assert len(waiting) <= CALLS_MAX
        for queue, state in self._queues.items():
            assert 0 < state.in_flight <= queue.batches_max
            assert not state.waiting or state.in_flight == queue.batches_max

    def _enqueue(self, request: CallArrived) -> list[Effect]:
        size_bytes = self._waiting_bytes + request.size_bytes
        if len(self._waiting) >= CALLS_MAX or size_bytes > BYTES_MAX:
            waiting = f"{len(self._waiting)} calls of {format_size(self._waiting_bytes)}"
            return [
                Refuse(
                    request.call,
                    f"this gateway is busy: {waiting} are waiting, the limit is {CALLS_MAX} of "
                    f"{format_size(BYTES_MAX)}. Try again in a moment",
                )
            ]
        self._waiting[request.call] = request
        self._waiting_bytes = size_bytes
        self._queues.setdefault(request.queue, _State()).waiting.append(request)
        return self._next(request.queue)

    def _next(self, queue: BatchQueue) -> list[Effect]:
        state = self._queues[queue]
        sent: list[Effect] = []
        while state.waiting and state.in_flight < queue.batches_max:
            samples = 0
            calls: list[int] = []
            while state.waiting:
                samples += state.waiting[0].samples
                if calls and samples > queue.samples_max:
                    break
                request = state.waiting.popleft()
                self._dequeue(request)
                calls.append(request.call)
            state.in_flight += 1
            sent.append(Send(queue, tuple(calls)))
        if not state.in_flight:
            del self._queues[queue]
        return sent

    def _dequeue(self, request: CallArrived) -> None:
        del self._waiting[request.call]
        self._waiting_bytes -= request.size_bytes
