"""The client's methods for founding a community and inviting others to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from p2pnet.api.community.base import (
    WEIGHTS_TIMEOUT_S,
    GovernanceBase,
    as_list,
)
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import NetworkRef, network_name
from p2pnet.client.results import Community
from p2pnet.client.swarm_invitation import invite_to_swarm
from p2pnet.community.membership import bans, communities, invitations
from p2pnet.community.migration import migration
from p2pnet.community.releases.release_freshness import needs_training
from p2pnet.errors import UsageError


class CommunityMethods(GovernanceBase):
    """Founds, describes and migrates a community."""

    async def create_community(
        self,
        name: str,
        *,
        by: str = "",
        check: str = "all",
        verifiers: int = 1,
        private: bool = True,
        dnsaddr: Sequence[str] = (),
    ) -> Community:
        """Founds a community with you as governor and the local node as trusted. Returns `invite`.

        Args:
            by: your name, which volunteers see beside your key; by default the machine's name.
            check: which updates of untrusted members are verified: "all", or a sample ("auto").
            verifiers: how many other members must reproduce an update, 1 to 3.
            private: admit only the machines that a governor invites; the returned link is such an
                invitation. With False, anybody who reaches a member can join, and use the model.
            dnsaddr: as for `invite`.

        Raises:
            UsageError: the node already has a community, a service or networks; or `private` is
                False, and the node is in a private swarm with others.
        """
        work = communities.create(
            self.session, self.owner(), name, by=by, check=check, verifiers=verifiers,
            private=private, dnsaddr=as_list(dnsaddr),
        )  # fmt: skip
        founded = await with_timeout(work)
        return cast("Community", await self.invite(dnsaddr=dnsaddr) if private else founded)

    async def needs_training(self, model: NetworkRef) -> bool:
        """Whether training this base model on the community's mix would give a new release.

        It would not if the mix is empty, or if the current or the newest release was trained from
        this model on the same datasets, with the same weights.
        """
        community, _ = await with_timeout(communities.joined(self.session))
        network = await self._find(network_name(model))
        work = needs_training(self.session, community, network)
        return await with_timeout(work, WEIGHTS_TIMEOUT_S)

    async def community(self) -> dict[str, Any]:
        """Describes the community of the local node or link, as `p2pnet community show`.

        Raises:
            UsageError: there is none.
            NotFoundError: its charter has not been found yet.
        """
        return await with_timeout(communities.describe(self.session))

    async def invite(
        self,
        *,
        dnsaddr: Sequence[str] = (),
        machines: int | None = None,
        name: str = "",
        valid_s: float | None = None,
        registered: bool = False,
        replace: bool = False,
        keep: Sequence[str] = (),
    ) -> dict[str, Any]:
        """Returns a "link" by which machines join the community or swarm, as `p2pnet invite`.

        In a private community only governors can, and by default it admits 100 machines.

        Args:
            dnsaddr: DNS names for the link, under which you publish the returned "dns_records".
            machines: as a governor, give so many machines a standing each, even behind one NAT.
            name: with `machines`, the invitation's name.
            valid_s: with `machines`, for how long its seats can be taken; by default a week.
            registered: with `machines`, vouch for them, so that only a sample of their updates is
                verified. If the charter does not allow that yet, this proposes it.
            replace: in a private swarm, make a new link. Members stop using the old one.
            keep: with `replace`, the names or peer ids of the members that get the new link.

        Raises:
            UsageError: an argument does not suit this community or swarm.
            NotFoundError: the community's charter has not been found yet.
        """
        dns_names = as_list(dnsaddr)
        if replace:
            if machines or name or registered or valid_s is not None or dns_names:
                raise UsageError("replace is for a swarm, and the other arguments for a community")
            work = invite_to_swarm(self.session, replace=True, keep=as_list(keep))
        elif keep:
            raise UsageError("keep is for a new link: add replace=True")
        elif machines is not None:
            work = invitations.create(
                self.session, self.owner(), machines, name, valid_s, dns_names, registered
            )
        elif name or registered or valid_s is not None:
            raise UsageError(
                "name, valid_s and registered are for an invitation with seats: add machines"
            )
        else:
            work = invitations.admit(self.session, self.owner, dns_names)
        return await with_timeout(work)

    async def invitations(self) -> list[dict[str, Any]]:
        """Lists the invitations with seats for a governor, as `p2pnet community invitations`."""
        return await with_timeout(invitations.list_all(self.session, self.owner()))

    async def revoke_invitation(self, name: str) -> dict[str, Any]:
        """Ends an invitation and its seats, as `p2pnet community revoke`; raises NotFoundError."""
        return await with_timeout(
            invitations.revoke(self.session, self.owner(), self._data_dir, name)
        )

    async def ban(self, machine: str, *, lift: bool = False) -> dict[str, Any]:
        """Bans a machine by its name or id, or lifts its ban, as `p2pnet community ban`."""
        return await with_timeout(
            bans.ban(self.session, self.owner(), self._data_dir, machine, lift)
        )

    async def bans(self) -> list[dict[str, Any]]:
        """Lists the banned machines for a governor, each as {"peer_id", "name"}."""
        return await with_timeout(bans.list_all(self.session, self.owner()))

    async def migrate(self, *, accept_loss: bool = False) -> list[dict[str, Any]]:
        """Continues the community's networks on its current trusted nodes; may be repeated.

        Returns what `p2pnet charter migrate` prints.

        Args:
            accept_loss: finish the move without what cannot be moved now.

        Raises:
            UsageError: you are not a governor.
            RemoteError: something could not be moved yet. Everything else was.
        """
        community, _ = await with_timeout(communities.joined(self.session))
        (await self._find_charter(community.community_id)).check_governor(self.owner())
        work = migration.migrate(self.session, self.owner(), accept_loss=accept_loss)
        return await with_timeout(work, WEIGHTS_TIMEOUT_S)
