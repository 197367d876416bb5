"""What a node is started with, and what it says to whoever started it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnet.base.units import AUTO, Hours
from p2pnet.bootstrap.sources import WayIn
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.features.governance.service_file import Pin
from p2pnet.log.jobs import OpenJob
from p2pnet.net.allowlist import MemberList
from p2pnet.storage.blob_service import BLOBS_BYTES_MAX
from p2pnet.vnode.hosting.breakpoints import Breakpoints


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The configuration of a node."""

    data_dir: Path
    """See `p2pnet.base.datadir`."""
    listen: tuple[str, ...] = ("/ip4/0.0.0.0/tcp/0",)
    """libp2p multiaddrs; empty for a client. gRPC listens on the same IP addresses. Port 0: a free
    one, and the same again after a restart."""
    announce: tuple[str, ...] = ()
    """Multiaddrs to announce instead of those listened on, such as a router's."""
    grpc_port: int = 0
    """0: as for `listen`."""
    bootstrap: tuple[str, ...] = ()
    """Multiaddrs with /p2p/ to start from, in addition to the members of the last run."""
    bootstrap_sources: tuple[str, ...] | None = None
    """What `read_all` got for `bootstrap`, to read it again while the node is alone."""
    bootstrap_unread: bool = False
    """Whether some of them could not be read, so that there may be a swarm without `bootstrap`."""
    ways_in: tuple[WayIn, ...] = ()
    """Hivemind swarms with introductions of nodes to start from."""
    cpus: float | None = None
    """CPUs to lend; None: all."""
    threads: int = 1
    """torch's threads per operation; at most the number of lent CPUs."""
    device: str = AUTO
    """Where to compute; see `base.units.parse_device`."""
    memory_bytes: int | None = None
    """Memory to lend; None: half of what is free. On a GPU, at most its free memory."""
    kad_protocol: str = KAD_PROTOCOL
    """The DHT's protocol id; another one allows sharing the DHT with stock libp2p peers."""
    state_url: str = ""
    """Where networks orchestrated by this node store log and states; "": on peers."""
    service: Pin | None = None
    """The one service whose networks it takes part in; None: any network."""
    members: tuple[MemberList, ...] = ()
    authorities: tuple[str, ...] = ()
    """Listed peers, and those with a credential of an authority, are the only ones that may
    connect; without both, anybody may."""
    credentials: tuple[bytes, ...] = ()
    """By which authorities vouch for this host."""
    tickets: Callable[[], Sequence[bytes]] = tuple
    """Returns the tickets that its user has at present."""
    lan: bool = False
    """Whether others on the local network can find this node."""
    joins_lan: bool = False
    """Whether it also joins those that it finds there."""
    maps_ports: bool = False
    """Whether it may ask its router for ports if nobody can dial it."""
    relay_bytes_per_s: float = 0.0
    """What it lends to peers that cannot be dialled; 0: nothing."""
    up_bytes_per_s: float = math.inf
    """What it sends to others at most."""
    down_bytes_per_s: float = math.inf
    """What it receives at most."""
    disk_bytes: int = BLOBS_BYTES_MAX
    """For states and training data that it keeps for others."""
    faults: Callable[[Callable[..., None]], Breakpoints] | None = None
    """Makes the faults that may be injected through the control socket; None: there are none."""
    hours: Hours | None = None
    """When it hosts; None: all day."""
    dedicated: bool = True
    """Whether the machine is there for this node: it then also hosts on battery and while other
    programs are busy, and does not give them precedence."""

    @property
    def relayed_bytes_per_s(self) -> float:
        """What it relays: bytes that come in and go out again, at most a quarter of its own."""
        return min(self.relay_bytes_per_s, self.up_bytes_per_s / 4, self.down_bytes_per_s / 4)

    @property
    def client(self) -> bool:
        """Whether this is a short-lived client, which only asks."""
        return not self.listen


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A running node."""

    peer_id: str
    addrs: tuple[str, ...]
    """Multiaddrs with /p2p/ through which others can join."""
    grpc: str
    data_dir: str
    socket: Path
    starts_new_network: bool
    device: str
    """Where it computes, for display."""
    service: Mapping[str, Any] | None
    """The one service that it serves, see `Scope.describe`; None: any network."""


class NodeListener:
    """What a running node says to whoever started it. Override what is of interest."""

    def ready(self, info: NodeInfo) -> None:
        """Others, and this machine's user, can use the node."""

    def neighbour_joined(self, peer_id: str) -> None:
        """It has joined the swarm of this peer, which is on the local network."""

    def addrs_changed(self, addrs: Sequence[str]) -> None:
        """Others now join through these addresses; see `NodeInfo`."""

    def reach_changed(self, text: str, relays: Sequence[str], invitation: Sequence[str]) -> None:
        """A sentence on how others reach this node, and the relays that this takes.

        `invitation`: multiaddrs to join through from anywhere, if the node's own are of no use.
        """

    def lending_changed(self, why_not: str) -> None:
        """The node hosts nothing, for this reason; "": it hosts again. Called on any thread."""

    def jobs_changed(self, jobs: Sequence[OpenJob]) -> None:
        """These are the training jobs that this node has to feed. Called on any thread."""

    def event(self, name: str, line: str) -> None:
        """An event, and its line of JSON. Called on any thread."""
