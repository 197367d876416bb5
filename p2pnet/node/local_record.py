"""This node's own member record. Runs on trio."""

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
    """Updates this node's member record, which gossip then disseminates."""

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
        """Publishes these capabilities, together with the current addresses."""
        self.capabilities = capabilities
        self._gossip.update_capabilities(capabilities)

    def grpc_started(self, grpc: str) -> None:
        """Publishes the gRPC server's "host:port"."""
        self.grpc = grpc
        self.addrs_changed()

    def own_targets(self) -> list[str]:
        """The gRPC server's "host:port" on this machine's own addresses."""
        port = self.grpc.rpartition(":")[2]  # gRPC listens on the hosts that libp2p announces
        return [f"{host}:{port}" for host in hosts_of(self._network.own_addrs()) if port]

    def addrs_changed(self) -> None:
        """Publishes this machine's current addresses."""
        relayed = () if self._reach is None else self._reach.targets()
        self._gossip.update_grpc_targets((*relayed, *self.own_targets()))
        self.change(self.capabilities)

    def reach_changed(self, reach: Reachability) -> None:
        """Publishes the relays or port mapping through which peers now reach this node."""
        self._reach = reach
        self._network.announce_relays(reach.addrs())
        self.capabilities = replace(
            self.capabilities,
            reach=reach.how,
            relays=tuple(route.relay for route in reach.routes),
            allows_hole_punching=reach.allows_hole_punching,
            relayed_bytes_per_s=min((route.bytes_per_s for route in reach.routes), default=0),
        )
        self.addrs_changed()

    def gateways_changed(self, kinds: tuple[str, ...]) -> None:
        """Publishes the attached gateways, so that VNodes that need one are placed here or moved
        away.
        """
        self.change(replace(self.capabilities, gateways=kinds))

    def hosting_changed(self, hosting: bool, paused: bool | None = None) -> None:
        """Publishes whether this node hosts. Incrementing `resumes` tells orchestrators that it is
        back.
        """
        current = self.capabilities
        paused = current.paused if paused is None else paused
        resumes = current.resumes + (hosting and not current.hosting)
        self.change(replace(current, hosting=hosting, paused=paused, resumes=resumes))

    async def measure(self, data_dir: Path) -> None:
        """Measures and publishes this machine's speed; the subprocess takes about a second."""
        limits = self.capabilities
        gflops = await measure_matmul_gflops(data_dir, threads=limits.threads)
        # with fewer CPUs than threads, a compute worker throttles itself
        share = min(1.0, limits.cpus / limits.threads)
        self.change(replace(self.capabilities, matmul_gflops=gflops * share))


def hosts_of(addrs: Sequence[str]) -> list[str]:
    """Returns the distinct hosts of multiaddrs, formatted for use in "host:port"."""
    hosts = dict.fromkeys(parse(addr).host for addr in addrs)
    return list(map(in_url, hosts))
