"""Asks peers that this node meets whether they serve the DHT, and so may enter its table."""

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
_AT_ONCE = 8
_MOST = 256
_QUIET_S = 10.0
_QUIET_MAX = 1024

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Check:
    """A check of a peer; `fed`: the core does the rest."""

    done: trio.Event = field(default_factory=trio.Event)
    fed: bool = False


class Newcomers:
    """The peers that are being checked. For the arguments see `Carrier`."""

    def __init__(
        self,
        network: Network,
        core: Kademlia,
        *,
        protocol: str,
        feed: Callable[..., None],
        spawn: Callable[..., None],
        now: Callable[[], float],
    ) -> None:
        self._network, self._core, self._protocol = network, core, protocol
        self._feed, self._spawn, self._now = feed, spawn, now
        self._checks: dict[str, _Check] = {}
        self._quiet_until: dict[str, float] = {}  # peers that did not say whether they serve
        self._slots = trio.CapacityLimiter(_AT_ONCE)

    def consider(self, peer_id: str, addrs: tuple[str, ...], *, waited_for: bool = False) -> None:
        """Checks a peer, if the table has a place for it.

        A peer that did not say is not asked again at once. A peer that a caller waits for skips
        the queue: otherwise silent peers could keep all others out.
        """
        if not self._core.wants(peer_id) or peer_id in self._checks:
            return
        quiet = self._quiet_until.get(peer_id, 0.0) > self._now()
        if waited_for or (not quiet and len(self._checks) < _MOST):
            self._checks[peer_id] = _Check()
            slots = trio.CapacityLimiter(1) if waited_for else self._slots
            self._spawn(self._check, peer_id, addrs, slots)

    async def decided(self, peer_id: str) -> None:
        """Waits until it is known whether the peer enters the table."""
        if (check := self._checks.get(peer_id)) is not None:
            await check.done.wait()

    def end_decided(self) -> None:
        """Ends the checks that the core is done with."""
        for peer_id, check in list(self._checks.items()):
            if check.fed and not self._core.checking(peer_id):
                del self._checks[peer_id]
                check.done.set()

    async def _check(
        self, peer_id: str, addrs: tuple[str, ...], slots: trio.CapacityLimiter
    ) -> None:
        try:
            async with slots:
                if peer_id not in self._network.connected():
                    await self._network.connect(peer_id, addrs, timeout_s=_TIMEOUT_S)
                spoken = await self._network.protocols(peer_id, timeout_s=_TIMEOUT_S)
            if spoken:
                addrs = addrs or self._network.listen_addrs(peer_id)[: wire.ADDRS_MAX]
                server, holder = self._protocol in spoken, RECORD_PROTOCOL in spoken
                addr = self._network.seen_at(peer_id)
                self._checks[peer_id].fed = True
                self._feed(ev.PeerSeen(peer_id, addrs, server, holder, addr))
        except RemoteError as error:
            _log.debug("peer %s: %s", peer_id, error)
        finally:
            if peer_id in self._checks and not self._checks[peer_id].fed:
                self._checks.pop(peer_id).done.set()
                keep_latest(self._quiet_until, peer_id, self._now() + _QUIET_S, _QUIET_MAX)
