"""Finds the routes that a network's inference requests may take, and caches them."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, replace

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import short
from p2pnet.client.inference.own_node import STANDBY, Place
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.inference.stored_network import OnDemand
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TRAIN
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM

FIND_SERVERS_S = 1.0  # interval between lookups of peers that serve the whole network


@dataclass(frozen=True, slots=True)
class Route:
    """The hosts that a request passes through.

    These are the primaries (`replica` 0), each VNode's r-th other replica, or, if `served`, a
    single peer that serves the whole network.
    """

    replica: int
    places: dict[str, Place]  # by VNode
    served: bool = False
    after_step: int = 0

    def host(self, vnode: str) -> str:
        return self.places.get(vnode, ("", 0))[0]

    @property
    def is_pipeline(self) -> bool:
        return len({host for host, _ in self.places.values()}) > 1

    def for_request(self, after_step: int) -> Route:
        """A copy for one request, which may update it after redirects."""
        return replace(self, places=dict(self.places), after_step=after_step)


class RouteLookup:
    """Looks up a network's replicas in the DHT, and the peers that serve all of it."""

    def __init__(
        self, session: Session, network: NetworkInfo, graph: CompiledGraph, recipients: Recipients
    ) -> None:
        self._session, self._network, self._graph = session, network, graph
        self._recipients = recipients
        self._on_demand = OnDemand(session, network, graph, recipients)
        self._routes: list[Route] = []  # empty until they are looked up
        self._lock = asyncio.Lock()
        self._error: P2PNetError | None = None  # of the last lookup that failed
        self._moved: dict[str, Place] = {}  # from redirects, which may be newer than the DHT
        self._served: list[Route] = []  # one for each peer that serves the whole network
        self._looked_at = -math.inf  # when `_served` was last refreshed

    async def allowed_routes(self) -> list[Route]:
        """The routes on which every host may see the inputs."""
        routes = [*await self._replica_routes(), *await self._serving_routes()]
        allow = self._recipients.allow
        return [route for route in routes if await allow(map(route.host, route.places))]

    def moved(self, vnode: str, place: Place) -> None:
        """Notes a redirect for the next lookup."""
        self._moved[vnode] = place

    def failed(self) -> None:
        """Forgets the routes, after a request has failed."""
        self._routes, self._looked_at = [], -math.inf
        self._on_demand.failed()

    async def why_unrecoverable(self, host: str) -> str:
        """Explains why a failed host cannot be replaced; "" if it is alive or replaceable."""
        network = self._network
        try:
            network = await self._session.look_up(network.network_id) or network
            present = {each.peer_id for each in await self._session.present_member_records()}
        except P2PNetError:
            return ""
        away = [short(holder) for holder in network.log_replicas if holder not in present]
        if (
            host in present
            or network.state_url
            or 2 * len(away) < max(1, len(network.log_replicas))
        ):
            return ""
        return (
            f"a machine that hosts part of {network.name} is gone, and cannot be replaced without "
            f"{' and '.join(away)}, where the network's log is: start `p2pnet join` there again. "
            "With three or more machines, any one of them may fail"
        )

    async def _replica_routes(self) -> list[Route]:
        if loaded := await self._on_demand.load():
            self._routes = [Route(0, loaded)]
        return self._routes or await self._look_up_once()

    async def _look_up_once(self) -> list[Route]:
        """Concurrent requests share one lookup, or its error, as it takes a DHT query per VNode."""
        earlier_error = self._error
        async with self._lock:
            if self._error and self._error is not earlier_error:
                raise self._error
            try:
                self._routes = self._routes or await self._look_up()
            except P2PNetError as error:
                self._error = error
                raise
            return self._routes

    async def _look_up(self) -> list[Route]:
        rows = await self._session.where_is(self._network)
        places: dict[str, Place] = {}
        standbys: dict[str, list[Place]] = {}
        for row in rows:
            if row.role == STANDBY:
                standbys.setdefault(row.vnode, []).append((row.peer_id, row.term))
            else:
                places[row.vnode] = (row.peer_id, row.term)
        for vnode, told in self._moved.items():
            if vnode not in places or places[vnode][1] < told[1]:
                places[vnode] = told
        self._moved = {}  # used only once, because a host may have been wrong
        others = min((len(standbys.get(vnode, ())) for vnode in places), default=0)
        routes = [Route(0, places)]
        if self._graph.experts == TRAIN:
            return routes  # the other replicas apply steps later, so they may be stale
        for r in range(others):
            routes.append(Route(r + 1, {vnode: standbys[vnode][r] for vnode in places}))
        return routes

    async def _serving_routes(self) -> list[Route]:
        if self._graph.experts != TRAIN and loop_time() >= self._looked_at + FIND_SERVERS_S:
            self._looked_at = loop_time()
            self._served = [
                Route(0, dict.fromkeys(self._graph.vnodes(), (peer, SERVED_TERM)), served=True)
                for peer in await self._session.who_serves(self._network)
            ]
        return self._served
