"""Opens the tunnels of `tunnel`, and reads requests for them. Runs on trio."""

from __future__ import annotations

from contextlib import suppress

import trio

from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.net.nat.tunnel import ACCEPTED, LIBP2P_LISTENER, authority

_HEAD_BYTES_MAX = 1024
_END = b"\r\n\r\n"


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
