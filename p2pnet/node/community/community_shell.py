"""A node's membership of a community: waiting for its charter, and founding one. Runs on trio."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

import trio

from p2pnet.bootstrap.link import Link, parse_link
from p2pnet.errors import ResourceError, UnreachableError, UsageError
from p2pnet.net import identity
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.node.closed_swarm import ClosedSwarm
from p2pnet.node.community.privacy import Privacy
from p2pnet.node.community.seat_claim import SeatClaimer
from p2pnet.node.context import NodeContext
from p2pnet.node.nat.connectivity import Connectivity
from p2pnet.node.node_config import NO_STATE_URL, NodeListener
from p2pnet.node.policy_source import load_source
from p2pnet.node.roles import LocalOrchestrator, Roles, Services
from p2pnet.records.member_keys import sign_node
from p2pnet.v1.control_pb2 import CreateCommunityReply, CreateCommunityRequest
from p2pnet.v1.records_pb2 import ServiceManifest

if TYPE_CHECKING:
    from p2pnet.node.community.privacy import Privacy

logger = logging.getLogger(__name__)

CHARTER_WAIT_S = 10.0  # how long the start of a node waits for its charter
CHARTER_RETRY_S = 0.5
_ELSEWHERE = "start a second node with its own --data-dir, and create the community there"


class CommunityShell:
    """Runs the source of the node's policy, and replaces it when the user founds a community.

    Args:
        serve: adds methods to the node's gRPC servers.
    """

    def __init__(
        self,
        node: NodeContext,
        roles: Roles,
        listener: NodeListener,
        closed: ClosedSwarm,
        serve: Callable[[Services], None],
    ) -> None:
        self._node, self._roles, self._listener = node, roles, listener
        self._founding = trio.Lock()
        self._policy_scope = trio.CancelScope()
        self._is_running = False
        self._reported = ""  # the community whose charter the listener knows of
        self._closed, self._serve = closed, serve
        self._is_member = trio.Event()
        self.connectivity: Connectivity | None = None  # until the node has started, and in a client

    def services(self) -> Services:
        """The methods for the gRPC server."""
        return {"Control": served(self._create_community)}

    async def find_charter(self) -> None:
        """Briefly waits for the charter of the community that the node joins by a link.

        Raises:
            UsageError: the link's id is not a community's.
            UnreachableError: a client, which cannot wait for it, has not found it.
        """
        node, joining = self._node, self._node.discovery.joining
        with trio.move_on_after(CHARTER_WAIT_S):
            while node.policy().awaits_charter:
                await joining.tried.wait()
                if not joining.progress.reached:
                    break
                if not await node.policy_source.look_up():
                    await trio.sleep(CHARTER_RETRY_S)
        if not (community := node.policy()).community_id:
            return
        await node.dht.lists.save()  # a node that reports its charter keeps it through a crash
        if node.config.client and node.link is not None and node.link.is_private:
            raise UsageError(
                "this community is private: join it by a governor's invitation with `p2pnet join "
                "LINK`, and then run this command without --bootstrap"
            )
        if node.config.client and community.awaits_charter:
            raise UnreachableError(
                f"no member of the community {community.community_id} answers at the link's "
                "addresses: check the connection and the clock, or ask a member for a new link"
            )

    async def run(self) -> None:
        """Keeps the policy up to date, until cancelled."""
        self._is_running = True
        while True:
            with trio.CancelScope() as self._policy_scope:
                await self._node.policy_source.run()
                await trio.sleep_forever()

    async def follow_invitations(self) -> None:
        """In a community, replicates invitations and claims this node's seat, until cancelled."""
        await self._is_member.wait()

        node = self._node
        node.bridge.thread.start_soon(node.seats.start)
        node.bridge.thread.start_soon(node.seats.repeat_exclusions, node.directory)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._privacy.run)
            await SeatClaimer(node, self._listener.seat_changed).run()

    @cached_property
    def _privacy(self) -> Privacy:
        return Privacy(self._node, self._user)

    async def close(self) -> None:
        """Stops replicating invitations. Runs on the gRPC thread."""
        if self._is_member.is_set():
            await self._node.seats.close()

    def advertise(self) -> None:
        """Puts the node's community into its member record, and serves what only members do.

        Peers take a node without one for a host of a swarm, so even the first record has it.
        """
        record, policy = self._node.record, self._node.policy()
        if policy.community_id and not (self._is_member.is_set() or self._node.config.client):
            self._serve(self._node.seats.services())
            self._closed.admission = self._privacy
            self._leave_private_swarm()
            self._is_member.set()
        capabilities = replace(
            record.capabilities,
            community=policy.community_id,
            charter_version=policy.charter.version if policy.charter else 0,
            user=self._user if policy.community_id else b"",
        )
        if capabilities != record.capabilities:
            record.change(capabilities)

    def _leave_private_swarm(self) -> None:
        node = self._node
        if (swarm := node.private_swarm) is not None:
            node.private_swarm, node.dialer.also = None, ()
            swarm.end()

    def report(self) -> None:
        """Tells the listener when the charter has first been found, and when it becomes private."""
        node, policy = self._node, self._node.policy()
        if not (self._is_running and policy.charter and policy.community_id):
            return
        if policy.community_id != self._reported:
            self._reported = policy.community_id
            self._listener.charter_found(policy.community_id)
        if policy.is_private and node.link is not None and not node.link.is_private:
            node.link = replace(node.link, is_private=True)
            try:
                self._listener.community_link_changed(node.link)
            except ResourceError as error:  # the stored charter says so too
                logger.info("cannot store the community's private link: %s", error)

    @cached_property
    def _user(self) -> bytes:
        """Shows the user's key, so that governors can add it by this machine's name."""
        node = self._node
        if node.config.client:
            return b""
        try:
            user = identity.load_or_create(node.directory / "owner")
        except ResourceError as error:
            logger.warning("other members cannot see your key as a governor: %s", error)
            return b""

        return sign_node(user, node.keypair.peer_id)

    async def _create_community(
        self, request: CreateCommunityRequest, caller: Caller
    ) -> CreateCommunityReply:
        """Runs on the gRPC thread."""
        roles = self._roles
        orchestrated = roles.find(LocalOrchestrator).names() if roles.has_runtime else []
        await self._node.on_trio(self._found, request, orchestrated)
        if self.connectivity is not None:  # so that the first link has the router's address
            await self._node.on_trio(self.connectivity.await_port_mapping)
        return CreateCommunityReply()

    async def _found(self, request: CreateCommunityRequest, orchestrated: list[str]) -> None:
        node, link = self._node, parse_link(request.link)
        forks = ServiceManifest.FromString(request.charter.payload).charter.origin.charter_id
        async with self._founding:
            if why := self._why_not_found(orchestrated, forks) or self._why_exposed(link):
                raise UsageError(why)
            node.dht.lists.known.add(request.charter)
            source = load_source("", link.community_id)(node.dht, node.events, node.rng)
            await node.dht.lists.save()  # first, since a member cannot work without the charter
            self._listener.community_link_changed(link)
            former = () if node.private_swarm is None else node.network.connected()
            node.policy_source, node.link = source, link
            self.advertise()
            for peer_id in former:  # at the next handshake they see that it has no link any more
                await node.network.drop(peer_id)
            node.discovery.leave_lan()
            self._policy_scope.cancel()
        try:
            await node.dht.lists.publish(request.charter)
        except UnreachableError as error:
            logger.info("the new charter will be published later: %s", error)

    def _why_exposed(self, link: Link) -> str:
        """Gossip would tell a public community's strangers of a private swarm's members."""
        node = self._node
        if link.is_private or not node.policy().is_private or len(node.gossip.members()) <= 1:
            return ""
        return (
            "this node is in a private swarm with other machines, which a public community would "
            f"expose: leave out --public, or {_ELSEWHERE}"
        )

    def _why_not_found(self, orchestrated: list[str], forks: str) -> str:
        """A member leaves its community only for a fork of it; `forks` is the original's id."""
        node = self._node
        if node.config.client:
            return (
                "a community's first trusted node is your own: start one with `p2pnet join`, and "
                "leave out --bootstrap here"
            )
        community = node.policy()
        if forks and community.community_id == forks:
            if node.keypair.peer_id not in community.trusted:
                return ""
            return (
                f"{community.name} relies on this trusted node: join it with a second node, which "
                "has its own --data-dir, and fork there"
            )
        if community.community_id:
            return (
                f"this node is already a member of {community.name}, whose link `p2pnet invite` "
                f"prints; for another community, {_ELSEWHERE}"
            )
        if (service := node.policy_source.describe()) is not None:
            return (
                f"this node serves only the service {service.get('name', service['id'])}: restart "
                f"it with `p2pnet join --forget service`, or {_ELSEWHERE}"
            )
        if node.config.state_url:
            return f"{NO_STATE_URL}: restart the node with `p2pnet join --forget state`"
        if orchestrated or node.record.capabilities.vnodes:
            return (
                f"this node works for {', '.join(orchestrated) or 'networks'}, which a member of a "
                "community would abandon: export what you need and `p2pnet cancel` each network, "
                f"or {_ELSEWHERE}"
            )
        return ""
