"""The request-response interface between peers, used by the DHT and by gossip.

`libp2p.Libp2pNetwork` implements it; tests also have an in-memory one. Runs on trio.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pnet.errors import UnreachableError

# A handler gets the authenticated peer id and one message, and returns the reply, or None for no
# reply (as for kad-dht's ADD_PROVIDER). If it raises a RemoteError, the stream is reset and a
# protocol violation is counted against the peer, except for RefusedError, which honest peers can
# cause too. Exceptions never stop the node.
Handler = Callable[[str, bytes], Awaitable[bytes | None]]

MESSAGE_BYTES_MAX = 1 << 20
# Happy Eyeballs' Connection Attempt Delay (RFC 8305): then a peer's next address is dialled too.
NEXT_DIAL_S = 0.25


class NotAdmittedError(UnreachableError):
    """A peer has refused this node's connection. The message has its reason, and what to do."""


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """A peer and its libp2p multiaddrs, as text without /p2p/."""

    peer_id: str
    addrs: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ConnectionChange:
    """A peer's first connection was opened, or its last one closed."""

    peer_id: str
    connected: bool
    addr: str  # the peer's observed address, or "" if unknown


def duplicate_identity_warning(where: str) -> str:
    """The warning for the user when another node has authenticated with this node's identity."""
    return (
        f"another node runs with this node's identity, at {where}: its data directory is a copy of "
        "this one's, and each undoes what the other does; stop one of them, and start it again "
        "with a new --data-dir"
    )


class Network(Protocol):
    """Sends requests to peers and serves theirs, over persistent connections."""

    @property
    def peer_id(self) -> str:
        """This node's peer id."""

    def addrs(self) -> tuple[str, ...]:
        """The multiaddrs on which this node can be reached, without /p2p/; none for a client."""

    async def request(
        self,
        peer_id: str,
        protocol: str,
        message: bytes,
        *,
        timeout_s: float,
        addrs: Sequence[str] = (),
        wants_reply: bool = True,
    ) -> bytes:
        """Sends one message and returns the reply. Connects first if necessary.

        Args:
            addrs: where to connect; default: where the peer was last reached.
            wants_reply: if False, returns b"" once the peer has read the message.

        Raises:
            UnreachableError: no connection, or no answer within `timeout_s`.
            MalformedError: the reply is larger than MESSAGE_BYTES_MAX or invalid.
        """

    def serve(self, protocol: str, handler: Handler) -> None:
        """Answers `protocol` with `handler` from now on."""

    async def connect(self, peer_id: str, addrs: Sequence[str], *, timeout_s: float) -> None:
        """Connects unless connected, trying one address at a time; raises UnreachableError."""

    async def identify(self, addr: str, *, timeout_s: float) -> str:
        """Connects to a multiaddr that ends in /p2p/PEER_ID; returns the peer id.

        Raises:
            UnreachableError: no peer answers there, or another one.
        """

    async def drop(self, peer_id: str) -> None:
        """Closes every connection to a peer and forgets its addresses."""

    def connected(self) -> tuple[str, ...]:
        """The peers with a live connection, sorted."""

    def seen_at(self, peer_id: str) -> str:
        """The observed multiaddr of a connected peer; "" if unknown."""

    def watch(self, callback: Callable[[ConnectionChange], None]) -> None:
        """Calls `callback` on the trio thread at each change; it must not block."""

    async def protocols(self, peer_id: str, *, timeout_s: float) -> tuple[str, ...]:
        """The protocols that a peer announces (libp2p's identify), sorted; empty if unknown."""

    def listen_addrs(self, peer_id: str) -> tuple[str, ...]:
        """The listen addresses that a connected peer announces, without /p2p/, TCP first.

        Empty for clients, and until `protocols` has asked the peer.
        """
