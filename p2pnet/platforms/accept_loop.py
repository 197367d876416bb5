"""Accepts connections on asyncio, in a way that works on every system."""

from __future__ import annotations

import asyncio
import select
import socket
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_NO_FILES_S = 0.1  # the pause after running out of file descriptors


async def accept_all(
    listener: socket.socket, serve: Callable[[socket.socket, str, int], None]
) -> None:
    """Passes each connection, non-blocking, with its host and port to `serve`, until cancelled.

    On Windows, asyncio's own servers stop listening for good when a caller resets its connection
    before it is accepted (CPython issue 93821).
    """
    loop = asyncio.get_running_loop()
    listener.setblocking(False)
    waiter = ThreadPoolExecutor(1, "p2pnet-accept")  # its thread starts at first use
    try:
        while True:
            try:
                if sys.platform == "win32":
                    caller, addr = listener.accept()
                else:
                    caller, addr = await loop.sock_accept(listener)
            except BlockingIOError:
                await loop.run_in_executor(waiter, select.select, [listener], [], [], 1.0)
                continue
            except OSError as error:
                await asyncio.sleep(0 if isinstance(error, ConnectionError) else _NO_FILES_S)
                continue
            if addr:
                caller.setblocking(False)
                serve(caller, *addr[:2])
            else:  # macOS has no address for a caller that has disconnected
                caller.close()
            await asyncio.sleep(0)
    finally:
        waiter.shutdown(wait=False)
