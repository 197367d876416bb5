"""Implements the methods of `AsyncNetwork` for quarantine and credits."""

from __future__ import annotations

from typing import Any

from p2pnet.client.connection import with_timeout
from p2pnet.client.extensions.verification import HostStanding
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.ownership import change_access
from p2pnet.features.verification import verdicts


class LoggedStanding(HostStanding):
    """Derives hosts' standing from the network's verified log."""

    def __init__(self, network: NetworkHandle) -> None:
        self._network = network

    async def quarantined(self) -> list[dict[str, Any]]:
        network = self._network
        return verdicts.quarantined(await with_timeout(read_log(network.session, network.info)))

    async def lies(self, peer_id: str) -> list[dict[str, Any]]:
        network = self._network
        return verdicts.lies(await with_timeout(read_log(network.session, network.info)), peer_id)

    async def pardon(self, peer_id: str) -> None:
        await self.lies(peer_id)
        network, owner = self._network, self._network.owner()
        await with_timeout(
            change_access(network.session, network.info, owner, {}, pardoned=(peer_id,))
        )

    async def credits(self) -> list[dict[str, Any]]:
        entries = await with_timeout(read_log(self._network.session, self._network.info))
        return verdicts.credits(entries, await self._network.graph())
