"""Both ends of a node's control socket, which only the node's own user can use.

It is a Unix socket with mode 0600. For Windows see `control_port`, which loads X.509 code.
"""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import quote

import grpc
import grpc.aio

from p2pnet.errors import ResourceError
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS, Channel
from p2pnet.platforms import sockets

UNIX_PATH_BYTES_MAX = 107  # sun_path in unix(7)
LOCAL_NODE = "the local node"


def bind(server: grpc.aio.Server, path: Path) -> None:
    """Makes a server listen on the control socket; raises ResourceError."""
    if sockets.HAS_UNIX_SOCKETS and len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX:
        raise ResourceError(f"{path} is too long for a socket: choose a shorter data directory")
    try:
        if sockets.HAS_UNIX_SOCKETS:
            server.add_insecure_port(_unix_uri(path))
            os.chmod(path, 0o600)
        else:
            from p2pnet.net.rpc import control_port

            control_port.bind(server, path)
    except (RuntimeError, OSError) as error:
        raise ResourceError(f"cannot create the socket {path}: {error}") from error


def control_channel(path: Path) -> Channel:
    """A channel to the local node's control socket. To be called on the asyncio loop.

    It connects at the first call, which raises UnreachableError if no node is running.
    """
    if not sockets.HAS_UNIX_SOCKETS:
        from p2pnet.net.rpc.control_port import LoopbackChannel

        return LoopbackChannel(path, LOCAL_NODE)
    raw = grpc.aio.insecure_channel(_unix_uri(path), options=CHANNEL_OPTIONS)
    return Channel(raw, LOCAL_NODE, local=True)


def _unix_uri(path: Path) -> str:
    """gRPC's URI for a Unix socket, with characters such as # and % escaped."""
    return f"unix:{quote(os.fsencode(path))}"
