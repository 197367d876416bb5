"""What a node does for others: it hosts VNodes, orchestrates networks, and keeps logs and data."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from p2pnet.features.hivemind.gateway_calls import AttachedGateways
from p2pnet.log.jobs import OpenJob
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.net.rpc.server import Method
from p2pnet.node.bandwidth_probe import BandwidthProbe
from p2pnet.node.event_bus import TraceCollector
from p2pnet.orchestrator.leader_takeover import known_networks
from p2pnet.orchestrator.orchestrator_shell import Orchestrator
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.host_shell import Host

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode


class Roles:
    """All that serves gRPC, on its thread. A client has them, too, but does nothing for others."""

    def __init__(self, node: PNode) -> None:
        config, directory, peers = node.config, node.data.path, node.peers
        scope, events = node.scope, node.events
        no_faults = partial(Breakpoints, False)
        self.faults = (config.faults or no_faults)(events.emit)
        self.gateways = AttachedGateways(node.gateways_changed)
        self.store = BlobStore(directory / "blobs", config.disk_bytes)
        self.blobs = BlobService(self.store, peers, directory / "guards", directory / "blob_owners")
        self.host = Host(
            peers,
            node.compute,
            self.blobs,
            self.faults,
            memory_bytes=node.member_record.capabilities.memory_bytes,
            hosting=not config.client,
            state_url=config.state_url,
            directory=directory / "hosting",
            serves=scope.serves,
            service=lambda: str((scope.describe() or {"id": ""})["id"]),
            neighbours=self.gateways,
        )
        self.log_replica = LogReplicaService(peers.keypair, directory / "keeper", events.emit)
        self.orchestrator = Orchestrator(
            peers,
            config.state_url,
            sightings=lambda: known_networks(self.log_replica, self.host),
            serves=scope.serves,
            records=None if config.client else directory / "hosts",
        )
        self.datasets = DatasetService(
            peers,
            self.blobs,
            directory / "datasets",
            lends=not config.client and config.memory_bytes != 0,
            serves=scope.serves,
        )
        self.tracing = TraceCollector(peers, events)
        self.line = BandwidthProbe(peers, node.bandwidth)

    def services(self) -> Iterator[tuple[str, Mapping[str, Method]]]:
        """The methods that peers may call, by service."""
        serving = (self.host, self.blobs, self.datasets, self.orchestrator, self.log_replica)
        for role in (*serving, self.tracing, self.line):
            yield from role.services().items()

    async def start(self, jobs_changed: Callable[[Sequence[OpenJob]], None]) -> None:
        """Looks for peers and records from now on, so membership and DHT have to run."""
        self.orchestrator.start()
        self.datasets.start()
        self.blobs.reclaimer.start()
        self.orchestrator.feeds(jobs_changed)

    def orchestrators(self) -> Iterator[str]:
        """The orchestrators of the networks whose logs this node keeps."""
        return (log.orchestrator for log in self.log_replica.histories() if log.closing is None)

    async def close(self) -> None:
        """Ends everything under way."""
        await self.datasets.close()
        await self.orchestrator.close()
        await self.host.close()
        await self.blobs.reclaimer.close()
