"""A minimal blocking client for commands that only query or control a node.

Unlike `p2pnet.Client` it needs no numpy, so these commands also work in a light install.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.clock import wall_ms
from p2pnet.client import tickets
from p2pnet.client.connection import CALL_TIMEOUT_S, with_timeout
from p2pnet.client.local_node import control_socket
from p2pnet.client.session import Session

T = TypeVar("T")


@dataclass(frozen=True)
class QueryClient:
    """A session, and the thread that runs its coroutines."""

    session: Session
    thread: AsyncioThread

    def run(self, coro: Coroutine[Any, Any, T], timeout_s: float = CALL_TIMEOUT_S) -> T:
        """Runs a coroutine of the session; raises as `with_timeout`."""
        return self.thread.run(with_timeout(coro, timeout_s), None)


@contextmanager
def open_query_client(
    data_dir: Path, bootstrap: tuple[str, ...], kad_protocol: str | None
) -> Iterator[QueryClient]:
    """Connects to the local node, or through `bootstrap`. Raises as `control_socket`."""
    keys = tickets.own_keys(data_dir)  # a closed swarm answers only its members

    async def open_session(socket: Path) -> Session:
        return Session(socket, keys, tuple(tickets.kept(data_dir, wall_ms())))

    with (
        control_socket(data_dir, bootstrap, kad_protocol) as socket,
        AsyncioThread("p2pnet-client-grpc") as thread,
    ):
        client = QueryClient(thread.run(open_session(socket), None), thread)
        try:
            yield client
        finally:
            client.run(client.session.close())
