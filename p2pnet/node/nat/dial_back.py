"""Dial-back: members test whether a node's ports are reachable from outside. Runs on trio."""

from __future__ import annotations

import logging
import random
from collections.abc import Sequence

import trio

from p2pnet.base.keys import parse_message, short
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.gossip.gossip_events import Member
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.net.interfaces import in_our_networks
from p2pnet.net.multiaddr import can_dial, ip_group, is_loopback, parse
from p2pnet.net.network import Network
from p2pnet.v1 import reach_pb2

logger = logging.getLogger(__name__)

REACH_PROTOCOL = "/p2pnet/reach/1"
TESTERS = 3
DIAL_BACK_S = 2.0
ASK_PEER_S = 4.0
PORTS_MAX = 4
PORTS = range(1024, 65536)  # the ports that a member agrees to dial


def serve_dial_back(network: Network) -> None:
    """Serves dial-back requests. Only the address that a request came from is dialled."""

    async def dial(peer_id: str, message: bytes) -> bytes:
        ports = list(parse_message(reach_pb2.ReachRequest, message).ports)
        if len(ports) > PORTS_MAX or not all(port in PORTS for port in ports):
            raise MalformedError("a dial-back request has invalid ports")
        reached: list[int] = []

        async def dial_one(host: str, port: int) -> None:
            if await accepts(host, port):
                reached.append(port)

        if seen := network.seen_at(peer_id):
            async with trio.open_nursery() as nursery:
                for port in ports:
                    nursery.start_soon(dial_one, parse(seen).host, port)
        return reach_pb2.ReachReply(reached=reached).SerializeToString()

    network.serve(REACH_PROTOCOL, dial)


async def accepts(host: str, port: int) -> bool:
    """Whether a TCP connection to this address succeeds."""
    try:
        with trio.fail_after(DIAL_BACK_S):
            stream = await trio.open_tcp_stream(host, port)
    except (OSError, trio.TooSlowError):
        return False
    await stream.aclose()
    return True


def is_relay_addr(member: Member, seen: str) -> bool:
    """Whether the address at which this node sees a member is really that of its relay."""
    relayed = member.member_record.addrs[: len(member.member_record.capabilities.relays)]
    return any(can_dial(addr) and parse(addr).where == seen for addr in relayed)


class DialBack:
    """Asks members to dial this node."""

    def __init__(self, network: Network, gossip: Gossip, rng: random.Random) -> None:
        self._network = network
        self._gossip = gossip
        self._rng = rng
        self.outsider_has_answered = False

    def addrs_changed(self) -> None:
        """Forgets what outsiders have said, since this machine may be in another network now."""
        self.outsider_has_answered = False

    async def reached(self, ports: Sequence[int], *, mapped: bool = False) -> list[Sequence[int]]:
        """Returns, for each member that answered, which of these ports it could reach.

        Neighbours in the local network reach a node even behind NAT. So they are asked only until
        an outsider has answered, and never overturn its verdict while it is offline. They
        cannot test ports that are `mapped` on the router.
        """
        request = reach_pb2.ReachRequest(ports=ports).SerializeToString()
        answers: list[Sequence[int]] = []

        async def ask(peer_id: str, is_outsider: bool) -> None:
            try:
                reply = await self._network.request(
                    peer_id, REACH_PROTOCOL, request, timeout_s=ASK_PEER_S
                )
                answers.append(parse_message(reach_pb2.ReachReply, reply).reached)
                self.outsider_has_answered |= is_outsider
            except RemoteError as error:
                logger.info("peer %s did not test this node's ports: %s", short(peer_id), error)

        async with trio.open_nursery() as nursery:
            for peer_id in self._pick_testers():
                if (is_outsider := self.is_outsider(peer_id)) or not mapped:
                    nursery.start_soon(ask, peer_id, is_outsider)
        return answers

    def can_ask_first_outsider(self) -> bool:
        """Whether only neighbours have answered so far, and an outsider would be asked now."""
        if self.outsider_has_answered:
            return False
        return any(map(self.is_outsider, self._pick_testers()))

    def direct_members(self) -> list[str]:
        """Returns the members connected without a relay. Only these can observe this node's
        address.
        """
        members = {member.peer_id: member for member in self._gossip.members() if member.state.live}
        connected = [
            peer_id
            for peer_id in self._network.connected()
            if peer_id in members and self._host(peer_id) and not self._via_relay(members[peer_id])
        ]
        if all(is_loopback(parse(addr).host) for addr in self._network.addrs()):
            return connected
        # Connections from loopback have come through this node's relay.
        return [peer for peer in connected if not is_loopback(self._host(peer))]

    def _via_relay(self, member: Member) -> bool:
        return is_relay_addr(member, self._network.seen_at(member.peer_id))

    def _pick_testers(self) -> list[str]:
        """Picks the members to ask, from different IP groups if possible."""
        connected = self.direct_members()
        if self.outsider_has_answered:
            connected = [peer for peer in connected if self.is_outsider(peer)]
        # Most peers connect over IPv4, so ask IPv6 peers only if there are no others.
        connected = [peer for peer in connected if ":" not in self._host(peer)] or connected
        # Reachability from the same local network says nothing about the internet.
        outside = [peer for peer in connected if self.is_outsider(peer)]
        connected = outside or connected
        self._rng.shuffle(connected)
        by_group = {ip_group(peer, self._network.seen_at(peer)): peer for peer in connected}
        return list(dict.fromkeys((*by_group.values(), *connected)))[:TESTERS]

    def is_outsider(self, peer_id: str) -> bool:
        """Whether a connected peer is outside this machine's local networks."""
        return not in_our_networks(self._host(peer_id))

    def _host(self, peer_id: str) -> str:
        seen = self._network.seen_at(peer_id)
        return parse(seen).host if seen else ""
