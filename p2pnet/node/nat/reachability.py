"""Determines whether this node can be dialled, and finds relays if it cannot.

Three members from different IP groups dial back, and the majority decides. A node behind NAT
reserves two relays and announces their addresses as its own. It then requests port mappings from
its router, which make the relays unnecessary. A node through which others join requests them at
once, because no outsider could become a member without them.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING

import trio

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.net.multiaddr import in_url, of_socket
from p2pnet.net.nat.relay import RelayClient, RelayRoute
from p2pnet.net.nat.relay_selection import ASK_RELAY_S, NO_RELAY_S, RELAYS, to_ask
from p2pnet.net.nat.tunnel import GRPC_LISTENER, LIBP2P_LISTENER
from p2pnet.net.network import ConnectionChange, Network
from p2pnet.node.nat.dial_back import DialBack

if TYPE_CHECKING:
    from p2pnet.net.nat.port_mapping import Mapped, Router

logger = logging.getLogger(__name__)

RECHECK_REACH_S = 120.0
LACKING_S = 5.0  # how long to be without a relay before telling the user
MAP_EVERY_S = 1200.0  # a third of a mapping's lease
MAPPING_WAIT_S = 10.0  # for which the founding of a community waits for the router
MAP_AGAIN_S = 10.0  # the minimum, however short the lease
# A relay whose test has failed may only have been busy, so the wait doubles up to the second value.
CLOSED_FIRST_S, CLOSED_S = 5.0, 600.0
CLOSED_MAX = 1024

DIRECT, BY_RELAY, UNKNOWN = "direct", "relayed", ""


@dataclass(eq=False)
class Reachability:
    """Keeps this node reachable: directly, through a port mapping or through relays. Runs on trio.

    Args:
        changed: called when its public addresses have changed.
        notify: called with a sentence for the user, and the relays, when either changes.
        can_meet: returns whether hole punching works with other peers behind NAT.
        leads_here: tests whether a connection to an address arrives at this node.
        admits_newcomers: returns whether newcomers from the internet join through this node.
    """

    network: Network
    gossip: Gossip
    relayed: RelayClient
    router: Router | None = None
    _: KW_ONLY
    rng: random.Random
    changed: Callable[[], None]
    notify: Callable[[str, Sequence[str]], None]
    can_meet: Callable[[], Awaitable[bool]]
    leads_here: Callable[[str, int, str], Awaitable[bool]]
    admits_newcomers: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self.how = UNKNOWN
        self.allows_hole_punching = False
        # relays whose ports are unreachable, with the time to retry
        self._closed: dict[str, float] = {}
        self._closed_for_s: dict[str, float] = {}  # the wait after the next failure
        self._dial_back = DialBack(self.network, self.gossip, self.rng)
        self._mapped: Mapped | None = None
        self._map_at = -math.inf
        self._is_asking_router = False
        self._reported = UNKNOWN
        self._lacking_since = math.inf
        self._wake = trio.Event()
        self._checked = trio.Event()  # set at the end of each check
        self.network.watch(self._connection_changed)

    @property
    def routes(self) -> tuple[RelayRoute, ...]:
        """The relays in use."""
        return self.relayed.routes

    @property
    def can_relay(self) -> bool:
        """Whether this node relays. One in a home does so only if newcomers depend on it."""
        return self.how == DIRECT and (self._mapped is None or self.admits_newcomers())

    @property
    def is_mapped(self) -> bool:
        """Whether others reach this node through port mappings."""
        return self._mapped is not None

    @property
    def _entry_points(self) -> Sequence[RelayRoute | Mapped]:
        """The relays, or the port mapping, whose ports lead to this node."""
        return self.routes if self._mapped is None else (self._mapped,)

    def addrs(self) -> tuple[str, ...]:
        """Returns the multiaddrs on relays or the router that lead to libp2p here."""
        if self._mapped is not None:
            return (of_socket(self._mapped.host, self._mapped.ports[LIBP2P_LISTENER]),)
        return tuple(route.addr for route in self.routes)

    def targets(self) -> tuple[str, ...]:
        """Returns the targets on relays or the router that lead to gRPC here."""
        if self._mapped is not None:
            return (f"{in_url(self._mapped.host)}:{self._mapped.ports[GRPC_LISTENER]}",)
        return tuple(route.target for route in self.routes)

    def mirrors(self) -> list[str]:
        """Returns the relays' own multiaddrs, which are known to be dialable."""
        return [addr for route in self.routes if (addr := self.network.seen_at(route.relay))]

    def addrs_changed(self) -> None:
        """Rechecks after this machine's addresses have changed."""
        self._map_at = -math.inf
        self._dial_back.addrs_changed()
        self._wake.set()

    async def await_port_mapping(self) -> None:
        """Waits until the router has answered, if this node has just come to need mappings."""
        with trio.move_on_after(MAPPING_WAIT_S):
            while self._is_asking_router or self._router_due_in_s <= 0:
                self._wake.set()
                await self._checked.wait()

    def _connection_changed(self, change: ConnectionChange) -> None:
        if not change.connected and change.peer_id in (route.relay for route in self.routes):
            self._wake.set()  # the relay is gone, or will drop the reservation

    async def run(self) -> None:
        """Rechecks periodically, and renews relays and port mappings, until cancelled."""
        asked_at = -RECHECK_REACH_S
        while True:
            now = trio.current_time()
            how, before, entry_points = self.how, self.routes, self._entry_points
            if (
                self._wake.is_set()
                or self.how == UNKNOWN
                or now >= asked_at + RECHECK_REACH_S
                or self._dial_back.can_ask_first_outsider()
            ):
                self._wake = trio.Event()
                asked_at = now
                self.how = await self._test_ports(self._mapped) or self.how
            if self._router_due_in_s <= 0:
                self._is_asking_router = True
                await self._ask_router()
            if self.how == BY_RELAY:
                self._mapped = None
                await self._renew_relays()
                if self.routes != before:
                    self.allows_hole_punching = await self.can_meet()
            else:
                for route in before:
                    self.relayed.leave(route.relay)
            if (self.how, self._entry_points) != (how, entry_points):
                self.changed()
            self._report()
            self._is_asking_router = False
            self._checked.set()
            self._checked = trio.Event()
            waits_s = NO_RELAY_S if self.how == UNKNOWN or self._lacks_relays else ASK_RELAY_S
            with trio.move_on_after(max(0.0, min(waits_s, self._router_due_in_s))):
                await self._wake.wait()

    @property
    def _lacks_relays(self) -> bool:
        return self.how == BY_RELAY and not self.routes

    @property
    def _router_due_in_s(self) -> float:
        """The time until port mappings are requested or renewed. Relays come first, being faster to
        find.
        """
        has_sought_relays = bool(self.routes) or self._lacking_since < math.inf
        is_untested = self.admits_newcomers() and not self._dial_back.outsider_has_answered
        needed = has_sought_relays or is_untested or self._mapped is not None
        return self._map_at - trio.current_time() if self.router and needed else math.inf

    async def close(self) -> None:
        """Releases the router's port mappings."""
        if self.router is not None:
            await self.router.close()

    @property
    def ports(self) -> Sequence[int]:
        """The ports at which peers would dial this node from outside."""
        ports = [port for _, port in self.relayed.ports]
        return ports if self._mapped is None else self._mapped.ports

    async def _ask_router(self) -> None:
        """Requests port mappings, and uses them if members can dial back through them.

        With no member to ask, the router's word counts for a renewal, or if newcomers need it.
        """
        assert self.router is not None
        self._map_at = trio.current_time() + MAP_EVERY_S
        try:
            mapped = await self.router.map([port for _, port in self.relayed.ports])
            again_s = max(MAP_AGAIN_S, mapped.lease_s / 2)  # RFC 6887, section 11.2.1
            self._map_at = trio.current_time() + min(MAP_EVERY_S, again_s)
            is_presumed = self._mapped is not None or self.admits_newcomers()
            verdict = await self._test_ports(mapped)
            if verdict == DIRECT or (verdict == UNKNOWN and is_presumed):
                self.how, self._mapped = DIRECT, mapped
                return
            logger.info("the router maps ports, but peers cannot connect through them")
            await self.router.close()
        except UnreachableError as error:
            logger.info("%s", error)
        if self._mapped is not None and self.how == DIRECT:
            self.how = UNKNOWN
        self._mapped = None

    async def _test_ports(self, mapped: Mapped | None) -> str:
        """Returns the majority's verdict on the mapped or own ports; UNKNOWN without answers."""
        ports = [port for _, port in self.relayed.ports] if mapped is None else mapped.ports
        replies = await self._dial_back.reached(ports, mapped=mapped is not None)
        answers = [set(ports) <= set(reached) for reached in replies]
        if not answers:
            return UNKNOWN
        return DIRECT if 2 * sum(answers) >= len(answers) else BY_RELAY

    async def _renew_relays(self) -> None:
        """Renews the relays in use, and asks further members if there are too few."""
        using = [route.relay for route in self.routes]
        now = trio.current_time()
        others = [
            peer for peer in self._dial_back.direct_members() if self._closed.get(peer, now) <= now
        ]
        for peer_id in to_ask(using, others, self.rng):
            if peer_id in using or len(self.routes) < RELAYS:
                await self._ask_relay(peer_id, is_new=peer_id not in using)

    async def _ask_relay(self, peer_id: str, *, is_new: bool) -> None:
        """Asks a member to relay. A new relay is used only if a test connection through it
        succeeds.
        """
        try:
            route = await self.relayed.ask(peer_id)
        except RemoteError as error:
            logger.info("no relay: %s", error)
            return
        if not is_new or await self.leads_here(route.host, route.ports[LIBP2P_LISTENER], ""):
            self._closed_for_s.pop(peer_id, None)
            return
        if await self.leads_here(route.host, route.meet, self.network.peer_id):
            self.relayed.use_tunnel(peer_id)
        else:
            logger.info("no relay: peer %s is busy, or has a firewall", short(peer_id))
            self.relayed.leave(peer_id)
            wait_s = self._closed_for_s.get(peer_id, CLOSED_FIRST_S)
            keep_latest(self._closed_for_s, peer_id, min(2 * wait_s, CLOSED_S), CLOSED_MAX)
            keep_latest(self._closed, peer_id, trio.current_time() + wait_s, CLOSED_MAX)

    def _report(self) -> None:
        relays = [route.relay for route in self.routes]
        now = f"{self.how} {self.is_mapped} {' '.join(sorted(relays))}"
        at = trio.current_time()
        self._lacking_since = min(self._lacking_since, at) if self._lacks_relays else math.inf
        is_seeking = self._lacks_relays and at < self._lacking_since + LACKING_S
        if now == self._reported or self.how == UNKNOWN or is_seeking:
            return
        self._reported = now
        if self.how == DIRECT:
            by = ", through port mappings on its router" if self._mapped else ""
            text = f"Others reach this machine directly{by}."
        elif relays:
            text = (
                "Others cannot dial this machine: they reach it through "
                f"{' and '.join(map(short, relays))}, which cannot read the traffic."
            )
        else:
            text = (
                "Others cannot dial this machine, and no member relays for it yet: "
                "`p2pnet doctor` says what to do."
            )
        self.notify(text, relays)
