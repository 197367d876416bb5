"""The node role that feeds the detached training jobs of the networks that a node orchestrates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.log.jobs import OpenJob
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles
from p2pnet.orchestrator.role import OrchestratorRole
from p2pnet.storage.role import StorageRole

if TYPE_CHECKING:
    from p2pnet.training.job_feeder import Feeding


class JobFeederRole(Role):
    """Starts the feeder with the first job, since it loads numpy, torch and the client."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node, self._roles = node, roles
        self._thread = AsyncioThread("p2pnet-jobs")
        self._feeding: Feeding | None = None

    def start(self) -> None:
        self._roles.find(OrchestratorRole).feeds(self._feed)

    def _feed(self, jobs: Sequence[OpenJob]) -> None:
        from p2pnet.client.session import Session
        from p2pnet.training.job_feeder import Feeding

        if self._feeding is None:
            socket, key = self._node.socket, self._node.keypair
            store = self._roles.find(StorageRole).store
            self._feeding = Feeding(lambda: Session(socket, [key]), key, store)
            self._thread.start()
            self._node.cleanup.callback(self._thread.stop)
        self._thread.submit(self._feeding.feed_only, jobs)
