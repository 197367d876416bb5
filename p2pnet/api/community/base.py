"""What the client's governance methods share: finding a charter and its networks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import Connected
from p2pnet.client.networks import NetworkInfo
from p2pnet.community.charters import charters, governed_networks
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.migration.community_logs import look_up_latest

WEIGHTS_TIMEOUT_S = 3600.0  # without progress, for calls that copy or evaluate a model

Uses = Mapping[str, str | Sequence[str]]
"""Who may `train`, `infer` and `export`, in the format of `access` in a spec."""


class GovernanceBase(Connected):
    """Resolves the names that users give for charters and networks."""

    _data_dir: Path  # stores the default charter

    async def _find(self, name: str) -> NetworkInfo:
        return await with_timeout(self.session.find(name))

    async def _charter_id(self, given: str) -> str:
        return await charters.default_id(self.session, self._data_dir, given)

    async def _choose(self, charter_id: str) -> None:
        charters.choose(self._data_dir, charter_id, (await self.session.info()).community)

    async def _find_charter(self, given: str) -> Governed:
        charter_id = await self._charter_id(given)
        return await with_timeout(charters.find_charter(self.session, charter_id))

    async def _main_network(self, state: Governed, of: str) -> NetworkInfo:
        """Returns the named network, or else the one that the charter's last release came from."""
        if of or state.community is None:
            return await self._find(of or charters.governed_network(state))
        if state.release is None and (only := await self._trained(state, "")) is not None:
            return only.info
        network_id = charters.governed_network(state)
        latest = await with_timeout(look_up_latest(self.session, network_id))
        return latest or await self._find(network_id)

    async def _trained(self, state: Governed, of: str) -> AsyncNetwork | None:
        """Returns the named network, or else the charter's only trainable one, if any."""
        if of:
            return AsyncNetwork(self, await self._find(of))
        under = await with_timeout(governed_networks.under(self.session, state.charter_id))
        networks = [AsyncNetwork(self, info) for info in under]
        trainable = [network for network in networks if (await network.graph()).trainable]
        return trainable[0] if len(trainable) == 1 else None


def as_list(given: Sequence[str]) -> Sequence[str]:
    """Treats a single string as one item, instead of a sequence of characters."""
    return (given,) if isinstance(given, str) else given
