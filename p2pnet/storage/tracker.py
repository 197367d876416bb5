"""A trusted node's plan for sending each chunk about once. Sans-I/O.

The node introduces a blob's downloaders to each other, like a BitTorrent tracker. They ask it only
for chunks that none of their sources has, and it grants a few at a time, as in super-seeding
(BEP 16): sent to all at once, no chunk would arrive and spread until late.
"""

from __future__ import annotations

import math
import random
from collections import deque
from dataclasses import dataclass, field
from enum import IntEnum

from p2pnet.base.core import keep_latest
from p2pnet.storage.chunk_picker import Patience, some_of

BLOBS_MAX, TRACKED_PEERS_MAX = 1024, 256  # remembered, and for each blob
NAMED_PEERS = 16
# The chunks on their way are WINDOW_MIN, plus those that arrived in the last GRANT_WINDOW_S. By
# Little's law, that fills a fast link, and keeps the time of each chunk short on a slow one.
# Chunks that took longer than QUEUED_S shared a full link. They arrive together, and would widen
# the window each time.
WINDOW_MIN, GRANT_WINDOW_S, QUEUED_S = 3, 0.5, 1.5
GRANT_MAX = 16  # chunks
# A chunk is not sent again for SPREAD_S after it has arrived, times the square of the copies of its
# blob that were sent since the last quiet time of SPREAD_S_MAX.
SPREAD_S, SPREAD_S_MAX = 3.0, 30.0
CROWDED_S = 5.0  # for this long after two peers have asked, chunks are granted one by one

Key = tuple[str, bytes]
"""A download: the peer and the blob's digest."""


class Urgency(IntEnum):
    """Which chunks a downloader asks for."""

    NEW = 0  # those that were never sent, as it is busy with its sources
    RARE = 1  # also those that have had time to spread
    ANY = 2  # it has no other source


@dataclass(slots=True)
class _Blob:
    sent: int = 0
    repeats: int = 0  # the number of chunks that were sent again
    asked_at: float = 0.0
    spreading: deque[tuple[float, int]] = field(default_factory=deque)  # since when, chunks
    peers: dict[str, None] = field(default_factory=dict)


class Tracker:
    """The downloads of all blobs from this node, which share its uplink."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._blobs: dict[bytes, _Blob] = {}
        self._waiting: dict[Key, tuple[int, Urgency]] = {}
        self._granted: dict[Key, tuple[int, float]] = {}  # chunks, when
        self._taken: dict[Key, None] = {}  # the grants whose transfers have begun
        self._arrivals = deque[float]()
        self._patience = Patience()
        self._askers: dict[str, float] = {}  # the last two, and when

    def join(self, key: Key, serves: bool, now: float) -> None:
        """Records a request, which ends the download's grant. Only who `serves` is named."""
        peer_id, digest = key
        blob = self._blobs.get(digest) or _Blob()
        blob.repeats *= now < blob.asked_at + SPREAD_S_MAX
        blob.asked_at = now
        keep_latest(self._blobs, digest, blob, BLOBS_MAX)
        keep_latest(self._askers, peer_id, now, 2)
        self.sent(key, now, now)
        if serves:
            keep_latest(blob.peers, peer_id, None, TRACKED_PEERS_MAX)
        else:
            blob.peers.pop(peer_id, None)

    def peers(self, key: Key) -> list[str]:
        """Some other peers that have or are fetching a blob."""
        others = [peer for peer in self._blobs.get(key[1], _Blob()).peers if peer != key[0]]
        return self._rng.sample(others, min(NAMED_PEERS, len(others)))

    def is_idle(self, now: float) -> bool:
        """Whether only one peer is downloading, which may then take what it likes."""
        return sum(at > now - CROWDED_S for at in self._askers.values()) < 2

    def wait(self, key: Key, chunks: int, urgency: Urgency) -> None:
        """Queues a download for some of these chunks; without any, removes it from the queue."""
        self._waiting.pop(key, None)
        if chunks:
            self._waiting[key] = chunks, urgency

    def sending(self, key: Key) -> None:
        """Records that a transfer begins."""
        if key in self._granted:
            self._taken[key] = None

    def sent(self, key: Key, began: float, now: float) -> None:
        """Records that a transfer has ended, and so the grant from before it `began`."""
        chunks, granted_at = self._granted.get(key, (0, math.inf))
        if granted_at <= began and (blob := self._blobs.get(key[1])) is not None:
            del self._granted[key]
            blob.spreading.append((now, chunks))
            # In a crowd, many have found a source while they waited. That says nothing of the link.
            if key in self._taken:
                del self._taken[key]
                self._patience.add(now - granted_at)
                if now - granted_at <= QUEUED_S:
                    self._arrivals.extend([now] * chunks.bit_count())

    def grant(self, now: float) -> list[tuple[Key, int]]:
        """The downloads that may now fetch chunks, first come, first served."""
        while self._arrivals and self._arrivals[0] < now - GRANT_WINDOW_S:
            self._arrivals.popleft()
        since = now - self._patience.seconds
        self._granted = {key: grant for key, grant in self._granted.items() if grant[1] >= since}
        self._taken = {key: None for key in self._taken if key in self._granted}
        room = WINDOW_MIN + len(self._arrivals)
        room -= sum(chunks.bit_count() for chunks, _ in self._granted.values())
        count_max = min(GRANT_MAX, math.ceil(room / max(1, len(self._waiting))))
        grants: list[tuple[Key, int]] = []
        recent: dict[bytes, int] = {}
        for key, (wanted, urgency) in self._waiting.items():
            if room <= 0:
                break
            if (blob := self._blobs.get(digest := key[1])) is None:
                continue
            if digest not in recent:
                recent[digest] = self._recent(digest, now)
            choices = (wanted & ~blob.sent, wanted & ~recent[digest], wanted)[: urgency + 1]
            if chunks := some_of(next(filter(None, choices), 0), count_max, self._rng):
                blob.repeats += (chunks & blob.sent).bit_count()
                blob.sent |= chunks
                recent[digest] |= chunks
                room -= chunks.bit_count()
                self._granted[key] = chunks, now
                grants.append((key, chunks))
        for key, _ in grants:
            del self._waiting[key]
        return grants

    def _recent(self, digest: bytes, now: float) -> int:
        """The chunks of a blob that are on their way, or have just arrived."""
        blob, found = self._blobs[digest], 0
        copies = 1 + blob.repeats / max(1, blob.sent.bit_count())
        since = now - min(SPREAD_S_MAX, SPREAD_S * copies**2)
        while blob.spreading and blob.spreading[0][0] < since:
            blob.spreading.popleft()
        for _, chunks in blob.spreading:
            found |= chunks
        for key, (chunks, _) in self._granted.items():
            found |= chunks if key[1] == digest else 0
        return found
