"""Assembles a node's NAT traversal; see docs/machines/nat.md. Runs on trio."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import trio

from p2pnet.net.interfaces import reachable_addrs
from p2pnet.net.multiaddr import can_dial, in_url, is_private, named, parse
from p2pnet.net.nat.hole_punching import HolePuncher
from p2pnet.net.nat.pcp import PcpClient
from p2pnet.net.nat.relay import Pace, Relay, RelayClient
from p2pnet.net.nat.relay_selection import RELAYED_PEERS_MAX, TRUSTED_RELAYED_MAX
from p2pnet.net.nat.tunnel import LIBP2P_LISTENER, TARGET_PREFIX
from p2pnet.net.traffic import RELAYED
from p2pnet.node.context import NodeContext
from p2pnet.node.nat.dial_back import PORTS, DialBack, serve_dial_back
from p2pnet.node.nat.port_forwarding import PortForwarder
from p2pnet.node.nat.reachability import BY_RELAY, DIRECT, Reachability
from p2pnet.v1.control_pb2 import CheckReachReply

if TYPE_CHECKING:
    from p2pnet.node.nat.port_forwarding import PortForwarder

INVITATION_ADDRS = 2


class Connectivity:
    """Determines how peers reach this node, and relays and hole-punches for peers behind NAT.

    The libp2p and gRPC listeners must already be open.

    Args:
        report: see `NodeListener.reachability_changed`.
    """

    def __init__(
        self,
        node: NodeContext,
        nursery: trio.Nursery,
        report: Callable[[str, Sequence[str], Sequence[str]], None],
    ) -> None:
        network, config = node.network, node.config
        self._node, self._nursery = node, nursery
        self._dial_back = DialBack(network, node.gossip, node.rng)
        self.reach: Reachability | None = None
        serve_dial_back(network)
        host, _, port = node.record.grpc.rpartition(":")
        ports = self._ports = [_local(*network.listening[0]), _local(host.strip("[]"), int(port))]
        self.puncher = HolePuncher(
            network,
            nursery,
            ports,
            direct=lambda: self.reach is None or self.reach.how == DIRECT,
            mirrors=lambda: () if self.reach is None else self.reach.mirrors(),
        )
        self._relaying = Pace(config.relayed_bytes_per_s, RELAYED)
        self._why_stopped = ""
        Relay(network, nursery, self._relaying, self._why_not_relay, self._relayed_max)
        own_host, own_port = ports[LIBP2P_LISTENER]
        node.peers.own_relay = f"{TARGET_PREFIX}{in_url(own_host)}:{own_port}"
        if config.announce:  # the user has configured the public address
            return
        router = None
        if config.maps_ports:
            from p2pnet.net.nat.port_mapping import Router

            pcp = PcpClient(secret=node.keypair.seed)
            router = Router(lambda: reachable_addrs(network.listening), pcp)
        reach = self.reach = Reachability(
            network,
            node.gossip,
            RelayClient(network, nursery, ports),
            router,
            rng=node.rng,
            changed=lambda: node.record.reach_changed(reach),
            notify=lambda text, relays: report(text, relays, self._invitation()),
            can_meet=self.puncher.can_punch,
            leads_here=self.puncher.leads_here,
            admits_newcomers=self._admits_newcomers,
        )
        nursery.start_soon(reach.run)

    @cached_property
    def forwarder(self) -> PortForwarder:
        """Leads this user's commands to peers behind NAT. It is loaded when one first asks."""
        return PortForwarder(self._nursery, self.puncher, self._node.gossip.member_record_of)

    @property
    def relayed_bytes(self) -> int:
        """The number of bytes that this node has relayed for others."""
        return self._relaying.passed_bytes

    def stop_relaying(self, why: str) -> None:
        """Ends all relayed connections and refuses new ones, until it is called with ""."""
        self._why_stopped = why
        self._relaying.bytes_per_s = 0 if why else self._node.config.relayed_bytes_per_s

    def addrs_changed(self) -> None:
        """Rechecks reachability after this machine's addresses have changed."""
        self._dial_back.addrs_changed()
        if self.reach is not None:
            self.reach.addrs_changed()

    async def await_port_mapping(self) -> None:
        """See `Reachability.await_port_mapping`."""
        if self.reach is not None:
            await self.reach.await_port_mapping()

    async def check(self) -> CheckReachReply:
        """Tests this node's ports from outside and every relayed route, concurrently."""
        node, me = self._node, self._node.network.peer_id
        reply = CheckReachReply(
            announces=self.reach is None,
            public=self.reach is None or self._has_public_addr,
            not_relaying=self._why_stopped
            or (self._why_not_relay() if self._relaying.bytes_per_s else "--relay is 0"),
        )

        async def test(route: CheckReachReply.Route, host: str, port: int, behind: str) -> None:
            route.works = await self.puncher.leads_here(host, port, behind)

        async with trio.open_nursery() as nursery:
            for used in () if self.reach is None else self.reach.routes:
                route, end = reply.relays.add(peer_id=used.relay), parse(used.addr)
                nursery.start_soon(test, route, end.host, end.port, me if used.tunnelled else "")
            for member in node.gossip.members():
                if member.state.live and me in member.member_record.capabilities.relays:
                    route = reply.relayed.add(peer_id=member.peer_id)
                    nursery.start_soon(test, route, *self._ports[LIBP2P_LISTENER], member.peer_id)
            ports = self._outside_ports()
            answers = await self._dial_back.reached(
                [port for port in ports if port in PORTS],
                mapped=self.reach is not None and self.reach.is_mapped,
            )
        for port in ports:
            tried = len(answers) if port in PORTS else 0
            reply.ports.add(
                port=port, tried=tried, reached=sum(port in answer for answer in answers)
            )
        return reply

    def _outside_ports(self) -> Sequence[int]:
        """Returns the public ports of libp2p and gRPC, in this order."""
        if self.reach is not None:
            return self.reach.ports
        return parse(self._node.network.own_addrs()[0]).port, self._ports[-1][1]

    @property
    def _has_public_addr(self) -> bool:
        own = [parse(addr) for addr in self._node.network.own_addrs()]
        # these can be behind NAT even if IPv6 is public
        ip4 = [end for end in own if end.kind == "ip4"]
        return any(not is_private(end.host) for end in ip4 or own)

    def _invitation(self) -> tuple[str, ...]:
        """Returns public multiaddrs to join through, or none if this node's own are public or none
        is known.

        Prefers a port mapping, then this node's relays, then other members that can be dialled.
        """
        assert self.reach is not None
        network, gossip = self._node.network, self._node.gossip
        if self.reach.how == DIRECT and (self.reach.addrs() or self._has_public_addr):
            return named(self.reach.addrs(), network.peer_id)
        relays = [used.relay for used in self.reach.routes]
        found: list[str] = []
        for peer_id in dict.fromkeys((*relays, *self._dial_back.direct_members())):
            member_record, seen = gossip.member_record_of(peer_id), network.seen_at(peer_id)
            if member_record is None or member_record.capabilities.reach == BY_RELAY:
                continue
            public = [
                addr
                for addr in member_record.addrs
                if can_dial(addr) and not is_private(parse(addr).host)
            ]
            found += named(public[:1] or ([seen] if seen and peer_id in relays else []), peer_id)
        return tuple(found[:INVITATION_ADDRS])

    async def close(self) -> None:
        """Releases the router's port mappings."""
        if self.reach is not None:
            await self.reach.close()

    def _relayed_max(self) -> int:
        is_trusted = self._node.keypair.peer_id in self._node.policy().trusted
        return TRUSTED_RELAYED_MAX if is_trusted else RELAYED_PEERS_MAX

    def _admits_newcomers(self) -> bool:
        """Whether this is a community's trusted node or a `--public` one, and behind a router."""
        policy, me = self._node.policy(), self._node.keypair.peer_id
        is_entry = me in policy.trusted if policy.community_id else not policy.is_private
        return is_entry and not self._has_public_addr

    def _why_not_relay(self, peer_id: str = "") -> str:
        if self.reach is None:
            return ""
        if self.reach.is_mapped and peer_id and not self._dial_back.is_outsider(peer_id):
            return "this peer is behind the same router"
        return "" if self.reach.can_relay else "this peer cannot be dialled itself"


def _local(host: str, port: int) -> tuple[str, int]:
    """Replaces a wildcard listen address with loopback."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port
