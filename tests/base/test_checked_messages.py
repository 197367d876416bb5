"""The cache of passed checks: it is bounded, and never keeps a message or a failure."""

from __future__ import annotations

import tracemalloc

import pytest

from p2pnet.base import keys
from p2pnet.base.checked_messages import CheckedMessages


def test_only_recently_used_messages_skip_the_check() -> None:
    checked, calls = CheckedMessages(8), []

    def see(message: bytes) -> None:
        checked.check(message, lambda: calls.append(message))

    see(b"once")
    for number in range(8):
        see(b"often")
        see(bytes([number]))
    see(b"once")
    assert (calls.count(b"once"), calls.count(b"often")) == (2, 1)


def test_a_failure_is_not_remembered() -> None:
    checked = CheckedMessages(8)
    for _ in range(2):
        with pytest.raises(ValueError, match="bad"):
            checked.check(b"bad", lambda: int("bad"))


def test_verifying_a_signature_does_not_keep_its_message() -> None:
    key = keys.KeyPair.from_seed(bytes(32))
    statements = [key.sign(keys.LOG_ENTRY, bytes([number]) * 100_000) for number in range(50)]
    tracemalloc.start()
    try:
        for signed in statements:
            keys.verify(keys.LOG_ENTRY, signed)
        kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, keys.__file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in kept.traces) < 100_000
