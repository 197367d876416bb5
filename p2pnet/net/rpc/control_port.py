"""The control socket on a system without Unix sockets: a loopback port with mutual TLS.

Any local user can dial the port, or take it over once the node has died. So both sides must prove
that they have the same new key. Key and port are in a private file at the socket's path.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import grpc.aio

from p2pnet.base.datadir import create_private, read_whole
from p2pnet.errors import UnreachableError
from p2pnet.net.identity import SERVER_NAME, make_certificate
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS, Channel

_FILE_BYTES_MAX = 4096


def bind(server: grpc.aio.Server, path: Path) -> None:
    """Makes a server listen, and writes the file; raises RuntimeError or OSError."""
    certificate = make_certificate()
    key, cert = certificate.key_pem, certificate.cert_pem
    credentials = grpc.ssl_server_credentials([(key, cert)], cert, require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    path.unlink(missing_ok=True)
    create_private(path, b"%d\n%b%b" % (port, key, cert))


class LoopbackChannel(Channel):
    """Follows the file, as a node that restarts has another port and key."""

    def __init__(self, path: Path, name: str) -> None:
        # A placeholder that is never dialled: the first call replaces it.
        super().__init__(grpc.aio.insecure_channel("ipv4:127.0.0.1:0"), name, local=True)
        self._path, self._name = path, name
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
                raise UnreachableError(f"cannot reach {self._name}: it is not running")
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
