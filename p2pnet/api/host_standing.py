"""The methods of `AsyncNetwork` for quarantine and credits."""

from __future__ import annotations

from typing import Any

from p2pnet.api.network import NetworkBase
from p2pnet.client.connection import raise_refusal, with_timeout
from p2pnet.client.log_reading import read_log
from p2pnet.client.ownership import change_access
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.inspection import verdicts
from p2pnet.records.manifest import community_of
from p2pnet.v1 import orchestrator_pb2

LIFT_TIMEOUT_S = 10.0


class HostStanding(NetworkBase):
    """Hosts' wrong results, quarantine and credits, from the log or a community's standings."""

    async def quarantined(self) -> list[dict[str, Any]]:
        """Lists the hosts that get no VNodes because they returned wrong results.

        The dicts are those of `p2pnet quarantine list --json`.
        """
        log = await with_timeout(read_log(self._network.session, self.info))
        if (status := await self._status_with_volunteers()) is not None:
            return verdicts.penalized(log, status.volunteers)
        return verdicts.quarantined(log)

    async def lies(self, peer_id: str) -> list[dict[str, Any]]:
        """Lists the verdicts against a host, as `p2pnet quarantine show --json` prints them.

        Raises:
            NotFoundError: no verdict against this host is in force.
        """
        return verdicts.lies(
            await with_timeout(read_log(self._network.session, self.info)), peer_id
        )

    async def pardon(self, peer_id: str) -> None:
        """Lifts a host's quarantine, so that it can get VNodes again.

        Raises:
            NotFoundError: no verdict against this host is in force.
            UsageError: you are not the network's owner.
        """
        if (status := await self._status_with_volunteers()) is not None:
            await self._lift(status.orchestrator, peer_id)
            return
        await self.lies(peer_id)
        network, owner = self._network, self._network.owner()
        await with_timeout(
            change_access(network.session, network.info, owner, {}, pardoned=(peer_id,))
        )

    async def credits(self) -> list[dict[str, Any]]:
        """Lists how much each host has computed and stored, as `p2pnet credits` does."""
        entries = await with_timeout(read_log(self._network.session, self.info))
        return verdicts.credits(entries, await self.graph())

    async def _status_with_volunteers(self) -> orchestrator_pb2.StatusReply | None:
        """The status of a community's network that trains in rounds; None for other networks."""
        if not community_of(self.info.manifest):
            return None
        status = await self.status()
        return status if status.HasField("volunteers") else None

    async def _lift(self, trusted_node: str, peer_id: str) -> None:
        session, request = self._network.session, orchestrator_pb2.StandingsRequest(lift=peer_id)
        if self._network.owner().peer_id not in (await session.policy()).governors:
            raise UsageError("only a governor of the community can lift a quarantine")
        reply = await session.call(trusted_node, request, timeout_s=LIFT_TIMEOUT_S)
        raise_refusal(reply)
        if not reply.lifted:
            raise NotFoundError(f"no penalty against {peer_id}: see `p2pnet quarantine list`")
