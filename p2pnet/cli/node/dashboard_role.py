"""The node role behind `join --dashboard`: the dashboard, in the node's process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from p2pnet.base.datadir import create_private
from p2pnet.cli.node.rejoin import Restarts
from p2pnet.dashboard.launch import with_token
from p2pnet.dashboard.server import TOKEN_FILE, URL_FILE, listen_on_loopback, serve
from p2pnet.http_api.http_owner import token_of_process
from p2pnet.http_api.http_role import HttpRole
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Roles


class DashboardRole(HttpRole):
    """Serves the dashboard, and leaves its URL and token in the data dir for `p2pnet dashboard`."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        super().__init__(node, "dashboard", listen_on_loopback(node.config.dashboard))
        self._data_dir = node.directory
        self._token = token_of_process("dashboard")
        self._node = Restarts(node)
        node.urls["controls"] = with_token(self.url, self._token)
        for name in (URL_FILE, TOKEN_FILE):
            node.cleanup.callback((node.directory / name).unlink, missing_ok=True)

    async def serve(self, listener: socket.socket) -> None:
        await serve(
            self._data_dir, listener, self._token, asyncio.Event(), in_node=True, node=self._node
        )

    def start(self) -> None:
        super().start()
        with suppress(OSError):  # the disk is full
            for name, text in ((TOKEN_FILE, self._token), (URL_FILE, self.url)):
                (self._data_dir / name).unlink(missing_ok=True)  # of a node that was killed
                create_private(self._data_dir / name, text.encode())
