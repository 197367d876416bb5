"""Numbers this node's records above all that it has given before, whatever its clock said. Pure.

Sequence numbers are times. If the clock was ahead before a restart, holders know higher ones, and
refuse new records until the clock has caught up. They need no exception from their rule that
nothing older is taken, which an old record could use, too: a higher number is all that it takes.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.base.keys import KeyPair
from p2pnet.records.record import REPLAY_MS, OpenRecord, make_record
from p2pnet.v1 import common_pb2

_LEAD_MS_MAX = 100 * 365 * 24 * 3600 * 1000


def after_refusal(refused: int, wall_ms: int) -> int:
    """The sequence number with which to try again when holders have refused a record.

    How far our clock was ahead is unknown, as holders may only remember the number; so the distance
    to the present doubles with each refusal.
    """
    lead_ms = min(max(REPLAY_MS, 2 * (refused - wall_ms)), _LEAD_MS_MAX)
    return max(refused + 1, wall_ms + lead_ms)


@dataclass(slots=True)
class Numbering:
    """The author's last sequence numbers that are ahead of the clock, by key."""

    author: KeyPair
    _ahead: dict[bytes, int] = field(default_factory=dict)

    def refused(self, record: OpenRecord, wall_ms: int) -> None:
        """Most holders have refused a record of ours, as if they knew a newer one."""
        self._ahead[record.key] = after_refusal(record.sequence, wall_ms)

    def again(self, record: OpenRecord, known: tuple[int, int]) -> common_pb2.Signed | None:
        """The same record with a number that is high enough; None: it has one, or is another's.

        `known`: the highest (epoch, sequence) that our own store remembers of it.
        """
        if record.author != self.author.peer_id:
            return None
        term, last = known
        last = max(last if term == record.term else 0, self._ahead.get(record.key, 0))
        if record.sequence > last:
            self._ahead.pop(record.key, None)
            return None
        self._ahead[record.key] = last + 1
        return make_record(
            self.author,
            record.key,
            record.kind,
            term=record.term,
            sequence=last + 1,
            ttl_s=record.ttl_s,
            issued_at_ms=record.issued_at_ms,
            body=record.body,
        )
