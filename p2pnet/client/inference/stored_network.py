"""Keeps a stored network loaded on a community's trusted nodes while a client uses it."""

from __future__ import annotations

import math

from p2pnet.base.driver import loop_time
from p2pnet.base.waits import waiting
from p2pnet.client.inference.own_node import Place
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import RefusedError, UnreachableError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.stored_networks import is_superseded
from p2pnet.v1 import orchestrator_pb2

RENEW_S = 10.0


class OnDemand:
    """See `p2pnet.orchestrator.stored_networks`. It does nothing for other networks."""

    def __init__(
        self, session: Session, network: NetworkInfo, graph: CompiledGraph, recipients: Recipients
    ) -> None:
        self._session, self._network, self._recipients = session, network, recipients
        self._renew_at = -math.inf
        self._is_adapter = recipients.are_restricted and bool(adapters_of(graph))
        self._has_failed = False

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
        may_be_stored = self._is_adapter and self._has_failed
        if may_be_stored or is_superseded(await self._recipients.policy(), network.manifest):
            await self._recipients.check_any_is_up()
            request = orchestrator_pb2.ResolveRequest(network_id=network.network_id)
            try:
                with waiting(f"the trusted nodes to load {network.name}"):
                    rows = (await self._session.ask(network, request)).locations
            except RefusedError as error:
                if error.code == NO_ACCESS:
                    raise
                raise UnreachableError(str(error)) from None
            places = {row.vnode: (row.host, row.epoch) for row in rows if not row.standby}
        self._renew_at = loop_time() + RENEW_S
        return places

    def failed(self) -> None:
        """Notes that a request has failed, since the network may have been unloaded."""
        self._renew_at, self._has_failed = -math.inf, True
