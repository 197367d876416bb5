"""Pending DHT requests, and how long to wait for each. Pure."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from p2pnet.dht.operations import Search
from p2pnet.dht.request_handler import Holder
from p2pnet.dht.routing_table import TIMEOUT_S_MAX
from p2pnet.dht.wire import Kind
from p2pnet.net.network import PeerInfo

_GRACE_S = 1.0  # how late the shell may report a failure
_AT_ONCE = 8  # a peer should answer this many requests as fast as one


@dataclass(slots=True)
class Request:
    """A pending request. `operation` None: it only serves the routing table.

    `check`: a valid answer admits the peer to the table; `last`: the last chance of a contact
    before it is removed.
    """

    rpc_id: int
    peer: PeerInfo
    kind: Kind
    operation: Search | None
    check: bool
    last: bool
    sent_at: float
    timeout_s: float
    slow_at: float | None  # None: past
    overdue_at: float | None
    given_up_at: float

    @property
    def next_at(self) -> float:
        """When its state changes next."""
        if self.slow_at is not None:
            return self.slow_at
        return self.given_up_at if self.overdue_at is None else self.overdue_at


class Requests:
    """Pending requests by id. A peer with an overdue request counts as stalled in `Holder`."""

    def __init__(self, local: Holder) -> None:
        self._local = local
        self._requests: dict[int, Request] = {}
        self._last_id = 0
        self._checking: dict[str, None] = {}
        self._at_once: Counter[str] = Counter()  # by peer

    def __len__(self) -> int:
        return len(self._requests)

    def open(
        self,
        peer: PeerInfo,
        kind: Kind,
        operation: Search | None,
        now: float,
        *,
        check: bool = False,
        last: bool = False,
    ) -> Request:
        """Registers a request. The more are pending at a peer, the more time it gets."""
        trips = self._local.round_trips
        busy = 1.0 + self._at_once[peer.peer_id] / _AT_ONCE
        timeout_s = min(busy * trips.timeout_s(peer.peer_id), TIMEOUT_S_MAX)
        hedge_s = trips.hedge_s(peer.peer_id)
        if operation is not None:
            hedge_s = min(hedge_s, operation.hedge_s_max)
        self._last_id += 1
        request = self._requests[self._last_id] = Request(
            rpc_id=self._last_id,
            peer=peer,
            kind=kind,
            operation=operation,
            check=check,
            last=last,
            sent_at=now,
            timeout_s=timeout_s,
            slow_at=None if last else now + busy * hedge_s,
            overdue_at=None if last else now + busy * trips.patience_s(peer.peer_id),
            given_up_at=now + timeout_s + _GRACE_S,
        )
        self._at_once[peer.peer_id] += 1
        if last:
            self._local.stalled(peer.peer_id, +1)
        if check:
            self._checking[peer.peer_id] = None
        return request

    def get(self, rpc_id: int) -> Request | None:
        """A pending request, or None."""
        return self._requests.get(rpc_id)

    def close(self, request: Request) -> None:
        """Removes a request that has ended."""
        peer_id = request.peer.peer_id
        del self._requests[request.rpc_id]
        self._at_once[peer_id] -= 1
        if not self._at_once[peer_id]:
            del self._at_once[peer_id]
        if request.overdue_at is None:
            self._local.stalled(peer_id, -1)
        if request.check:
            del self._checking[peer_id]

    def overdue(self, request: Request) -> None:
        """Marks a request as overdue."""
        request.overdue_at = None
        self._local.stalled(request.peer.peer_id, +1)

    def under_way(self) -> list[Request]:
        """All pending requests, oldest first."""
        return list(self._requests.values())

    def checks(self, peer_id: str) -> bool:
        """Whether that peer is being checked for admission to the table."""
        return peer_id in self._checking

    def is_last(self, peer_id: str) -> bool:
        """Whether a peer's last chance is pending."""
        return any(r.last and r.peer.peer_id == peer_id for r in self._requests.values())

    @property
    def checks_count(self) -> int:
        """How many peers are being checked."""
        return len(self._checking)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        # In the simulator this runs after every event, and to compare two `Counter`s is slow.
        of_peers: dict[str, int] = {}
        checked = []
        for request in self._requests.values():
            peer_id = request.peer.peer_id
            of_peers[peer_id] = of_peers.get(peer_id, 0) + 1
            if request.check:
                checked.append(peer_id)
            assert request.sent_at <= request.next_at <= request.given_up_at
        assert of_peers == dict(self._at_once)
        assert sorted(checked) == sorted(self._checking)
        assert self._local.peer_id not in of_peers, "a request to ourselves"
