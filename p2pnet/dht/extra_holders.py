"""Lets an application name peers that hold records whatever their distance to the key. Sans-I/O.

Identities are free, so the peers closest to a key may all withhold its records (an eclipse attack).
This peer therefore also writes its records to the extra holders, and reads from them; see `direct`.
Records that only they store cost the other peers nothing, however many there are.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pnet.net.network import PeerInfo
from p2pnet.records.record import OpenRecord


@dataclass(frozen=True, slots=True)
class ExtraHolders:
    """The application's hooks. The defaults give plain Kademlia.

    Attributes:
        peers: the extra holders as of now, which may include this peer.
        pins: whether a record is *pinned*: others never displace it from a store, a message or a
            result. Strangers must be unable to sign such records.
        on_received: called with the valid records of each request and reply, before any is dropped.
        complete: given a key and records stored under it, returns those to reply with.
        is_exclusive: whether only the extra holders store a pinned record.
    """

    peers: Callable[[], Sequence[PeerInfo]] = tuple
    pins: Callable[[OpenRecord], bool] = lambda record: False
    on_received: Callable[[Sequence[OpenRecord]], None] = lambda records: None
    complete: Callable[[bytes, list[OpenRecord]], list[OpenRecord]] = lambda key, held: held
    is_exclusive: Callable[[OpenRecord], bool] = lambda record: False

    def marked(self, record: OpenRecord) -> OpenRecord:
        """The record, with `pinned` set if it applies."""
        return replace(record, pinned=True) if self.pins(record) else record

    def shared(self, records: Sequence[OpenRecord]) -> list[OpenRecord]:
        """Those of the records that the peers closest to their key store."""
        return [each for each in records if not (each.pinned and self.is_exclusive(each))]
