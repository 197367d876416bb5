"""A node's configuration, and the callbacks through which it reports to its caller."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pnet.base.units import AUTO_DEVICE, Hours
from p2pnet.bootstrap.link import Link, SwarmLink
from p2pnet.bootstrap.sources import HivemindSource
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.net.allowlist import Allowlist
from p2pnet.platforms.sleep import can_prevent_sleep
from p2pnet.records.policy import SWARM_POLICY, Policy

NO_STATE_URL = "a community keeps its states on its trusted nodes, so --state would have no effect"


@dataclass(frozen=True, slots=True)
class LimitFlag:
    """A resource limit as its user has written it; `text` is "" for the default.

    Attributes:
        fixed_by: the file or the environment that sets it, and so overrides a remembered flag.
    """

    key: str
    text: str
    fixed_by: str = ""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The configuration of a node."""

    data_dir: Path
    """Where the node keeps its keys and files, which `p2pnet.base.datadir` lists."""
    name: str = ""
    """The name that other members display for this machine. It is not verified or unique."""
    listen: tuple[str, ...] = ("/ip4/0.0.0.0/tcp/0",)
    """libp2p multiaddrs; empty for a client. gRPC listens on the same IP addresses. Port 0 picks a
    free port, which is reused after a restart."""
    announce: tuple[str, ...] = ()
    """Multiaddrs to announce instead of the listen addresses, such as a router's."""
    grpc_port: int = 0
    """0 has the same meaning as in `listen`."""
    bootstrap: tuple[str, ...] = ()
    """Multiaddrs with /p2p/ to bootstrap from, in addition to the members of the last run."""
    bootstrap_sources: tuple[str, ...] | None = None
    """The sources that `bootstrap` was read from. They are reread while the node is alone."""
    bootstrap_unread: bool = False
    """Whether a source could not be read, so a swarm may exist although `bootstrap` is empty."""
    hivemind_swarms: tuple[HivemindSource, ...] = ()
    """Hivemind swarms in which bootstrap peers have published their addresses."""
    cpus: float | None = None
    """CPUs to contribute; None for all."""
    threads: int = 1
    """torch's intra-op threads; at most `cpus`."""
    device: str = AUTO_DEVICE
    """The compute device; see `base.units.parse_device`."""
    memory_bytes: int | None = None
    """Memory to contribute; None for half of the free main memory, and what a GPU has free."""
    kad_protocol: str = KAD_PROTOCOL
    """The DHT's protocol id. Changing it allows sharing a DHT with stock libp2p peers."""
    state_url: str = ""
    """Where the networks that this node orchestrates store logs and states; "" for on peers."""
    service: str = ""
    """The id or file of the only service whose networks it accepts; "" for any network."""
    public: bool = False
    """Whether anybody may connect to its swarm. By default they need its link."""
    members: tuple[Allowlist, ...] = ()
    authorities: tuple[str, ...] = ()
    """Only peers in `members`, or with a credential from one of `authorities`, may connect. They
    take the place of a link."""
    credentials: tuple[bytes, ...] = ()
    """The credentials with which authorities vouch for this host."""
    tickets: Callable[[], Sequence[bytes]] = tuple
    """Returns the user's current tickets."""
    lan: bool = False
    """Whether peers on the local network can discover this node (mDNS)."""
    joins_lan: bool = False
    """Whether it also joins the peers that it discovers there, if its swarm has no link."""
    maps_ports: bool = False
    """Whether it may request port mappings from its router when it cannot be dialled."""
    relay_bytes_per_s: float = 0.0
    """The bandwidth for relaying to peers behind NAT; 0 disables relaying."""
    up_bytes_per_s: float = math.inf
    down_bytes_per_s: float = math.inf
    monthly_traffic_bytes: int = 0
    """The traffic of both directions at which it pauses until the next month; 0 for no limit."""
    disk_bytes: int = 64 << 30
    """The quota for states and training data that it stores for other peers."""
    faults: bool = False
    """Whether faults may be injected through the control socket."""
    false_updates: str | None = None
    """For demos: when to return false updates in rounds, "always" or "with-standing"."""
    hours: Hours | None = None
    """The time of day when it hosts; None for all day."""
    dedicated: bool = True
    """Whether the machine exists to run this node. If so, the node runs at normal priority and
    also hosts on battery and while other programs are busy."""
    api: str = ""
    dashboard: str = ""
    """The HOST:PORT at which to serve the HTTP API and the dashboard; "" for none."""
    api_origins: tuple[str, ...] = ()
    """The browser origins that may use the API (CORS)."""
    community: Link | None = None
    """The link of the community to join, instead of `service`. Its hints belong in `bootstrap`."""
    allow_sleep: bool = True
    """Whether the machine may go to sleep even while the swarm needs it."""
    limit_flags: tuple[LimitFlag, ...] = ()
    """The flags behind the limits above, for the dashboard."""

    @property
    def relayed_bytes_per_s(self) -> float:
        """The effective relay limit: at most a quarter of the uplink and of the downlink."""
        return min(self.relay_bytes_per_s, self.up_bytes_per_s / 4, self.down_bytes_per_s / 4)

    @property
    def keeps_awake(self) -> bool:
        """Whether the node ever keeps this machine awake; see `p2pnet.node.keep_awake`."""
        if self.client or self.allow_sleep:
            return False

        return can_prevent_sleep()

    @property
    def stays_awake_without_work(self) -> bool:
        """Whether the owner wants the machine ready. Asleep, it would miss its hours."""
        return self.dedicated or self.hours is not None

    @property
    def has_swarm_link(self) -> bool:
        """Whether the link of a private swarm decides who may connect."""
        return not (self.public or self.community or self.members or self.authorities)

    @property
    def join_flags(self) -> list[str]:
        """The flags of `join` that others need for this node's swarm, besides an address."""
        flags = [word for authority in self.authorities for word in ("--members", authority)]
        if self.authorities:
            flags += ["--credential", "FILE"]
        is_default = self.kad_protocol == KAD_PROTOCOL
        return flags if is_default else [*flags, "--kad-protocol", self.kad_protocol]

    @property
    def client(self) -> bool:
        """Whether this is a short-lived client, which only makes requests."""
        return not self.listen


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Describes a running node."""

    peer_id: str
    addrs: tuple[str, ...]
    """Multiaddrs with /p2p/ through which other peers can join."""
    grpc: str
    data_dir: str
    socket: Path
    starts_new_network: bool
    device: str
    """The compute device, for display."""
    service: Mapping[str, Any] | None
    """The service that the node is restricted to, if any, as JSON."""
    urls: Mapping[str, str] = field(default_factory=dict)
    """The base URLs of "api" and "dashboard", if the node serves them."""
    policy: Policy = SWARM_POLICY
    swarm_link: SwarmLink | None = None
    """The link of its private swarm, if it is in one."""
    lacks_link: bool = False
    """Whether that link admits to no other node, since the swarm's has been replaced."""
    known_members: Sequence[str] = ()
    """The names of that swarm's members from before links, which need none."""


class NodeListener:
    """Callbacks from a running node to the code that started it. Override the ones you need."""

    def ready(self, info: NodeInfo) -> None:
        """Peers and the user can now use the node."""

    def neighbour_joined(self, peer_id: str) -> None:
        """The node has joined the swarm of this peer, which it found on the local network."""

    def charter_found(self, community_id: str) -> None:
        """The node is a member of a community, and has its charter. Called after `ready`."""

    def community_link_changed(self, link: Link) -> None:
        """Its community has become private, or is being founded, which ResourceError prevents."""

    def swarm_link_changed(self, link: SwarmLink | None) -> None:
        """The link of the node's private swarm has been replaced; None: it lacks the new one."""

    def seat_changed(self, state: str, text: str) -> None:
        """`text` says whether the node has a seat of its invitation. Called after `ready`."""

    def addrs_changed(self, addrs: Sequence[str]) -> None:
        """The addresses of `NodeInfo` have changed."""

    def reachability_changed(
        self, text: str, relays: Sequence[str], invitation: Sequence[str]
    ) -> None:
        """`text` describes how peers now reach this node, and `relays` are the relays in use.

        `invitation` has public multiaddrs to join through, if the node's own are not public.
        """

    def pause_changed(self, reason: str) -> None:
        """The node has paused for this reason, or resumed if it is "". Called on any thread."""

    def event(self, name: str, line: str) -> None:
        """The node has emitted an event; `line` is its JSON. Called on any thread."""
