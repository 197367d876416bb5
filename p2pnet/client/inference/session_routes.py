"""Chooses the route of each KV-cache session, by the loads that a release's hosts report."""

from __future__ import annotations

import asyncio
import math

from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import call_each
from p2pnet.client.inference.load_balancer import SessionBalancer
from p2pnet.client.inference.route_lookup import Route
from p2pnet.client.session import Session
from p2pnet.v1 import vnode_pb2

LOADS_FRESH_S, ASK_LOAD_S = 1.0, 2.0


class SessionRoutes:
    """Keeps all chunks of a session on one route.

    Args:
        outlet: the VNode that computes the network's output.
        is_release: whether the network is a community's release. Only then are its hosts asked for
            their load, since strangers could attract prompts.
    """

    def __init__(self, client: Session, network_id: str, outlet: str, *, is_release: bool) -> None:
        self._client, self._network_id, self._outlet = client, network_id, outlet
        self._is_release = is_release
        self._balancer = SessionBalancer()
        self._hosts: list[str] = []  # as of the last chunk
        self._polling, self._polled_at = asyncio.Lock(), -math.inf

    async def choose(self, session: bytes, routes: list[Route]) -> Route:
        """The route for a session's next chunk."""
        if not self._is_release:
            return routes[session[-1] % len(routes)]
        # A host that serves it whole may still be in the DHT with VNodes that it has dropped.
        by_host = {route.host(self._outlet): route for route in routes}
        hosts = self._hosts = list(by_host)
        if len(hosts) > 1 and not self._balancer.is_placed(session, hosts):
            await self._poll_loads(hosts)
        return by_host[hosts[self._balancer.choose(session, hosts, loop_time())]]

    def failed(self, host: str) -> None:
        """See `SessionBalancer.failed`."""
        self._balancer.failed(host, loop_time())

    async def should_move(self, session: bytes) -> bool:
        """See `SessionBalancer.should_move`."""
        hosts = self._hosts
        if len(hosts) < 2 or not self._balancer.is_placed(session, hosts):
            return False
        await self._poll_loads(hosts)
        return self._balancer.should_move(session, loop_time())

    async def _poll_loads(self, hosts: list[str]) -> None:
        async with self._polling:
            if loop_time() < self._polled_at + LOADS_FRESH_S:
                return
            request = vnode_pb2.HealthRequest(network_id=self._network_id)
            replies = await call_each(self._client, filter(None, hosts), request, ASK_LOAD_S)
            self._polled_at = loop_time()
            loads = {host: reply.sessions for host, reply in replies.items()}
            self._balancer.reported(loads, loop_time())
