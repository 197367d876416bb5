"""The server of language models in a running node."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from pathlib import Path

from p2pnet.client.aio import AsyncClient
from p2pnet.client.http_server import InNode
from p2pnet.features.language.api.access import Access
from p2pnet.features.language.api.server import serve


class NodeApi(InNode):
    """Answers requests at a listening socket."""

    def __init__(
        self, door: socket.socket, token: str, data_dir: Path, origins: Sequence[str] = ()
    ) -> None:
        access = Access(token, origins)

        async def answer(door: socket.socket) -> None:
            async with AsyncClient(data_dir=data_dir) as client:
                await serve(client, door, access, asyncio.Event())

        super().__init__("p2pnet-api", door, answer)
