"""The node role that stores blobs and datasets for other peers."""

from __future__ import annotations

from p2pnet.hops.peers import Peers
from p2pnet.log.role import LogRole
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles, Services
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.community_datasets import CommunityDatasets
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.storage.own_withdrawals import OwnWithdrawals
from p2pnet.storage.volunteer_cache import VolunteerCache
from p2pnet.storage.withdrawal_sender import WithdrawalSender


class StorageRole(Role):
    """Serves the gRPC services `Blob` and `Data`."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        config, directory, swarm = node.config, node.directory, roles.find(Peers)
        self.store = DeltaStore(directory / "blobs", config.disk_bytes)
        self.blobs = BlobService(self.store, swarm, directory / "guards", directory / "blob_owners")
        self.blobs.networks.local_logs = roles.find(LogRole).replica.histories
        self.blobs.downloads.is_paused = lambda: node.record.capabilities.paused
        self._datasets = CommunityDatasets(
            swarm,
            self.blobs,
            directory / "datasets",
            directory / "dataset_statuses",
            enabled=not config.client and config.memory_bytes != 0,
            state_url=config.state_url,
        )
        self._cache = VolunteerCache(swarm, self.blobs, self._datasets.held, directory / "replies")
        self._withdrawals = WithdrawalSender(swarm, OwnWithdrawals(directory))

    def services(self) -> Services:
        return self.blobs.services() | self._datasets.services()

    def start(self) -> None:
        self._datasets.start()
        self.blobs.reclaimer.start()
        self._cache.start()
        self._withdrawals.start()

    def downloading(self) -> str:
        return self.blobs.downloads.history.progress()

    def stored_bytes(self) -> int:
        return self.store.used_bytes()

    async def close(self) -> None:
        await self._withdrawals.close()
        await self._cache.close()
        await self._datasets.close()
        await self.blobs.reclaimer.close()
