"""What the chunk downloads of a node or a client remember for each other. Sans-I/O."""

from __future__ import annotations

import math

from p2pnet.base.core import keep_latest
from p2pnet.base.units import format_size

AVOIDED_MAX = 4096
GAP_S = 30.0  # downloads with a shorter pause between them are reported as one


class DownloadHistory:
    """The peers to avoid as sources, and the progress of consecutive downloads.

    Attributes:
        began: when the first of these downloads began.
    """

    def __init__(self) -> None:
        self.began = self._active_at = -math.inf
        self._finished_bytes = 0
        self._running: dict[bytes, tuple[int, int]] = {}  # by digest: bytes so far, and in all
        self._avoided: dict[str, float] = {}  # until when

    def avoid(self, peer_id: str, until: float) -> None:
        """Excludes a peer as a source."""
        keep_latest(self._avoided, peer_id, until, AVOIDED_MAX)

    def is_avoided(self, peer_id: str, now: float) -> bool:
        return now < self._avoided.get(peer_id, -math.inf)

    def advance(self, digest: bytes, arrived_bytes: int, size_bytes: int, now: float) -> None:
        """Records a download's progress."""
        if not self._running and now > self._active_at + GAP_S:
            self.began, self._finished_bytes = now, 0
        self._running[digest], self._active_at = (arrived_bytes, size_bytes), now

    def end(self, digest: bytes, is_complete: bool) -> None:
        _, size_bytes = self._running.pop(digest, (0, 0))
        self._finished_bytes += size_bytes if is_complete else 0

    def progress(self) -> str:
        """How much has arrived, for the user; "" if nothing is being downloaded."""
        if not self._running:
            return ""
        arrived, size = (sum(column) for column in zip(*self._running.values(), strict=True))
        if self._finished_bytes:  # how many states will follow is not known here
            return f"{format_size(self._finished_bytes + arrived)} have arrived"
        return f"{format_size(arrived)} of {format_size(size)} have arrived"
