"""The client's methods for creating, reading, applying and forking charters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.api.community.base import (
    WEIGHTS_TIMEOUT_S,
    GovernanceBase,
    Uses,
    as_list,
)
from p2pnet.api.network_weights import copy_network
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import NetworkInfo, NetworkRef, network_name
from p2pnet.community.charters import charters, governed_networks
from p2pnet.community.membership import credits as credited
from p2pnet.community.migration import community_forks
from p2pnet.errors import UsageError
from p2pnet.graph.swarm_defaults import default_access
from p2pnet.records.charter import Changes
from p2pnet.records.service import parse_public_key


class CharterMethods(GovernanceBase):
    """Everything about a charter that needs no proposal."""

    async def new_charter(
        self,
        name: str,
        governors: Sequence[str],
        threshold: int,
        *,
        access: Uses | None = None,
        why: str = "",
    ) -> dict[str, Any]:
        """Creates a charter and makes it the default. Returns its first version, as a proposal.

        Args:
            governors: their public keys, including your own, `client.owner().peer_id`.
            threshold: how many governors must sign a decision.
            access: who may use the model, as in a spec, and with a new network's defaults. Here
                `owner` includes the governors.
        """
        founder, keys = self.owner(), [parse_public_key(key) for key in as_list(governors)]
        if founder.public_key not in keys:
            raise UsageError(f"the founder must be a governor: add --governor {founder.peer_id}")
        defaults = default_access(await self.session.policy())
        changes = Changes(access={**defaults, **(access or {})})
        first = await with_timeout(
            charters.begin(self.session, founder, name, keys, threshold, why=why, changes=changes)
        )
        await self._choose(first["charter"])
        return first

    async def choose_charter(self, charter: str) -> None:
        """Makes a charter the default for all methods and commands that use this data directory.

        Raises:
            NotFoundError: no peer knows the charter.
        """
        await self._choose((await self._find_charter(charter)).charter_id)

    async def charter(self, charter: str = "") -> dict[str, Any]:
        """Returns the charter's current terms, as `p2pnet charter show`; raises NotFoundError."""
        return charters.charter_json(await self._find_charter(charter))

    async def charter_history(self, charter: str = "") -> list[dict[str, Any]]:
        """Lists all decisions, including those before a fork, as `p2pnet charter history`."""
        state = await self._find_charter(charter)
        return charters.history_json(await with_timeout(charters.versions_of(self.session, state)))

    async def apply_charter(
        self, network: NetworkRef, charter: str = ""
    ) -> dict[str, str | list[str]]:
        """Permanently hands control of your network's access to the governors. Returns access."""
        charter_id = await self._charter_id(charter)
        return await self._govern(await self._find(network_name(network)), charter_id)

    async def fork(
        self,
        name: str,
        charter: str = "",
        *,
        of: NetworkRef = "",
        step: int | None = None,
        private: bool = True,
    ) -> dict[str, Any]:
        """Copies a model under a new charter that you govern, and makes that charter the default.

        A public community's fork is a new community, for which the local node leaves the original.

        Args:
            name: the name of the new network and charter. In a community the network keeps its own.
            of: the network to copy; by default the one from which the latest release was made.
            step: the step of the commit to continue from; by default the latest commit.
            private: for the fork of a community, as for `create_community`.
        """
        session, me, original = (self.session, self.owner(), await self._find_charter(charter))
        joined = await with_timeout(session.community())
        if joined is not None and original.community is None:
            raise UsageError(
                f"the members of {joined.name} would not host a fork of another charter: fork it "
                "on a node outside the community, which has its own --data-dir"
            )
        trained = await self._main_network(original, network_name(of))
        if (community := original.community) is not None:
            forked = community_forks.fork(session, me, community, trained, name, step, private)
            return await with_timeout(forked, WEIGHTS_TIMEOUT_S)
        credits = await with_timeout(credited.credits(session, self._data_dir, trained))
        work = copy_network(session, me, trained, name, step)
        copy, at = await with_timeout(work, WEIGHTS_TIMEOUT_S)
        origin = charters.origin_of(original.charter_id, trained, at, credits)
        first = await with_timeout(charters.begin_fork(session, me, original, copy, origin))
        begun = first["charter"]
        await self._choose(begun)
        await self._govern(copy, begun)
        made = {"charter": begun, "network_id": copy.network_id, "name": name, "step": at}
        return made | {"forked_from": original.charter_id}

    async def _govern(self, network: NetworkInfo, charter: str) -> dict[str, str | list[str]]:
        """Does `apply_charter` for a network that is already looked up, and a charter id."""
        work = governed_networks.apply(self.session, self.owner(), network, charter)
        return dict(await with_timeout(work))

    async def _submission_access(self, charter: str) -> Uses:
        """Returns the access for a network that this user submits under a charter.

        Raises:
            UsageError: the charter's volunteers would not host what this user submits.
        """
        state = await self._find_charter(charter)
        last = state.current
        if self.owner().public_key not in last.owners:
            raise UsageError(
                f"the volunteers of {last.name} host only what its governors submit, and you are "
                "not one: ask a governor, or submit without --charter and have one run `p2pnet "
                "propose --host`"
            )
        return state.access
