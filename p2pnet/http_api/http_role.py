"""The base class of the HTTP servers that run inside a node's process."""

from __future__ import annotations

import socket
from concurrent.futures import Future

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.http_api.http_server import url_of
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role


class HttpRole(Role):
    """A node role that runs an HTTP server on its own thread. Subclasses implement `serve`.

    The socket is already bound, so that a busy port is reported before other peers join the node.

    Attributes:
        url: the server's base URL.
    """

    def __init__(self, node: NodeContext, name: str, listener: socket.socket) -> None:
        self._listener = listener
        self.url = node.urls[name] = url_of(listener)
        self._serving: Future[None] | None = None  # asyncio drops a task without a reference
        self._thread = AsyncioThread(f"p2pnet-{name}")
        node.cleanup.callback(listener.close)
        node.cleanup.callback(self._thread.stop)

    def start(self) -> None:
        self._thread.start()
        self._serving = self._thread.submit(self.serve, self._listener)

    async def serve(self, listener: socket.socket) -> None:
        """Answers requests until cancelled."""
        raise NotImplementedError
