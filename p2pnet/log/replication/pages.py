"""How a reader asks one replica for the pages of a log, and how long it waits for each. Sans-I/O.

A reader cannot see a reply arrive, so silence may mean a dead replica or a slow link. Therefore its
first request allows only a small reply, which must come promptly and announces the size of the next
page. That page may then take as long as the minimum rate of all transfers allows.
"""

from __future__ import annotations

from enum import Enum, auto

from p2pnet.log.entries import ENTRY_BYTES_MAX
from p2pnet.log.timings import transfer_s
from p2pnet.v1 import log_pb2

FIRST_REPLY_BYTES = 16 << 10


class _Next(Enum):
    """The kind of the next request."""

    FIRST = auto()
    ANNOUNCEMENT = auto()  # even a first reply was too large for the link
    PAGE = auto()


class Pager:
    """The requests of one read to one replica."""

    def __init__(self, network_id: str) -> None:
        self._network_id = network_id
        self._next = _Next.FIRST
        self._page_bytes = 0
        self._timeouts = 0

    @property
    def expects_page(self) -> bool:
        """Whether the reply to `request` may be large."""
        return self._next is _Next.PAGE

    @property
    def transfer_s(self) -> float:
        """The time that the reply to `request` gets, on top of that for a small reply."""
        return transfer_s(self._page_bytes) if self.expects_page else 0.0

    def request(self, from_slot: int) -> log_pb2.ReadLogRequest:
        """The next request. Pass its outcome to `answered` or `timed_out`."""
        bytes_max = 0
        match self._next:
            case _Next.FIRST:
                bytes_max = FIRST_REPLY_BYTES
            case _Next.PAGE:
                bytes_max = self._page_bytes
        return log_pb2.ReadLogRequest(
            network_id=self._network_id, from_slot=from_slot, bytes_max=bytes_max
        )

    def answered(self, reply: log_pb2.ReadLogReply) -> bool:
        """Takes a reply; returns whether it says that the log ends before the requested slot."""
        self._page_bytes = min(reply.next_page_bytes, ENTRY_BYTES_MAX)
        self._next = _Next.PAGE if self._page_bytes else _Next.FIRST
        return not reply.entries and not reply.next_page_bytes

    def overtaken(self) -> None:
        """Forgets the announced page, because another replica has sent entries of it."""
        if self._next is _Next.PAGE:
            self._next = _Next.FIRST

    def timed_out(self) -> None:
        """Notes that there was no reply."""
        self._timeouts += 1
        # One timeout is more likely a hiccup than a link too slow for a first reply.
        self._next = _Next.FIRST if self._timeouts == 1 else _Next.ANNOUNCEMENT
