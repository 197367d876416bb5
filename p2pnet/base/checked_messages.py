"""Remembers which messages have passed an expensive check, without keeping the messages."""

from __future__ import annotations

import hashlib
from collections.abc import Callable


class CheckedMessages:
    """The SHA-256 digests of at most `count_max` recently used messages. Thread-safe.

    `functools.lru_cache` would keep its arguments, and peers decide how large those are. This uses
    about 100 bytes per message.
    """

    def __init__(self, count_max: int) -> None:
        self._generation_max = count_max // 2
        self._recent: set[bytes] = set()
        self._older: set[bytes] = set()

    def check(self, message: bytes, check: Callable[[], object]) -> None:
        """Calls `check`, which raises for a bad message, unless this one has passed recently."""
        digest = hashlib.sha256(message).digest()
        if digest in self._recent:
            return
        if digest not in self._older:
            check()
        if len(self._recent) >= self._generation_max:
            self._older, self._recent = self._recent, set()
        self._recent.add(digest)
