"""What a node says of itself to others, in its advert. Runs on trio."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.libp2p import Libp2pNetwork
from p2pnet.net.multiaddr import in_url, parse
from p2pnet.node.hardware import measure_matmul_gflops
from p2pnet.node.nat.reachability import Reachability


class LocalRecord:
    """Changes what this node's advert says; the membership spreads it."""

    def __init__(self, network: Libp2pNetwork, gossip: Gossip, capabilities: Capabilities) -> None:
        self.capabilities = capabilities
        self._network = network
        self._gossip = gossip
        self._reach: Reachability | None = None
        self.grpc = ""

    @property
    def accepts_vnodes(self) -> bool:
        """Whether others may place VNodes here."""
        return self.capabilities.hosting and self.capabilities.memory_bytes > 0

    def change(self, capabilities: Capabilities) -> None:
        """Says this from now on, and the present addresses."""
        self.capabilities = capabilities
        self._gossip.update_capabilities(capabilities)

    def grpc_started(self, grpc: str) -> None:
        """gRPC listens at this "host:port"."""
        self.grpc = grpc
        self.addrs_changed()

    def addrs_changed(self) -> None:
        """This machine has other addresses."""
        relayed = () if self._reach is None else self._reach.targets()
        own = grpc_targets(self._network.own_addrs(), self.grpc)
        self._gossip.update_grpc_targets((*relayed, *own))
        self.change(self.capabilities)

    def reach_changed(self, reach: Reachability) -> None:
        """Others reach this node in another way."""
        self._reach = reach
        self._network.announce_relays(reach.addrs())
        self.capabilities = replace(
            self.capabilities,
            reach=reach.how,
            relays=tuple(way.relay for way in reach.ways),
            meets=reach.meets,
            relayed_bytes_per_s=min((way.bytes_per_s for way in reach.ways), default=0),
        )
        self.addrs_changed()

    def gateways_changed(self, kinds: tuple[str, ...]) -> None:
        """Nodes that need such a gateway are placed here, or moved away."""
        self.change(replace(self.capabilities, neighbours=kinds))

    def hosting_changed(self, hosting: bool, paused: bool | None = None) -> None:
        """Whether this node hosts; `resumes` tells orchestrators that it does so again."""
        said = self.capabilities
        paused = said.paused if paused is None else paused
        resumes = said.resumes + (hosting and not said.hosting)
        self.change(replace(said, hosting=hosting, paused=paused, resumes=resumes))

    async def measure(self, data_dir: Path) -> None:
        """Measures this machine's speed in a separate process, which takes about a second."""
        lent = self.capabilities
        gflops = await measure_matmul_gflops(data_dir, threads=lent.threads)
        share = min(1.0, lent.cpus / lent.threads)  # with fewer CPUs, the compute thread pauses
        self.change(replace(self.capabilities, matmul_gflops=gflops * share))


def grpc_targets(addrs: Sequence[str], grpc: str) -> tuple[str, ...]:
    """gRPC's targets: the hosts that libp2p announces, with gRPC's port."""
    if not grpc:
        return ()
    port = grpc.rpartition(":")[2]
    return tuple(f"{host}:{port}" for host in hosts_of(addrs))


def hosts_of(addrs: Sequence[str]) -> list[str]:
    """The hosts of multiaddrs, each once, as in "host:port"."""
    hosts = dict.fromkeys(parse(addr).host for addr in addrs)
    return list(map(in_url, hosts))
