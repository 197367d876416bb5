"""Distributed tracing of training steps and inference requests, without context propagation.

A trace is one step or one request. Its id and that of its root span are hashes of the network and
the step or request id, so hosts add to the same trace with no extra bytes on the wire.

Hosts also sample the same traces: those whose number is a multiple of a power of two that grows
with the step rate. If two hosts measure different rates, one traces a superset of the other's.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.core import keep_latest

TRACE_EVERY_S = 0.5  # the minimum interval between a network's traces
_REMEMBERED = 256  # how many sampling decisions, and networks, are remembered
_ID_BYTES = 8

Fields = Mapping[str, str | int | float]
_NAMED = 4


@dataclass(frozen=True, slots=True)
class Span:
    """A finished span. `parent` is b"" for the root span of a trace."""

    trace: bytes
    id: bytes
    parent: bytes
    name: str
    began_ns: int
    ended_ns: int
    peer: str
    """The peer id that did the work; "" for a client."""
    fields: Fields
    failed: str


@dataclass(frozen=True, slots=True)
class SpanContext:
    """Identifies a span within a trace; the span may still be open."""

    trace: bytes
    id: bytes
    parent: bytes
    write: Callable[[Span], None]

    def below(self, *what: str | int) -> SpanContext:
        """A child span; `what` distinguishes it from its siblings."""
        return SpanContext(self.trace, _hash(self.trace, *what)[:_ID_BYTES], self.id, self.write)

    def ended(
        self, name: str, began_ns: int, fields: Fields, *, peer: str = "", failed: str = ""
    ) -> None:
        """Ends the span now, and exports it."""
        now = time.time_ns()
        self.write(
            Span(self.trace, self.id, self.parent, name, began_ns, now, peer, fields, failed)
        )


class Spans:
    """Decides which steps and requests are sampled. Thread-safe."""

    def __init__(self, write: Callable[[Span], None], now: Callable[[], float] = time.monotonic):
        self._write = write
        self._now = now
        self._samplers: dict[tuple[str, str], _Sampler] = {}
        self._lock = threading.Lock()

    def step(self, network_id: str, step: int) -> SpanContext | None:
        """The root span of a step; None if it is not sampled."""
        return self._root("step", network_id, step, str(step))

    def answer(self, network_id: str, request_id: bytes) -> SpanContext | None:
        """The root span of an inference request; None if it is not sampled."""
        number = int.from_bytes(request_id[-4:], "big")
        return self._root("answer", network_id, number, request_id.hex())

    def _root(self, kind: str, network_id: str, number: int, which: str) -> SpanContext | None:
        with self._lock:
            sampler = self._samplers.get((kind, network_id))
            if sampler is None:
                sampler = _Sampler()
                keep_latest(self._samplers, (kind, network_id), sampler, _REMEMBERED)
            if not sampler.chooses(number, self._now()):
                return None
        ids = _hash(b"p2pnet", kind, network_id, which)
        return SpanContext(ids[:16], ids[16 : 16 + _ID_BYTES], b"", self._write)


class _Sampler:
    """An adaptive sampler: estimates the rate of steps or requests, and picks some by number."""

    def __init__(self) -> None:
        self._chosen: dict[int, bool] = {}
        self._came_at = -math.inf
        self._gap_s = 2 * TRACE_EVERY_S

    def chooses(self, number: int, now: float) -> bool:
        """Whether this number is sampled; repeated calls give the same result."""
        if number not in self._chosen:
            gap_s = min(now - self._came_at, 2 * TRACE_EVERY_S)
            # Adapt quickly to a rising rate and slowly to a falling one, to err towards fewer
            # traces.
            share = 2 if gap_s < self._gap_s else 8
            self._gap_s += (gap_s - self._gap_s) / share
            self._came_at = now
            every = 1 << max(0, math.ceil(math.log2(TRACE_EVERY_S / max(self._gap_s, 1e-6))))
            keep_latest(self._chosen, number, number % every == 0, _REMEMBERED)
        return self._chosen[number]


def named(what: str, nodes: Sequence[str]) -> str:
    """Formats a span name that lists the first few nodes involved."""
    more = f" and {len(nodes) - _NAMED} more" if nodes[_NAMED:] else ""
    return f"{what} {', '.join(nodes[:_NAMED])}{more}"


def _hash(first: bytes, *what: str | int) -> bytes:
    return hashlib.sha256(b"\0".join((first, *(str(part).encode() for part in what)))).digest()


class Tracing:
    """The process-wide sampler; None if tracing is off, which then has no overhead."""

    spans: Spans | None = None
