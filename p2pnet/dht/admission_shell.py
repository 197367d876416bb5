"""Probes newly seen peers to find out whether they are DHT servers for the routing table."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from p2pnet.base.core import keep_latest
from p2pnet.dht import dht_events as ev
from p2pnet.dht import wire
from p2pnet.dht.kademlia import Kademlia
from p2pnet.dht.wire import RECORD_PROTOCOL
from p2pnet.errors import RemoteError
from p2pnet.net.network import Network

_TIMEOUT_S = 5.0
_CONCURRENT_MAX = 8
_PENDING_MAX = 256
_RETRY_S = 10.0
_RETRIES_MAX = 1024

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Probe:
    """A probe in progress. `fed` is True once it was handed to the core, which completes it."""

    done: trio.Event = field(default_factory=trio.Event)
    fed: bool = False


@dataclass(eq=False)
class Admission:
    """Tracks the peers that are being probed. For the arguments, see `RequestSender`."""

    network: Network
    core: Kademlia
    protocol: str
    feed: Callable[..., None]
    spawn: Callable[..., None]
    now: Callable[[], float]

    def __post_init__(self) -> None:
        self._probes: dict[str, _Probe] = {}
        self._retry_at: dict[str, float] = {}  # peers whose last probe had no result
        self._slots = trio.CapacityLimiter(_CONCURRENT_MAX)

    def consider(self, peer_id: str, addrs: tuple[str, ...], *, waited_for: bool = False) -> None:
        """Probes a peer if the routing table has room for it.

        A peer whose probe had no result is not probed again immediately. If a caller is waiting for
        the result, the probe skips the queue; otherwise unresponsive peers could block all others.
        """
        if not self.core.wants(peer_id) or peer_id in self._probes:
            return
        is_backing_off = self._retry_at.get(peer_id, 0.0) > self.now()
        if waited_for or (not is_backing_off and len(self._probes) < _PENDING_MAX):
            self._probes[peer_id] = _Probe()
            slots = trio.CapacityLimiter(1) if waited_for else self._slots
            self.spawn(self._check, peer_id, addrs, slots)

    async def decided(self, peer_id: str) -> None:
        """Waits until the peer has been admitted to the routing table or rejected."""
        if (check := self._probes.get(peer_id)) is not None:
            await check.done.wait()

    def end_decided(self) -> None:
        """Completes the probes that the core has finished."""
        for peer_id, check in list(self._probes.items()):
            if check.fed and not self.core.requests.checks(peer_id):
                del self._probes[peer_id]
                check.done.set()

    async def _check(
        self, peer_id: str, addrs: tuple[str, ...], slots: trio.CapacityLimiter
    ) -> None:
        try:
            async with slots:
                if peer_id not in self.network.connected():
                    await self.network.connect(peer_id, addrs, timeout_s=_TIMEOUT_S)
                spoken = await self.network.protocols(peer_id, timeout_s=_TIMEOUT_S)
            if spoken:
                addrs = addrs or self.network.listen_addrs(peer_id)[: wire.ADDRS_MAX]
                server, holder = self.protocol in spoken, RECORD_PROTOCOL in spoken
                addr = self.network.seen_at(peer_id)
                self._probes[peer_id].fed = True
                self.feed(ev.PeerSeen(peer_id, addrs, server, holder, addr))
        except RemoteError as error:
            _log.debug("peer %s: %s", peer_id, error)
        finally:
            if peer_id in self._probes and not self._probes[peer_id].fed:
                self._probes.pop(peer_id).done.set()
                keep_latest(self._retry_at, peer_id, self.now() + _RETRY_S, _RETRIES_MAX)
