"""Decides which chunks of a blob to request from which source. Sans-I/O.

Chunks are picked rarest first, as in BitTorrent (Cohen, 2003). A set of chunks is an integer whose
bit N stands for chunk N.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import median

PATIENCE_FIRST_S, PATIENCE_MIN_S, PATIENCE_FACTOR = 5.0, 2.0, 3.0
STALLED_FACTOR = 3.0  # times the patience
_SAMPLES = 15


def to_bitmap(chunks: int) -> bytes:
    """A set of chunks as it is sent."""
    return chunks.to_bytes((chunks.bit_length() + 7) // 8, "little")


def from_bitmap(bitmap: bytes, count: int) -> int:
    """The inverse of `to_bitmap` for a blob of `count` chunks; other bits are ignored."""
    return int.from_bytes(bitmap[: count // 8 + 1], "little") & ((1 << count) - 1)


def indexes(chunks: int) -> Iterator[int]:
    """The chunks of a set, in order."""
    while chunks:
        yield (chunks & -chunks).bit_length() - 1
        chunks &= chunks - 1


def some_of(chunks: int, count_max: int, rng: random.Random) -> int:
    """A random subset of at most `count_max` chunks."""
    found = 0
    for _ in range(min(count_max, chunks.bit_count())):
        start = rng.randrange((left := chunks & ~found).bit_length())
        found |= 1 << start + next(indexes(left >> start))
    return found


class Patience:
    """How long a chunk may take, from how long recent ones took.

    Attributes:
        is_measured: whether any chunk has arrived.
    """

    def __init__(self) -> None:
        self.seconds, self.is_measured = PATIENCE_FIRST_S, False
        self._samples = deque[float](maxlen=_SAMPLES)

    def add(self, took_s: float) -> None:
        """Adds the time of one chunk."""
        self._samples.append(took_s)
        self.seconds = max(PATIENCE_MIN_S, PATIENCE_FACTOR * median(self._samples))
        self.is_measured = True


@dataclass(slots=True)
class _Source:
    offered: int = 0
    requested: int = 0
    heard_at: float = 0.0  # its last chunk, or the request


class ChunkPicker:
    """The state of one download. What an overdue source owes is requested from others too.

    Attributes:
        missing: the chunks that have not arrived.
    """

    def __init__(self, rng: random.Random) -> None:
        self.missing = 0
        self.patience = Patience()
        self._rng = rng
        self._sources: dict[str, _Source] = {}

    def offer(self, peer_id: str, chunks: int) -> None:
        """Records the chunks that a source says that it has."""
        self._sources.setdefault(peer_id, _Source()).offered = chunks

    def drop(self, peer_id: str) -> None:
        """Forgets a source."""
        self._sources.pop(peer_id, None)

    def pick(self, peer_id: str, count_max: int, now: float) -> int:
        """The chunks to request from a source now."""
        source = self._sources[peer_id]
        once = twice = requested = 0
        for other in self._timely(now):
            if other is not source:
                twice |= once & other.offered
                once |= other.offered
                requested |= other.requested
        useful = source.offered & self.missing & ~requested
        rarest = useful & ~once or useful & ~twice or useful
        source.requested, source.heard_at = some_of(rarest, count_max, self._rng), now
        return source.requested

    def received(self, peer_id: str, index: int, now: float) -> None:
        """Records a verified chunk."""
        source = self._sources[peer_id]
        self.patience.add(now - source.heard_at)
        source.requested, source.heard_at = source.requested & ~(1 << index), now
        self.missing &= ~(1 << index)

    def unrequested(self, now: float) -> int:
        """The missing chunks that no timely source is sending."""
        chunks = self.missing
        for source in self._timely(now):
            chunks &= ~source.requested
        return chunks

    def unavailable(self, now: float) -> int:
        """The missing chunks that no timely source has."""
        chunks = self.missing
        for source in self._timely(now):
            chunks &= ~(source.offered | source.requested)
        return chunks

    def is_stalled(self, peer_id: str, now: float) -> bool:
        """Whether a source is so much slower than the others that it should be replaced."""
        source = self._sources.get(peer_id)
        if source is None or not (source.requested and self.patience.is_measured):
            return False
        return now > source.heard_at + STALLED_FACTOR * self.patience.seconds

    def _timely(self, now: float) -> list[_Source]:
        since = now - self.patience.seconds
        return [s for s in self._sources.values() if not s.requested or s.heard_at >= since]
