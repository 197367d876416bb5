"""Tunnels through a relay's libp2p port, by HTTP CONNECT (RFC 9110, section 9.3.6).

    CONNECT PEER_ID:1 HTTP/1.1        1: the peer's libp2p listener, 2: its gRPC listener

So a relay needs no additional port to be opened in its firewall. The protocol is HTTP because
gRPC opens its connections itself, and can use an HTTP proxy. Runs on trio.

A member record announces a tunnel as the relay's own multiaddr, which ends in the relay's peer id,
and as the gRPC target "relay:HOST:PORT".
"""

from __future__ import annotations

import re
from contextlib import suppress

import trio

from p2pnet.errors import MalformedError, UnreachableError

CONNECT = b"C"  # the first byte of a request; no libp2p connection begins with it
TARGET_PREFIX = "relay:"
LIBP2P_LISTENER, GRPC_LISTENER = 0, 1  # a node's listeners, by their index

ACCEPTED = b"HTTP/1.1 200 OK\r\n\r\n"
NOT_RELAYED = b"HTTP/1.1 404 Not Found\r\n\r\n"

_HEAD_BYTES_MAX = 1024
_END = b"\r\n\r\n"
_REQUEST = re.compile(rb"CONNECT ([0-9A-Za-z]{1,128}):([1-9]) HTTP/1\.[01]\r\n")


def authority(peer_id: str, listener: int) -> str:
    """The target of a CONNECT request for one of a peer's listeners."""
    return f"{peer_id}:{listener + 1}"


def parse_request(head: bytes) -> tuple[str, int]:
    """The peer id and the listener that a request names; raises MalformedError."""
    match = _REQUEST.match(head)
    if match is None:
        raise MalformedError("not a CONNECT request for a peer")
    return match[1].decode(), int(match[2]) - 1


async def read_head(stream: trio.SocketStream) -> bytes:
    """Reads the header of an HTTP request or response. No data follows until it is answered.

    Raises:
        MalformedError: the header is incomplete or too long.
        trio.BrokenResourceError: the connection is lost.
    """
    head = b""
    while not head.endswith(_END):
        room = _HEAD_BYTES_MAX - len(head)
        if not room or not (more := await stream.receive_some(room)):
            raise MalformedError("an HTTP head is incomplete or too long")
        head += more
    return head


async def open_stream(
    host: str, port: int, behind: str = "", listener: int = LIBP2P_LISTENER
) -> trio.SocketStream:
    """Connects to a port or, through the relay there, to a listener of the peer `behind` it.

    Raises:
        OSError: nothing accepts connections there.
        UnreachableError: it does not relay for that peer.
    """
    stream = await trio.open_tcp_stream(host, port)
    try:
        if behind:
            await _request(stream, authority(behind, listener))
    except BaseException:
        stream.socket.close()
        raise
    return stream


async def _request(stream: trio.SocketStream, target: str) -> None:
    with suppress(MalformedError, trio.BrokenResourceError):
        await stream.send_all(f"CONNECT {target} HTTP/1.1\r\nHost: {target}".encode() + _END)
        if await read_head(stream) == ACCEPTED:
            return
    raise UnreachableError("the node at this address does not relay for that peer")
