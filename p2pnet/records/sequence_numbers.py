"""Keeps this node's sequence numbers increasing after its clock was set back. Sans-I/O.

Sequence numbers are timestamps. If the clock was ahead before a restart, DHT record holders know
higher numbers and refuse new records until the clock catches up. The author recovers by signing
again with a higher number. Holders thus need no exception from their rule against older records,
which a replay could exploit.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.base.keys import RECORD, KeyPair
from p2pnet.records.record import REPLAY_MS, OpenRecord
from p2pnet.v1 import common_pb2, records_pb2

_LEAD_MS_MAX = 100 * 365 * 24 * 3600 * 1000


def after_refusal(refused: int, wall_ms: int) -> int:
    """The sequence number to retry with after holders have refused a record.

    It is unknown how far the clock was ahead, because holders may remember only the number. So the
    lead over the present doubles with each refusal.
    """
    lead_ms = min(max(REPLAY_MS, 2 * (refused - wall_ms)), _LEAD_MS_MAX)
    return max(refused + 1, wall_ms + lead_ms)


@dataclass(slots=True)
class SequenceNumbers:
    """Tracks, by key, the author's sequence numbers that are ahead of the clock."""

    author: KeyPair
    _ahead: dict[bytes, int] = field(default_factory=dict)

    def refused(self, record: OpenRecord, wall_ms: int) -> None:
        """Notes that most holders refused our record, presumably because they know a newer one."""
        self._ahead[record.key] = after_refusal(record.sequence, wall_ms)

    def again(self, record: OpenRecord, known: tuple[int, int]) -> common_pb2.Signed | None:
        """Signs the record again with a high enough sequence number.

        `known` is the highest (term, sequence) that the local store remembers for it. Returns None
        if the number is high enough already, or the record has another author.
        """
        if record.author != self.author.peer_id:
            return None
        term, last = known
        last = max(last if term == record.term else 0, self._ahead.get(record.key, 0))
        if record.sequence > last:
            self._ahead.pop(record.key, None)
            return None
        self._ahead[record.key] = last + 1
        payload = records_pb2.Record.FromString(record.signed.payload)
        payload.sequence = last + 1
        return self.author.sign(RECORD, payload.SerializeToString(deterministic=True))
