"""Batches inference requests, and keeps session caches. No I/O.

A request waits for all inputs of a stage, then for the compute thread. When that is free, the
request that has been complete longest runs, together with others for the same stage, up to the
largest batch. No other request is delayed for the sake of batching: batches form only while
the compute thread is busy (as Orca schedules a language model's iterations: Yu et al., OSDI 2022).
A part of a session uses its session's own cache. It runs alone, unless the caller allows that it
is computed together with parts of the same length. These come again and again: each text's next
token follows soon after the last. So who is there first waits for the others, as long as one comes
soon after another.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from p2pnet.base.core import Tick

REQUESTS_MAX = 1024  # waiting
INPUT_BYTES_MAX = 256 << 20  # of the waiting requests
BATCH_WAIT_S = 0.1  # the longest wait for another's next token
WAIT_MAX_S = 60.0  # for the inputs, and for the compute thread


@dataclass(frozen=True, slots=True)
class InputArrived:
    """An input of a stage for one request.

    Args:
        stage: the stage to run; `place` is the index of this input among its `places`.
        where: opaque; returned with the effects.
        tensor: opaque.
        together_max: the largest batch, in samples.
        session: the session's id, or empty.
        shared: the length of the session's part, if it may run with others of that length.
        crew: whose stage it is, see `VNodesDropped`.
    """

    stage: Hashable
    request: bytes
    place: int
    places: int
    samples: int
    size_bytes: int
    tensor: object
    where: object
    together_max: int
    session: bytes = b""
    shared: int = 0
    crew: Hashable = None


@dataclass(frozen=True, slots=True)
class VNodesDropped:
    """The VNodes of a crew are gone: further inputs for them arrive elsewhere."""

    crew: Hashable


@dataclass(frozen=True, slots=True)
class BatchDone:
    """The compute thread has finished a `RunBatch`, which ran the stage this many `times`."""

    times: int = 1


Event = InputArrived | VNodesDropped | BatchDone | Tick


@dataclass(frozen=True, slots=True)
class BatchItem:
    """One request in a batch; `tensors` are ordered by place."""

    request: bytes
    samples: int
    tensors: tuple[object, ...]
    where: object
    session: bytes


@dataclass(frozen=True, slots=True)
class RunBatch:
    """Run a stage on all parts as one batch, then send `BatchDone`."""

    stage: Hashable
    parts: tuple[BatchItem, ...]


@dataclass(frozen=True, slots=True)
class Reject:
    """A request was dropped: too many are waiting, or it timed out."""

    request: bytes
    where: object
    reason: str


Effect = RunBatch | Reject


@dataclass(slots=True)
class _Waiting:
    first: InputArrived  # all inputs say the same of their request
    since: float
    tensors: dict[int, object] = field(default_factory=dict)
    size_bytes: int = 0

    @property
    def complete(self) -> bool:
        return len(self.tensors) == self.first.places


@dataclass(slots=True)
class _Expected:
    """Parts that probably come again soon: how many, how long each is waited for, until when."""

    count: int
    patience_s: float
    until: float


class BatchScheduler:
    """The waiting inference requests of one host."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[Hashable, bytes], _Waiting] = {}  # the oldest first
        self._complete: dict[tuple[Hashable, bytes], None] = {}  # ... complete longest first
        self._size_bytes = 0
        self._busy = False
        self._running: tuple[Hashable, int, float] = (None, 0, 0.0)  # stage, shared parts, since
        self._expected: dict[Hashable, _Expected] = {}  # by stage

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """Processes an event; returns what to run and which requests were dropped."""
        effects: list[Effect] = []
        match event:
            case InputArrived():
                effects += self._arrived(event, now)
            case VNodesDropped(crew):
                cut = [key for key, it in self._waiting.items() if it.first.crew == crew]
                why = "its VNode has moved: ask again"
                effects += [self._give_up(key, why) for key in cut if key not in self._complete]
            case BatchDone(times):
                self._busy = False
                self._expect_again(now, times)
            case Tick():
                effects += self._expired(now)
        if not self._busy and (first := self._first(now)):
            effects.append(self._next(first, now))
        return effects

    @property
    def is_wanted(self) -> bool:
        """Whether a request waits for the compute thread; that thread may ask."""
        return bool(self._complete)

    def deadline(self) -> float | None:
        """When the oldest request times out."""
        oldest = next(iter(self._waiting.values()), None)
        if oldest is None:
            return None
        held = [] if self._busy else [it.until for it in self._expected.values()]
        return min([oldest.since + WAIT_MAX_S, *held])

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self._size_bytes == sum(one.size_bytes for one in self._waiting.values())
        assert len(self._waiting) <= REQUESTS_MAX
        assert self._size_bytes <= INPUT_BYTES_MAX or len(self._waiting) == 1
        assert all(self._waiting[key].complete for key in self._complete)
        assert len(self._complete) == sum(one.complete for one in self._waiting.values())

    def _arrived(self, event: InputArrived, now: float) -> list[Effect]:
        key = (event.stage, event.request)
        waiting = self._waiting.get(key)
        if waiting is None:
            waiting = self._waiting[key] = _Waiting(event, now)
        elif event.place in waiting.tensors or waiting.first.samples != event.samples:
            return []  # a duplicate, or another request with the same id: the first counts
        waiting.tensors[event.place] = event.tensor
        waiting.size_bytes += event.size_bytes
        self._size_bytes += event.size_bytes
        if waiting.complete:
            self._complete[key] = None
            if event.shared and (others := self._expected.get(event.stage)):
                others.until = now + others.patience_s
        return self._give_way()

    def _give_way(self) -> list[Effect]:
        """Drops the oldest requests over the limits, incomplete ones first."""
        effects: list[Effect] = []
        while len(self._waiting) > REQUESTS_MAX or (
            self._size_bytes > INPUT_BYTES_MAX and len(self._waiting) > 1
        ):
            keys = (key for key in self._waiting if key not in self._complete)
            effects.append(
                self._give_up(
                    next(keys, next(iter(self._waiting))),
                    "too many requests are waiting on this host",
                )
            )
        return effects

    def _expired(self, now: float) -> list[Effect]:
        late = [key for key, one in self._waiting.items() if one.since + WAIT_MAX_S <= now]
        return [self._give_up(key, f"it timed out after {WAIT_MAX_S:g} s") for key in late]

    def _give_up(self, key: tuple[Hashable, bytes], reason: str) -> Reject:
        return Reject(key[1], self._remove(key).first.where, reason)

    def _first(self, now: float) -> tuple[Hashable, bytes] | None:
        """The request that has been complete longest, and does not wait for others."""
        late = [stage for stage, others in self._expected.items() if others.until <= now]
        for stage in late:
            del self._expected[stage]
        for key in self._complete:
            others = self._expected.get(key[0])
            if (
                not (others and self._waiting[key].first.shared)
                or self._shared(key[0]) >= others.count
            ):
                return key
        return None

    def _shared(self, stage: Hashable) -> int:
        return sum(
            key[0] == stage and self._waiting[key].first.shared > 0 for key in self._complete
        )

    def _expect_again(self, now: float, times: int) -> None:
        """Expects the next tokens of those that were just computed, beside those that wait."""
        stage, shared, since = self._running
        waiting = self._shared(stage)
        if shared and shared + waiting > 1:
            patience_s = min(BATCH_WAIT_S, (now - since) / times / 2)
            # While nobody waits, it costs nothing to expect them for longer.
            until = now + (patience_s if waiting else BATCH_WAIT_S)
            self._expected[stage] = _Expected(shared + waiting, patience_s, until)

    def _next(self, first: tuple[Hashable, bytes], now: float) -> RunBatch:
        self._busy = True
        self._expected.pop(first[0], None)
        oldest = self._waiting[first].first
        chosen, samples = [first], oldest.samples
        if not oldest.session or oldest.shared:
            for key in self._complete:
                waiting = self._waiting[key].first
                fits = samples + waiting.samples <= waiting.together_max
                alike = (bool(waiting.session), waiting.shared) == (
                    bool(oldest.session), oldest.shared,
                )  # fmt: skip
                if key != first and key[0] == first[0] and fits and alike:
                    chosen.append(key)
                    samples += waiting.samples
        self._running = first[0], len(chosen) if oldest.shared else 0, now
        return RunBatch(first[0], tuple(self._part(key) for key in chosen))

    def _part(self, key: tuple[Hashable, bytes]) -> BatchItem:
        waiting = self._remove(key)
        first = waiting.first
        tensors = tuple(waiting.tensors[place] for place in range(first.places))
        return BatchItem(key[1], first.samples, tensors, first.where, first.session)

    def _remove(self, key: tuple[Hashable, bytes]) -> _Waiting:
        waiting = self._waiting.pop(key)
        self._complete.pop(key, None)
        self._size_bytes -= waiting.size_bytes
        return waiting
