"""Tracks pending DHT requests and their timeouts. Sans-I/O."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Literal

from p2pnet.base.core import add_count
from p2pnet.dht.operations import Search
from p2pnet.dht.request_handler import LocalState
from p2pnet.dht.routing_table import TIMEOUT_S_MAX
from p2pnet.dht.wire import Kind
from p2pnet.net.network import PeerInfo

_SHELL_GRACE_S = 1.0  # how late the shell may report a failure
# a peer's timeouts grow by their base value for each this many pending requests
_REQUESTS_PER_TIMEOUT = 8


# A valid reply to an "admission" probe admits the peer to the routing table. A contact that misses
# its "last chance" is removed.
Probe = Literal["admission", "last chance", None]


@dataclass(slots=True)
class Request:
    """A pending request. `operation` is None if it only maintains the routing table."""

    rpc_id: int
    peer: PeerInfo
    kind: Kind
    operation: Search | None
    probe: Probe
    sent_at: float
    timeout_s: float
    slow_at: float | None  # None once that time has passed
    overdue_at: float | None
    given_up_at: float

    @property
    def next_at(self) -> float:
        """When the request next becomes slow, overdue or timed out."""
        if self.slow_at is not None:
            return self.slow_at
        return self.given_up_at if self.overdue_at is None else self.overdue_at


class Requests:
    """Pending requests by id. A peer with an overdue request is marked as stalled."""

    def __init__(self, local: LocalState) -> None:
        self._local = local
        self._requests: dict[int, Request] = {}
        self._last_id = 0
        self.probed: dict[str, None] = {}  # peers that are being probed for admission
        self._pending_by_peer: Counter[str] = Counter()  # pending requests per peer

    def __len__(self) -> int:
        return len(self._requests)

    def open(
        self, peer: PeerInfo, kind: Kind, operation: Search | None, now: float, probe: Probe
    ) -> Request:
        """Registers a request. Its timeouts grow with the peer's pending requests."""
        trips = self._local.round_trips
        busy = 1.0 + self._pending_by_peer[peer.peer_id] / _REQUESTS_PER_TIMEOUT
        timeout_s = min(busy * trips.timeout_s(peer.peer_id), TIMEOUT_S_MAX)
        hedge_s = trips.hedge_s(peer.peer_id)
        if operation is not None:
            if operation.hedges_early:
                hedge_s = trips.early_hedge_s(peer.peer_id)
            hedge_s = min(hedge_s, operation.hedge_s_max)
        last = probe == "last chance"
        self._last_id += 1
        request = self._requests[self._last_id] = Request(
            rpc_id=self._last_id,
            peer=peer,
            kind=kind,
            operation=operation,
            probe=probe,
            sent_at=now,
            timeout_s=timeout_s,
            slow_at=None if last else now + busy * hedge_s,
            overdue_at=None if last else now + busy * trips.patience_s(peer.peer_id),
            given_up_at=now + timeout_s + _SHELL_GRACE_S,
        )
        self._pending_by_peer[peer.peer_id] += 1
        if last:
            self._local.stalled[peer.peer_id] += 1
        if probe == "admission":
            self.probed[peer.peer_id] = None
        return request

    def get(self, rpc_id: int) -> Request | None:
        """A pending request, or None."""
        return self._requests.get(rpc_id)

    def close(self, request: Request) -> None:
        """Removes a request that has ended."""
        peer_id = request.peer.peer_id
        del self._requests[request.rpc_id]
        add_count(self._pending_by_peer, peer_id, -1)
        if request.overdue_at is None:
            add_count(self._local.stalled, peer_id, -1)
        if request.probe == "admission":
            del self.probed[peer_id]

    def overdue(self, request: Request) -> None:
        request.overdue_at = None
        self._local.stalled[request.peer.peer_id] += 1

    def under_way(self) -> list[Request]:
        """All pending requests, oldest first."""
        return list(self._requests.values())

    def is_last(self, peer_id: str) -> bool:
        """Whether a last-chance request to a peer is pending."""
        return any(r.probe == "last chance" and r.peer.peer_id == peer_id for r in self.under_way())

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        # The simulator runs this after every event, and comparing two `Counter`s is slow.
        of_peers: dict[str, int] = {}
        checked = []
        for request in self._requests.values():
            peer_id = request.peer.peer_id
            of_peers[peer_id] = of_peers.get(peer_id, 0) + 1
            if request.probe == "admission":
                checked.append(peer_id)
            assert request.sent_at <= request.next_at <= request.given_up_at
        assert of_peers == dict(self._pending_by_peer)
        assert sorted(checked) == sorted(self.probed)
        assert self._local.peer_id not in of_peers, "a request to ourselves"
