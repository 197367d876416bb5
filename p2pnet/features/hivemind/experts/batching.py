"""Joins concurrent calls to one expert into batches. Pure.

While a lane has its maximum of batches in progress, calls wait; then all that wait go as one
batch, in order of arrival. So a slow expert gets large batches, and a fast one never waits for
more calls (like group commit: Gray and Reuter 1992, section 9.4).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from p2pnet.base.units import format_size

CALLS_MAX = 256  # waiting, in all lanes together
BYTES_MAX = 256 << 20
BATCHES_MAX = 2  # per lane


@dataclass(frozen=True, slots=True)
class Shard:
    """Calls that may be joined: those of one kind to one expert."""

    expert: str
    backward: bool
    samples_max: int  # per batch
    batches_max: int = BATCHES_MAX  # in progress at a time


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
    """A batch is answered, or has failed."""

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
    under_way: int = 0
    waiting: deque[Asked] = field(default_factory=deque)


class Batching:
    """Decides which calls are sent together, and when."""

    def __init__(self) -> None:
        self._shards: dict[Shard, _State] = {}  # only lanes with calls
        self._waiting: dict[int, Asked] = {}
        self._waiting_bytes = 0

    def handle(self, event: Event) -> list[Effect]:
        """Handles one event; returns what to do."""
        match event:
            case Asked():
                return self._ask(event)
            case Gone():
                asked = self._waiting.get(event.call)
                if asked is not None:
                    self._shards[asked.shard].waiting.remove(asked)
                    self._leave(asked)
                return []
            case Ended():
                self._shards[event.shard].under_way -= 1
                return self._next(event.shard)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        waiting = [asked for state in self._shards.values() for asked in state.waiting]
        assert sorted(asked.call for asked in waiting) == sorted(self._waiting)
        assert sum(asked.size_bytes for asked in waiting) == self._waiting_bytes <= BYTES_MAX
        assert len(waiting) <= CALLS_MAX
        for shard, state in self._shards.items():
            assert 0 < state.under_way <= shard.batches_max
            assert not state.waiting or state.under_way == shard.batches_max

    def _ask(self, asked: Asked) -> list[Effect]:
        size_bytes = self._waiting_bytes + asked.size_bytes
        if len(self._waiting) >= CALLS_MAX or size_bytes > BYTES_MAX:
            waiting = f"{len(self._waiting)} calls of {format_size(self._waiting_bytes)}"
            return [
                Refuse(
                    asked.call,
                    f"this gateway is busy: {waiting} are waiting, the limit is {CALLS_MAX} of "
                    f"{format_size(BYTES_MAX)}. Try again in a moment",
                )
            ]
        self._waiting[asked.call] = asked
        self._waiting_bytes = size_bytes
        self._shards.setdefault(asked.shard, _State()).waiting.append(asked)
        return self._next(asked.shard)

    def _next(self, shard: Shard) -> list[Effect]:
        state = self._shards[shard]
        sent: list[Effect] = []
        while state.waiting and state.under_way < shard.batches_max:
            samples = 0
            calls: list[int] = []
            while state.waiting:
                samples += state.waiting[0].samples
                if calls and samples > shard.samples_max:
                    break
                asked = state.waiting.popleft()
                self._leave(asked)
                calls.append(asked.call)
            state.under_way += 1
            sent.append(Send(shard, tuple(calls)))
        if not state.under_way:
            del self._shards[shard]
        return sent

    def _leave(self, asked: Asked) -> None:
        del self._waiting[asked.call]
        self._waiting_bytes -= asked.size_bytes
