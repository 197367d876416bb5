"""What is traced of training steps and answers, under ids that all hosts know by themselves.

A trace is one step, or one answer. Its id and that of its first span follow from the network and
the step, or from the request. So hosts add to the same trace without a byte more on the wire.

They also choose the same ones: of fast steps those with round numbers, the rounder the faster.
Where two hosts measure another pace, one of them traces all that the other does, and more.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.core import keep_latest

APART_S = 0.5  # between the traces of a network, at least
_REMEMBERED = 256  # steps or answers whose choice is known, and networks
_ID_BYTES = 8

Fields = Mapping[str, str | int | float]
_NAMED = 4


@dataclass(frozen=True, slots=True)
class Span:
    """Something that was done. `parent`: b"" for the first span of a trace."""

    trace: bytes
    id: bytes
    parent: bytes
    name: str
    began_ns: int
    ended_ns: int
    peer: str
    """Who did it; "": a client."""
    fields: Fields
    failed: str


@dataclass(frozen=True, slots=True)
class SpanContext:
    """A span in a trace, which may not have ended yet."""

    trace: bytes
    id: bytes
    parent: bytes
    write: Callable[[Span], None]

    def below(self, *what: str | int) -> SpanContext:
        """A span that this one contains; `what` tells it from the others."""
        return SpanContext(self.trace, _hash(self.trace, *what)[:_ID_BYTES], self.id, self.write)

    def ended(
        self, name: str, began_ns: int, fields: Fields, *, peer: str = "", failed: str = ""
    ) -> None:
        """Writes the span."""
        now = time.time_ns()
        self.write(
            Span(self.trace, self.id, self.parent, name, began_ns, now, peer, fields, failed)
        )


class Spans:
    """Chooses what is traced. Thread-safe."""

    def __init__(self, write: Callable[[Span], None], now: Callable[[], float] = time.monotonic):
        self._write = write
        self._now = now
        self._paces: dict[tuple[str, str], _Pace] = {}
        self._lock = threading.Lock()

    def step(self, network_id: str, step: int) -> SpanContext | None:
        """The first span of a step; None: it is not traced."""
        return self._first("step", network_id, step, str(step))

    def answer(self, network_id: str, request_id: bytes) -> SpanContext | None:
        """The first span of an inference; None: it is not traced."""
        number = int.from_bytes(request_id[-4:], "big")
        return self._first("answer", network_id, number, request_id.hex())

    def _first(self, kind: str, network_id: str, number: int, which: str) -> SpanContext | None:
        with self._lock:
            pace = self._paces.get((kind, network_id))
            if pace is None:
                pace = _Pace()
                keep_latest(self._paces, (kind, network_id), pace, _REMEMBERED)
            if not pace.chooses(number, self._now()):
                return None
        ids = _hash(b"p2pnet", kind, network_id, which)
        return SpanContext(ids[:16], ids[16 : 16 + _ID_BYTES], b"", self._write)


class _Pace:
    """How fast numbers come, and which of them are chosen."""

    def __init__(self) -> None:
        self._chosen: dict[int, bool] = {}
        self._came_at = -math.inf
        self._gap_s = 2 * APART_S

    def chooses(self, number: int, now: float) -> bool:
        """Whether this one is traced; the same whenever it is asked."""
        if number not in self._chosen:
            gap_s = min(now - self._came_at, 2 * APART_S)
            # Quickly towards more, slowly towards fewer a second: rather too few traces.
            share = 2 if gap_s < self._gap_s else 8
            self._gap_s += (gap_s - self._gap_s) / share
            self._came_at = now
            every = 1 << max(0, math.ceil(math.log2(APART_S / max(self._gap_s, 1e-6))))
            keep_latest(self._chosen, number, number % every == 0, _REMEMBERED)
        return self._chosen[number]


def named(what: str, nodes: Sequence[str]) -> str:
    """A span's name, with the nodes that it is about."""
    more = f" and {len(nodes) - _NAMED} more" if nodes[_NAMED:] else ""
    return f"{what} {', '.join(nodes[:_NAMED])}{more}"


def _hash(first: bytes, *what: str | int) -> bytes:
    return hashlib.sha256(b"\0".join((first, *(str(it).encode() for it in what)))).digest()


class Tracing:
    """Whether this process traces; None: it does not, which costs nothing."""

    spans: Spans | None = None
