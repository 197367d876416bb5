"""Both ends of a node's control socket, which only the node's own user can use.

It is a Unix socket with mode 0600. Where there are none, the node listens on a loopback port, which
any local user can dial, or take over once the node has died. So both sides must prove by mutual TLS
that they have the same new key. Key and port are in a private file at the socket's path.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from urllib.parse import quote

import grpc
import grpc.aio

from p2pnet.base.datadir import create_private, read_whole
from p2pnet.errors import ResourceError, UnreachableError
from p2pnet.net.identity import SERVER_NAME, make_certificate
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS, Channel
from p2pnet.platforms import sockets

UNIX_PATH_BYTES_MAX = 107  # sun_path in unix(7)
_FILE_BYTES_MAX = 4096
_WHO = "the local node"


def bind(server: grpc.aio.Server, path: Path) -> None:
    """Makes a server listen on the control socket; raises ResourceError."""
    if sockets.HAS_UNIX_SOCKETS and len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX:
        raise ResourceError(f"{path} is too long for a socket: choose a shorter data directory")
    try:
        if sockets.HAS_UNIX_SOCKETS:
            server.add_insecure_port(_unix_uri(path))
            os.chmod(path, 0o600)
            return
        certificate = make_certificate()
        key, cert = certificate.key_pem, certificate.cert_pem
        credentials = grpc.ssl_server_credentials([(key, cert)], cert, require_client_auth=True)
        port = server.add_secure_port("127.0.0.1:0", credentials)
        path.unlink(missing_ok=True)
        create_private(path, b"%d\n%b%b" % (port, key, cert))
    except (RuntimeError, OSError) as error:
        raise ResourceError(f"cannot create the socket {path}: {error}") from error


def control_channel(path: Path) -> Channel:
    """A channel to the local node's control socket. To be called on the asyncio loop.

    It connects at the first call, which raises UnreachableError if no node is running.
    """
    if not sockets.HAS_UNIX_SOCKETS:
        return _LoopbackChannel(path)
    raw = grpc.aio.insecure_channel(_unix_uri(path), options=CHANNEL_OPTIONS)
    return Channel(raw, _WHO, local=True)


class _LoopbackChannel(Channel):
    """Follows the file, as a node that restarts has another port and key."""

    def __init__(self, path: Path) -> None:
        # A placeholder that is never dialled: the first call replaces it.
        super().__init__(grpc.aio.insecure_channel("ipv4:127.0.0.1:0"), _WHO, local=True)
        self._path = path
        self._content = b""
        self._is_closed = False
        self._lock = asyncio.Lock()

    async def _prepare(self) -> None:
        async with self._lock:
            if self._is_closed or self.channel.get_state() is grpc.ChannelConnectivity.READY:
                return
            content = read_whole(self._path, _FILE_BYTES_MAX) or b""
            port, _, pem = content.partition(b"\n")
            if not (port.isdigit() and pem):
                raise UnreachableError(f"cannot reach {_WHO}: it is not running")
            if content != self._content:
                old, self._content = self.channel, content
                self.channel = grpc.aio.secure_channel(
                    f"ipv4:127.0.0.1:{int(port)}",
                    grpc.ssl_channel_credentials(pem, pem, pem),  # each reads its own PEM block
                    options=(*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME)),
                )
                await old.close()

    async def close(self) -> None:
        self._is_closed = True
        await super().close()


def _unix_uri(path: Path) -> str:
    """gRPC's URI for a Unix socket, with characters such as # and % escaped."""
    return f"unix:{quote(os.fsencode(path))}"
