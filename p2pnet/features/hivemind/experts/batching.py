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
class Shard:
    """Identifies a queue of calls that can be batched: one direction of one expert."""

    expert: str
    backward: bool
    samples_max: int  # per batch
    batches_max: int = BATCHES_MAX  # in flight at a time


@dataclass(frozen=True, slots=True)
class Asked:
    """A call has arrived; `call` is its unique number."""

    call: int
    shard: Shard
    samples: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Gone:
    """The caller no longer waits for this call."""

    call: int


@dataclass(frozen=True, slots=True)
class Ended:
    """A batch has been answered or has failed."""

    shard: Shard


Event = Asked | Gone | Ended


@dataclass(frozen=True, slots=True)
class Send:
    """Send these calls as one batch, in this order; `Ended` must follow."""

    shard: Shard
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
    waiting: deque[Asked] = field(default_factory=deque)


class Batching:
    """Decides which calls are sent together, and when."""

    def __init__(self) -> None:
        self._queues: dict[Shard, _State] = {}  # only queues with calls
        self._waiting: dict[int, Asked] = {}
        self._waiting_bytes = 0

    def handle(self, event: Event) -> list[Effect]:
        """Handles one event, and returns the effects."""
        match event:
            case Asked():
                return self._enqueue(event)
            case Gone():
                request = self._waiting.get(event.call)
                if request is not None:
                    self._queues[request.shard].waiting.remove(request)
                    self._dequeue(request)
                return []
            case Ended():
                self._queues[event.shard].in_flight -= 1
                return self._next(event.shard)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        waiting = [request for state in self._queues.values() for request in state.waiting]
        assert sorted(request.call for request in waiting) == sorted(self._waiting)
        assert sum(request.size_bytes for request in waiting) == self._waiting_bytes <= BYTES_MAX
        assert len(waiting) <= CALLS_MAX
        for shard, state in self._queues.items():
            assert 0 < state.in_flight <= shard.batches_max
            assert not state.waiting or state.in_flight == shard.batches_max

    def _enqueue(self, request: Asked) -> list[Effect]:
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
        self._queues.setdefault(request.shard, _State()).waiting.append(request)
        return self._next(request.shard)

    def _next(self, shard: Shard) -> list[Effect]:
        state = self._queues[shard]
        sent: list[Effect] = []
        while state.waiting and state.in_flight < shard.batches_max:
            samples = 0
            calls: list[int] = []
            while state.waiting:
                samples += state.waiting[0].samples
                if calls and samples > shard.samples_max:
                    break
                request = state.waiting.popleft()
                self._dequeue(request)
                calls.append(request.call)
            state.in_flight += 1
            sent.append(Send(shard, tuple(calls)))
        if not state.in_flight:
            del self._queues[shard]
        return sent

    def _dequeue(self, request: Asked) -> None:
        del self._waiting[request.call]
        self._waiting_bytes -= request.size_bytes
