"""The lower half of a node: identity, networking, membership and DHT. Roles are built on it."""

from __future__ import annotations

import math
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import cached_property
from typing import TYPE_CHECKING, TypeVar, TypeVarTuple

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import DataDir
from p2pnet.base.keys import KeyPair
from p2pnet.base.units import Device
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.statements import Capabilities
from p2pnet.net import identity
from p2pnet.net.bridge import Bridge
from p2pnet.net.libp2p import Libp2pNetwork
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import PeerInfo
from p2pnet.net.rpc.bandwidth_limit import Bandwidth
from p2pnet.net.rpc.dialer import TcpDialer
from p2pnet.node.community.gate import CommunityGate
from p2pnet.node.community.seats_shell import ReplicatedSeats
from p2pnet.node.discovery import Discovery
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.local_record import LocalRecord
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.peers import NodePeers
from p2pnet.node.policy_source import MakeSource
from p2pnet.node.private_swarm import PrivateSwarm
from p2pnet.node.torch_check import why_cannot_compute
from p2pnet.records.policy import Policy, SwarmPolicy
from p2pnet.records.swarm_key import LinkHolders

if TYPE_CHECKING:
    from p2pnet.net.rpc.bandwidth_limit import Bandwidth
    from p2pnet.node.community.seats_shell import ReplicatedSeats

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

TRIO_CALL_TIMEOUT_S = 30.0


class NodeContext:
    """The components that every node has, whatever its roles.

    Attributes:
        stop: set when the node is to leave.
        next_config: set before `stop`, if the node is to start again with that.
        socket: the path of the control socket.
        cleanup: blocking callbacks that run after gRPC has stopped, such as joining a thread.
        policy_source: replaced when the node's user founds a community, so do not keep it.
        link: the link with which the node joined its community, if any.
        private_swarm: None unless the link of a private swarm decides who may connect.
        urls: the base URL of each HTTP server in this process, by the name of its role.
    """

    def __init__(
        self,
        config: NodeConfig,
        stop: trio.Event,
        data: DataDir,
        keypair: KeyPair,
        resources: tuple[Capabilities, Device],
        network: Libp2pNetwork,
        bridge: Bridge,
        events: EventBus,
        make_source: MakeSource,
        holders: LinkHolders | None,
    ) -> None:
        self.config, self.stop, self.keypair = config, stop, keypair
        self.network, self.bridge, self.events = network, bridge, events
        self.directory, self.socket = data.path, data.new_socket()
        self.certificate = identity.load_or_create_certificate(data.path / "tls")
        self.next_config: NodeConfig | None = None
        self.urls: dict[str, str] = {}
        self.cleanup = ExitStack()
        self.trio_token = trio.lowlevel.current_trio_token()
        capabilities, self.device = resources
        # Seeded secretly, so that nobody can predict which peers this node contacts.
        rng = self.rng = random.Random(secrets.token_bytes(32))

        # On the trio thread
        dht = self.dht = NodeDht(
            network,
            rng=rng,
            keypair=keypair,
            directory=None if config.client else data.path / "services",
            server=not config.client,
            protocol=config.kad_protocol,
        )
        gossip = self.gossip = Gossip(
            network,
            keypair,
            grpc_targets=(),
            certificate_der=self.certificate.cert_der,
            capabilities=capabilities,
            incarnation=clock.wall_ms(),
            rng=random.Random(secrets.token_bytes(32)),
            client=config.client,
        )
        self.record = LocalRecord(network, gossip, capabilities)
        self.policy_source = make_source(dht, events, rng)
        self.link = config.community
        self.private_swarm = None if holders is None else PrivateSwarm(holders, data.path, network)
        self.why_refused = ""  # by its private community
        dht.policy, dht.addrs_of = self.policy, self._addrs_of
        dht.offers = self._offers
        dht.has_credentials = bool(config.credentials)
        dht.first_peers = _named_peers(config.bootstrap)
        self.discovery = Discovery(config, data.path, keypair, network, gossip, dht, rng, holders)

        # On the gRPC thread
        self.bandwidth = _bandwidth(config, keypair.peer_id)
        self.dialer = TcpDialer(
            keypair,
            causality=events.causality,
            bandwidth=self.bandwidth,
            credentials=config.credentials,
            also=() if holders is None else (holders.keypair,),
        )
        self.peers = NodePeers(keypair.peer_id, self.dialer, self.shuts_out)
        self.gate = CommunityGate(keypair.peer_id, self.policy, self.peers.credentials_of)

    def policy(self) -> Policy:
        """Who may do what in this node's swarm, as of now. Thread-safe."""
        policy = self.policy_source.policy()
        if self.config.public and isinstance(policy, SwarmPolicy):
            return SwarmPolicy(policy.why_unlisted, is_private=False)
        return policy

    def shuts_out(self, peer_id: str) -> bool:
        """Whether a member must get nothing more, since the link was replaced. Thread-safe."""
        swarm = self.private_swarm
        return swarm is not None and swarm.holders.shuts_out(peer_id)

    @cached_property
    def seats(self) -> ReplicatedSeats:
        """The community's invitations."""
        path = self.directory / "invitations"
        return ReplicatedSeats(self.keypair.peer_id, self.peers, self.policy, path)

    def _addrs_of(self, peer_id: str) -> tuple[str, ...] | None:
        member = self.gossip.member(peer_id)
        return member.member_record.addrs if member is not None and member.state.live else None

    def _offers(self) -> dict[str, Capabilities]:
        live = (member for member in self.gossip.members() if member.state.live)
        return {member.peer_id: member.member_record.capabilities for member in live}

    def computes_for(self, network_id: str, owner: bytes) -> str:
        """Like `why_unlisted`, for hosting and orchestrating, which need torch. Thread-safe."""
        return why_cannot_compute() or self.policy().why_unlisted(network_id, owner)

    async def on_trio(self, async_fn: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """From the gRPC thread, awaits `async_fn(*args)` on the trio thread."""
        return await self.bridge.to_trio(async_fn, *args, timeout_s=TRIO_CALL_TIMEOUT_S)

    def advertise(self, change: Callable[[*Ts], None], *args: *Ts) -> None:
        """Schedules a change of the member record, unless the node is leaving. Thread-safe."""
        if not self.stop.is_set():
            self.trio_token.run_sync_soon(change, *args)


def _named_peers(addrs: Sequence[str]) -> list[PeerInfo]:
    """The peers of those multiaddrs that include a peer id."""
    found: dict[str, tuple[str, ...]] = {}
    for addr in map(parse, addrs):
        if addr.peer_id:
            found[addr.peer_id] = (*found.get(addr.peer_id, ()), addr.where)
    return [PeerInfo(peer_id, where) for peer_id, where in found.items()]


def _bandwidth(config: NodeConfig, me: str) -> Bandwidth | None:
    """The bandwidth limits minus the relay's share, for gRPC; None if there are no limits."""
    if min(config.up_bytes_per_s, config.down_bytes_per_s) == math.inf:
        return None

    relayed = config.relayed_bytes_per_s
    return Bandwidth(config.up_bytes_per_s - relayed, config.down_bytes_per_s - relayed, me)
