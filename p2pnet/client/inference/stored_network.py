"""Keeps a stored network loaded on a community's trusted nodes while a client uses it."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from p2pnet.base.driver import loop_time
from p2pnet.base.waits import working
from p2pnet.client.inference.own_node import Place
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.stored_networks import STORED, is_superseded
from p2pnet.v1 import orchestrator_pb2

RENEW_S = 10.0
ASK_STATE_S = 3.0


class OnDemand:
    """See `p2pnet.orchestrator.stored_networks` and `displacement`. It ignores other networks."""

    def __init__(
        self, session: Session, network: NetworkInfo, graph: CompiledGraph, recipients: Recipients
    ) -> None:
        self._session, self._network, self._recipients = session, network, recipients
        self._renew_at = -math.inf
        self._is_adapter = recipients.are_restricted and bool(adapters_of(graph))
        self._is_model = recipients.are_restricted and bool(graph.context)
        self._failures = 0  # for a model, since its state was last asked for
        self._ask_state_at = -math.inf
        self._is_displaced = False

    async def load(self) -> dict[str, Place]:
        """Has the network loaded, if that is due. Returns the VNodes' places then; otherwise {}.

        Raises:
            UnreachableError: it is not loaded yet.
            RefusedError: this user may not have it loaded, or not now.
            UsageError: it was pruned.
        """
        if loop_time() < self._renew_at:
            return {}
        network, places = self._network, {}
        # The charter does not tell whether an adapter is stored, so its hosts are tried first.
        if (
            (self._is_adapter and self._failures)
            or is_superseded(await self._recipients.policy(), network.manifest)
            or await self._finds_displaced()
        ):
            await self._recipients.check_any_is_up()
            request = orchestrator_pb2.ResolveRequest(network_id=network.network_id)
            try:
                with working(f"loading {network.name} on the trusted nodes"):
                    rows = (await self._session.ask(network, request)).locations
            except RefusedError as error:
                if error.code == NO_ACCESS:
                    raise
                if self._is_displaced and await self._session.who_serves(network):
                    self._renew_at, self._is_displaced = loop_time() + RENEW_S, False
                    return {}
                raise UnreachableError(str(error)) from None
            places = {row.vnode: (row.host, row.term) for row in rows if not row.standby}
        self._renew_at, self._is_displaced = loop_time() + RENEW_S, False
        return places

    async def _finds_displaced(self) -> bool:
        """Whether a model whose hosts keep failing has given its memory to other work.

        It asks seldom and briefly, since a failover must not wait for an orchestrator.
        """
        is_due = self._is_model and self._failures > 1 and loop_time() >= self._ask_state_at
        if is_due and not self._is_displaced:
            self._failures, self._ask_state_at = 0, loop_time() + RENEW_S
            with suppress(P2PNetError, TimeoutError):
                async with asyncio.timeout(ASK_STATE_S):
                    self._is_displaced = (await self._session.status(self._network)).state == STORED
        return self._is_displaced

    def failed(self) -> None:
        """Notes that a request has failed, since the network may have been unloaded."""
        self._renew_at = -math.inf
        self._failures += 1
