"""The node role behind `join --api`: the HTTP API for language models, in the node's process."""

from __future__ import annotations

import asyncio
import os
import socket

from p2pnet.api.async_client import AsyncClient
from p2pnet.http_api.access import Access
from p2pnet.http_api.http_owner import Owner, token_of_process
from p2pnet.http_api.http_role import HttpRole
from p2pnet.http_api.http_server import listen
from p2pnet.http_api.page import owner_url
from p2pnet.http_api.server import serve
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Roles


class ApiRole(HttpRole):
    """Serves the API, with $P2PNET_API_TOKEN as its key."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        token = os.environ.get("P2PNET_API_TOKEN", "")
        owner = Owner(token_of_process("api"))
        self._access = Access(token, node.config.api_origins, owner=owner)
        self._data_dir = node.directory
        super().__init__(node, "api", listen(node.config.api, token))
        node.urls["chat"] = owner_url(self.url, owner.token)

    async def serve(self, listener: socket.socket) -> None:
        async with AsyncClient(data_dir=self._data_dir) as client:
            await serve(client, listener, self._access, asyncio.Event(), self._data_dir)
