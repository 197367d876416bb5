"""Limits what the gateway stores for other peers of hivemind's DHT.

hivemind limits neither a value's content nor the total size, and one value that is not msgpack
makes a whole lookup fail.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from copy import copy
from typing import Any

from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
from hivemind.dht.validation import RecordValidatorBase
from hivemind.utils import MSGPackSerializer
from hivemind.utils.timed_storage import TimedStorage, ValueWithExpiration, get_dht_time

TABLE_BYTES_MAX = 32 << 20  # hivemind sends all of it to each new peer
CACHED_BYTES_MAX = 16 << 20
ITEM_BYTES_MAX = 64 << 10
SUBKEY_BYTES_MAX = 1024  # hivemind's own sub-keys contain an RSA key
TTL_S_MAX = 24 * 3600.0
ENTRY_BYTES = 1024  # memory per entry on top of its value: objects, dicts and a heap
COUNT_S = 1.0  # minimum interval between exact counts, which visit every entry

GARBAGE = MSGPackSerializer.dumps(None)
_FROM_PEER = object()


class Readable(RecordValidatorBase):  # type: ignore[misc]  # hivemind has no types
    """Reads invalid values as None, so that they do not fail a whole lookup."""

    def validate(self, record: Any) -> bool:
        """Accepts everything; `BoundedStorage` is what rejects values."""
        return True

    def strip_value(self, record: Any) -> Any:
        """The value to read: None if the stored one is invalid."""
        return record.value if _is_readable(record.value) else GARBAGE


class BoundedStorage(DHTLocalStorage):  # type: ignore[misc]
    """hivemind's storage, limited in bytes and to readable values.

    When it is full, it refuses other peers' values but still accepts this peer's own.
    """

    def __init__(self, bytes_max: int, now: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._now = now
        self._used_bytes = 0  # upper limit: replaced and expired values count until `_tidy`
        self._counted_at = -math.inf

    def store(self, key: Any, value: Any, expiration_time: float, subkey: Any = _FROM_PEER) -> bool:
        """Stores a value.

        hivemind passes `subkey`, which may be None, for this peer's own values (`store_many`),
        and omits it for others' (`rpc_store`).
        """
        if subkey is not None and subkey is not _FROM_PEER:
            return self._store_subkey(key, subkey, value, expiration_time, ours=True)
        if not self._admit(value, expiration_time, ours=subkey is None):
            return False
        return bool(TimedStorage.store(self, key, value, expiration_time))

    def store_subkey(self, key: Any, subkey: Any, value: Any, expiration_time: float) -> bool:
        """Stores another peer's value under a sub-key."""
        return self._store_subkey(key, subkey, value, expiration_time, ours=False)

    def get(self, key: Any) -> Any:
        """A value with its expiration; a dictionary is copied.

        hivemind's lookup merges other peers' values into the returned dictionary.
        """
        held = super().get(key)
        if held is None or not isinstance(held.value, DictionaryDHTValue):
            return held
        mine = copy(held.value)
        mine.data, mine.key_to_heap = dict(mine.data), dict(mine.key_to_heap)
        mine.expiration_heap = list(mine.expiration_heap)
        return ValueWithExpiration(mine, held.expiration_time)

    def copy_from(self, other: DHTLocalStorage) -> None:
        """Copies the values of another storage."""
        for key, (value, expires) in other.items():
            if not isinstance(value, DictionaryDHTValue):
                self.store(key, value, expires)
                continue
            for subkey, (inner, inner_expires) in value.items():
                self.store_subkey(key, subkey, inner, inner_expires)

    def _store_subkey(
        self, key: Any, subkey: Any, value: Any, expiration_time: float, *, ours: bool
    ) -> bool:
        if not _fits_subkey(subkey) or not self._admit(value, expiration_time, ours=ours):
            return False
        held = super().get(key)
        if held is not None and isinstance(held.value, DictionaryDHTValue):
            if expiration_time > held.value.latest_expiration_time:
                TimedStorage.store(self, key, held.value, expiration_time)
            return bool(held.value.store(subkey, value, expiration_time))
        if held is not None and expiration_time <= held.expiration_time:
            return False
        under = DictionaryDHTValue()
        under.store(subkey, value, expiration_time)
        return bool(TimedStorage.store(self, key, under, expiration_time))

    def _admit(self, value: Any, expiration_time: float, *, ours: bool) -> bool:
        values = [value]
        if isinstance(value, DictionaryDHTValue):  # the result of a lookup, for the cache
            values = [inner for _, (inner, _) in value.items()]
        if not all(isinstance(one, bytes) and len(one) <= ITEM_BYTES_MAX for one in values):
            return False
        if not -math.inf < expiration_time <= get_dht_time() + TTL_S_MAX:  # also rejects NaN
            return False
        size_bytes = sum(ENTRY_BYTES + len(one) for one in values)
        if not self._has_room(size_bytes) and not ours:
            return False
        if not all(map(_is_readable, values)):
            return False
        self._used_bytes += size_bytes
        return True

    def _has_room(self, size_bytes: int) -> bool:
        if self._used_bytes + size_bytes > self._bytes_max:
            if self._now() - self._counted_at < COUNT_S:
                return False
            self._counted_at = self._now()
            self._used_bytes = _tidy(self)
        return self._used_bytes + size_bytes <= self._bytes_max


def _tidy(storage: TimedStorage[Any, Any]) -> int:
    """Drops expired values and heap entries of replaced ones; returns the size in bytes."""
    used_bytes = 0
    for _, (value, _) in storage.items():  # drops expired values
        used_bytes += ENTRY_BYTES
        used_bytes += _tidy(value) if isinstance(value, DictionaryDHTValue) else len(value)
    storage.expiration_heap = sorted(
        storage.key_to_heap.values(), key=lambda one: one.expiration_time
    )
    return used_bytes


def _is_readable(packed: bytes) -> bool:
    try:
        MSGPackSerializer.loads(packed)
    except Exception:  # msgpack and hivemind's extension types raise anything
        return False
    return True


def _fits_subkey(subkey: Any) -> bool:
    try:
        hash(subkey)
        return len(MSGPackSerializer.dumps(subkey)) <= SUBKEY_BYTES_MAX
    except Exception:  # not encodable: it would break every answer that contains it
        return False
