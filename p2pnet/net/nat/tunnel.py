"""Tunnels through a relay's libp2p port, by HTTP CONNECT (RFC 9110, section 9.3.6).

    CONNECT PEER_ID:1 HTTP/1.1        1: the peer's libp2p listener, 2: its gRPC listener

So a relay needs no additional port to be opened in its firewall. The protocol is HTTP because
gRPC opens its connections itself, and can use an HTTP proxy.

A member record announces a tunnel as the relay's own multiaddr, which ends in the relay's peer id,
and as the gRPC target "relay:HOST:PORT".
"""

from __future__ import annotations

import re

from p2pnet.errors import MalformedError

CONNECT = b"C"  # the first byte of a request; no libp2p connection begins with it
TARGET_PREFIX = "relay:"
LIBP2P_LISTENER, GRPC_LISTENER = 0, 1  # a node's listeners, by their index

ACCEPTED = b"HTTP/1.1 200 OK\r\n\r\n"
NOT_RELAYED = b"HTTP/1.1 404 Not Found\r\n\r\n"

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
