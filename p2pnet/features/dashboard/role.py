"""The node role behind `join --dashboard`: the dashboard, in the node's process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from p2pnet.client.http_role import HttpRole
from p2pnet.features.dashboard.controls import with_token
from p2pnet.features.dashboard.server import URL_FILE, listen_on_loopback, serve
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Roles


class DashboardRole(HttpRole):
    """Serves the dashboard, and leaves its URL in the data dir for `p2pnet dashboard`."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        super().__init__(node, "dashboard", listen_on_loopback(node.config.dashboard))
        self._data_dir = node.directory
        node.urls["controls"] = with_token(self.url, node.directory)
        node.cleanup.callback((node.directory / URL_FILE).unlink, missing_ok=True)

    async def serve(self, listener: socket.socket) -> None:
        await serve(self._data_dir, listener, asyncio.Event(), in_node=True)

    def start(self) -> None:
        super().start()
        with suppress(OSError):  # the disk is full
            (self._data_dir / URL_FILE).write_text(self.url)
