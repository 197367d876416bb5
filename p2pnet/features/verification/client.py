"""Implements the methods of `AsyncNetwork` for quarantine and credits."""

from __future__ import annotations

from typing import Any

from p2pnet.client.connection import raise_refusal, with_timeout
from p2pnet.client.extensions.verification import HostStanding
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.ownership import change_access
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.features.verification import verdicts
from p2pnet.records.manifest import community_of
from p2pnet.v1 import orchestrator_pb2

LIFT_TIMEOUT_S = 10.0


class LoggedStanding(HostStanding):
    """Derives hosts' standing from the network's log, or from its community's standings."""

    def __init__(self, network: NetworkHandle) -> None:
        self._network = network

    async def quarantined(self) -> list[dict[str, Any]]:
        network = self._network
        log = await with_timeout(read_log(network.session, network.info))
        if (status := await self._status_with_volunteers()) is not None:
            return verdicts.penalized(log, status.volunteers)
        return verdicts.quarantined(log)

    async def lies(self, peer_id: str) -> list[dict[str, Any]]:
        network = self._network
        return verdicts.lies(await with_timeout(read_log(network.session, network.info)), peer_id)

    async def pardon(self, peer_id: str) -> None:
        if (status := await self._status_with_volunteers()) is not None:
            await self._lift(status.orchestrator, peer_id)
            return
        await self.lies(peer_id)
        network, owner = self._network, self._network.owner()
        await with_timeout(
            change_access(network.session, network.info, owner, {}, pardoned=(peer_id,))
        )

    async def credits(self) -> list[dict[str, Any]]:
        entries = await with_timeout(read_log(self._network.session, self._network.info))
        return verdicts.credits(entries, await self._network.graph())

    async def _status_with_volunteers(self) -> orchestrator_pb2.StatusReply | None:
        """The status of a community's network that trains in rounds; None for other networks."""
        if not community_of(self._network.info.manifest):
            return None
        status = await self._network.status()
        return status if status.HasField("volunteers") else None

    async def _lift(self, trusted_node: str, peer_id: str) -> None:
        session, request = self._network.session, orchestrator_pb2.StandingsRequest(lift=peer_id)
        if self._network.owner().peer_id not in (await session.policy()).governors:
            raise UsageError("only a governor of the community can lift a quarantine")
        reply = await session.call(trusted_node, request, timeout_s=LIFT_TIMEOUT_S)
        raise_refusal(reply)
        if not reply.lifted:
            raise NotFoundError(f"no penalty against {peer_id}: see `p2pnet quarantine list`")
