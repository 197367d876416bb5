"""Events and effects of the Kademlia core."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.dht.wire import Message
from p2pnet.errors import MalformedError
from p2pnet.net.network import PeerInfo
from p2pnet.records.record import OpenRecord

# Operations that users request; each ends in one OperationDone


@dataclass(frozen=True, slots=True)
class FindNode:
    """Find a peer's addresses and the peers closest to it. Result: Nodes."""

    op_id: int
    peer_id: str
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Get:
    """Read the records under a key. Result: Records.

    If any record is found, the replies of `quorum` of the closest holders are merged for the
    result.
    """

    op_id: int
    key: bytes
    timeout_s: float
    quorum: int = 3


@dataclass(frozen=True, slots=True)
class Put:
    """Store a verified record. Result: Stored."""

    op_id: int
    record: OpenRecord
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Provide:
    """Announce periodically that this node provides a key. Result: Stored."""

    op_id: int
    key: bytes
    timeout_s: float


@dataclass(frozen=True, slots=True)
class FindProviders:
    """Find the peers that provide a key. Result: Providers."""

    op_id: int
    key: bytes
    timeout_s: float


Operation = FindNode | Get | Put | Provide | FindProviders


@dataclass(frozen=True, slots=True)
class Keep:
    """Publish one of our records, and emit `Renew` in time before it expires.

    If `op_id` is not 0, the result of the put is reported.
    """

    record: OpenRecord
    op_id: int = 0


@dataclass(frozen=True, slots=True)
class Unkeep:
    """Stop renewing our record under a key, so that it expires."""

    key: bytes


# Network events


@dataclass(frozen=True, slots=True)
class ReplyArrived:
    """The reply to a SendRequest.

    Attributes:
        holder: whether the peer announces that it stores records.
        addr: the peer's observed multiaddr; "" if unknown.
        addrs: the listen addresses that the peer claims.
    """

    rpc_id: int
    message: Message | None  # None for requests that have no reply
    holder: bool
    wall_ms: int
    addr: str = ""
    addrs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RequestFailed:
    """A SendRequest got no reply, or an invalid one."""

    rpc_id: int


@dataclass(frozen=True, slots=True)
class RequestArrived:
    """A peer's request. The core immediately emits a SendReply with the same id.

    `addr` is the peer's observed multiaddr; "" if unknown.
    """

    request_id: int
    peer_id: str
    message: Message
    wall_ms: int
    addr: str = ""


@dataclass(frozen=True, slots=True)
class PeerSeen:
    """A peer is alive and has announced whether it is a DHT server.

    `addr` is its observed multiaddr; "" if unknown.
    """

    peer_id: str
    addrs: tuple[str, ...]
    server: bool
    holder: bool
    addr: str = ""


@dataclass(frozen=True, slots=True)
class PeerMoved:
    """A peer announced its addresses. `hidden`: reachable only through relays; None if unknown."""

    peer_id: str
    addrs: tuple[str, ...]
    hidden: bool | None = None


@dataclass(frozen=True, slots=True)
class PeerGone:
    """A peer has left or failed."""

    peer_id: str


Event = (
    Operation
    | Keep
    | Unkeep
    | ReplyArrived
    | RequestFailed
    | RequestArrived
    | PeerSeen
    | PeerMoved
    | PeerGone
    | Tick
)

# Effects


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Send a request; answered by one ReplyArrived or RequestFailed."""

    rpc_id: int
    peer: PeerInfo
    message: Message
    timeout_s: float


@dataclass(frozen=True, slots=True)
class SendReply:
    """Reply to a request: None if its kind has no reply, or the error if it is invalid."""

    request_id: int
    message: Message | MalformedError | None


@dataclass(frozen=True, slots=True)
class Renew:
    """Our record under this key needs a new signature: send a newer Keep."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Outdated:
    """Most holders refused our record as outdated: give the next one a higher sequence number."""

    record: OpenRecord


@dataclass(frozen=True, slots=True)
class Nodes:
    """The closest peers that replied. `target` is the peer that was looked up, if it was found.

    `hops` counts the hops from our routing table to the closest peer; `requests` the requests sent.
    """

    closest: tuple[PeerInfo, ...]
    target: PeerInfo | None
    hops: int
    requests: int


@dataclass(frozen=True, slots=True)
class Records:
    """The newest record of each author, newest first. `answers` counts the holders that replied."""

    records: tuple[OpenRecord, ...]
    answers: int


@dataclass(frozen=True, slots=True)
class Stored:
    """How many peers, including this node, stored a value and how many refused it."""

    holders: int
    refused: int = 0


@dataclass(frozen=True, slots=True)
class Providers:
    """Peers that claim to provide the key. These claims are unsigned hints."""

    peers: tuple[PeerInfo, ...]


@dataclass(frozen=True, slots=True)
class Failed:
    """The operation failed. For `refused`, see `Stored`."""

    reason: str
    refused: int = 0


Result = Nodes | Records | Stored | Providers | Failed


@dataclass(frozen=True, slots=True)
class OperationDone:
    """The result of an operation."""

    op_id: int
    result: Result


Effect = SendRequest | SendReply | Renew | Outdated | OperationDone
