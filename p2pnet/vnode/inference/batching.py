"""Continuous batching of inference requests (Yu et al., "Orca", OSDI 2022). Sans-I/O.

A request waits for all inputs of its stage, then for a compute worker. When that is free, the
callers' IP groups take turns (fair queueing): the group's request that has been ready longest runs,
batched with others for the same stage up to the maximum batch size. Ordinary requests are never
delayed: batches form only while the thread is busy.

A session's chunk runs alone, unless the caller allows batching it with chunks of the same length.
Decode steps recur at short intervals, so such a chunk waits briefly for the other sessions of the
previous batch, for as long as they keep arriving.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from itertools import chain

from p2pnet.base.core import Tick, keep_latest
from p2pnet.base.fair_table import fair_victim

REQUESTS_MAX = 1024  # waiting requests
INPUT_BYTES_MAX = 256 << 20  # total input size of the waiting requests
BATCH_WAIT_S = 0.1  # the longest wait for another session's next token
WAIT_MAX_S = 60.0  # for the inputs, and for a compute worker


@dataclass(frozen=True, slots=True)
class InputArrived:
    """One input of a stage has arrived for a request.

    Args:
        stage: the stage to run; `place` is the index of this input among its `places`.
        where: opaque context, returned with the effects.
        tensor: opaque.
        together_max: the maximum batch size, in samples.
        session: the session's id, or empty.
        shared: the chunk's length, if it may be batched with others of that length; else 0.
        owner: identifies the stage's VNodes for `VNodesDropped`.
        group: the IP group of the request's client.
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
    owner: Hashable = None
    group: str = ""


@dataclass(frozen=True, slots=True)
class VNodesDropped:
    """Some VNodes have left this host, so further inputs for them arrive elsewhere."""

    owner: Hashable


@dataclass(frozen=True, slots=True)
class BatchDone:
    """A compute worker has finished a `RunBatch`, which ran the stage this many `times`."""

    times: int = 1


Event = InputArrived | VNodesDropped | BatchDone | Tick


@dataclass(frozen=True, slots=True)
class BatchItem:
    """One request in a batch; `tensors` are in the order of the stage's inputs."""

    request: bytes
    samples: int
    tensors: tuple[object, ...]
    where: object
    session: bytes


@dataclass(frozen=True, slots=True)
class RunBatch:
    """Run a stage on these requests as one batch, then send `BatchDone`."""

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
    first: InputArrived  # all inputs of a request have the same metadata
    since: float
    tensors: dict[int, object] = field(default_factory=dict)
    size_bytes: int = 0

    @property
    def complete(self) -> bool:
        return len(self.tensors) == self.first.places


@dataclass(slots=True)
class _Expected:
    """Decode steps expected soon: their number, the wait for each, and the current deadline."""

    count: int
    patience_s: float
    until: float


class BatchScheduler:
    """Schedules the inference requests of one host."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[Hashable, bytes], _Waiting] = {}  # oldest first
        self._complete: dict[tuple[Hashable, bytes], None] = {}  # in the order they became ready
        self._size_bytes = 0
        self._busy = False
        self._running: tuple[Hashable, int, float] = (None, 0, 0.0)  # stage, batched chunks, start
        self._expected: dict[Hashable, _Expected] = {}  # by stage
        self._turns: dict[str, None] = {}  # IP groups, the one whose turn was last at the end

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """Processes an event; returns what to run and which requests were dropped."""
        effects: list[Effect] = []
        match event:
            case InputArrived():
                effects += self._arrived(event, now)
            case VNodesDropped(owner):
                affected = [key for key, one in self._waiting.items() if one.first.owner == owner]
                why = "its VNode has moved: ask again"
                effects += [self._reject(key, why) for key in affected if key not in self._complete]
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
        """Whether a request waits for a compute worker. May be read from that thread."""
        return bool(self._complete)

    def deadline(self) -> float | None:
        """When the oldest request times out, or the wait for a batch ends."""
        oldest = next(iter(self._waiting.values()), None)
        if oldest is None:
            return None
        held = [] if self._busy else [expected.until for expected in self._expected.values()]
        return min([oldest.since + WAIT_MAX_S, *held])

    def check(self) -> None:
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
        return self._shed_load()

    def _shed_load(self) -> list[Effect]:
        """Rejects the largest group's oldest requests beyond the limits, incomplete ones first."""
        effects: list[Effect] = []
        while len(self._waiting) > REQUESTS_MAX or (
            self._size_bytes > INPUT_BYTES_MAX and len(self._waiting) > 1
        ):
            by_count = len(self._waiting) > REQUESTS_MAX
            oldest = fair_victim(
                (key, one.first.group, 1 if by_count else one.size_bytes)
                for key, one in sorted(self._waiting.items(), key=lambda item: item[1].complete)
            )
            effects.append(self._reject(oldest, "too many requests are waiting on this host"))
        return effects

    def _expired(self, now: float) -> list[Effect]:
        late = [key for key, one in self._waiting.items() if one.since + WAIT_MAX_S <= now]
        return [self._reject(key, f"it timed out after {WAIT_MAX_S:g} s") for key in late]

    def _reject(self, key: tuple[Hashable, bytes], reason: str) -> Reject:
        return Reject(key[1], self._remove(key).first.where, reason)

    def _first(self, now: float) -> tuple[Hashable, bytes] | None:
        """The next group's longest-ready request that is not waiting for a fuller batch."""
        late = [stage for stage, others in self._expected.items() if others.until <= now]
        for stage in late:
            del self._expected[stage]
        shared = self._shared()
        ready: dict[str, tuple[Hashable, bytes]] = {}  # by group
        for key in self._complete:
            others, first = self._expected.get(key[0]), self._waiting[key].first
            if not (others and first.shared) or shared[key[0]] >= others.count:
                ready.setdefault(first.group, key)
        return ready[self._whose_turn(ready)] if ready else None

    def _whose_turn(self, groups: Collection[str]) -> str:
        """The group that has waited longest since its last turn."""
        new = (group for group in groups if group not in self._turns)
        return next(chain(new, (group for group in self._turns if group in groups)))

    def _shared(self) -> Counter[Hashable]:
        """By stage, the number of ready chunks that may be batched."""
        return Counter(key[0] for key in self._complete if self._waiting[key].first.shared)

    def _expect_again(self, now: float, times: int) -> None:
        """Expects the next decode steps of the finished batch, in addition to those waiting."""
        stage, shared, since = self._running
        waiting = self._shared()[stage]
        if shared and shared + waiting > 1:
            patience_s = min(BATCH_WAIT_S, (now - since) / times / 2)
            # While nothing is waiting, a longer deadline delays nothing.
            until = now + (patience_s if waiting else BATCH_WAIT_S)
            self._expected[stage] = _Expected(shared + waiting, patience_s, until)

    def _next(self, first: tuple[Hashable, bytes], now: float) -> RunBatch:
        self._busy = True
        self._expected.pop(first[0], None)
        oldest = self._waiting[first].first
        keep_latest(self._turns, oldest.group, None, REQUESTS_MAX)
        chosen, samples = [first], oldest.samples
        if not oldest.session or oldest.shared:
            for key in self._complete:
                waiting = self._waiting[key].first
                fits = samples + waiting.samples <= waiting.together_max
                alike = bool(waiting.session) == bool(oldest.session)
                alike &= waiting.shared == oldest.shared
                if key != first and key[0] == first[0] and fits and alike:
                    chosen.append(key)
                    samples += waiting.samples
        self._running = first[0], len(chosen) if oldest.shared else 0, now
        return RunBatch(first[0], tuple(self._pop_item(key) for key in chosen))

    def _pop_item(self, key: tuple[Hashable, bytes]) -> BatchItem:
        waiting = self._remove(key)
        first = waiting.first
        tensors = tuple(waiting.tensors[place] for place in range(first.places))
        return BatchItem(key[1], first.samples, tensors, first.where, first.session)

    def _remove(self, key: tuple[Hashable, bytes]) -> _Waiting:
        waiting = self._waiting.pop(key)
        self._complete.pop(key, None)
        self._size_bytes -= waiting.size_bytes
        return waiting
