"""Events and effects of the Kademlia core."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.dht.wire import Message
from p2pnet.net.network import PeerInfo
from p2pnet.records.record import OpenRecord

# --- operations requested by users; each ends in one OperationDone -----------


@dataclass(frozen=True, slots=True)
class FindNode:
    """Find a peer's addresses and the peers nearest to it. Result: Nodes."""

    op_id: int
    peer_id: str
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Get:
    """Read the records under a key. Result: Records.

    `quorum`: the answers of this many nearest holders are merged before a result is given, if
    anything was found.
    """

    op_id: int
    key: bytes
    timeout_s: float
    quorum: int = 3


@dataclass(frozen=True, slots=True)
class Put:
    """Store a checked record. Result: Stored."""

    op_id: int
    record: OpenRecord
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Provide:
    """Announce that we provide a key, repeatedly. Result: Stored."""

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
    """Keep a record of our own alive: put it, and request a newer one in time.

    If `op_id` is not 0, the result of the put is reported.
    """

    record: OpenRecord
    op_id: int = 0


@dataclass(frozen=True, slots=True)
class Unkeep:
    """Let our own record under that key expire."""

    key: bytes


# --- observations -------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReplyArrived:
    """The answer to SendRequest. `holder`: the peer announces that it stores records.

    `addr`: the peer's observed multiaddr, "" if unknown; `addrs`: its own listen addresses, as
    it claims.
    """

    rpc_id: int
    message: Message | None  # None: such requests have no reply
    holder: bool
    wall_ms: int
    addr: str = ""
    addrs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RequestFailed:
    """SendRequest got no answer, or an invalid one."""

    rpc_id: int


@dataclass(frozen=True, slots=True)
class RequestArrived:
    """A peer's request; answered at once by a SendReply or Refuse with this id.

    `addr`: the peer's observed multiaddr, "" if unknown.
    """

    request_id: int
    peer_id: str
    message: Message
    wall_ms: int
    addr: str = ""


@dataclass(frozen=True, slots=True)
class PeerSeen:
    """A peer is alive, and announces whether it serves the protocol.

    `addr`: its observed multiaddr, "" if unknown.
    """

    peer_id: str
    addrs: tuple[str, ...]
    server: bool
    holder: bool
    addr: str = ""


@dataclass(frozen=True, slots=True)
class PeerMoved:
    """A peer announces its own addresses. `hidden`: only relays lead there; None: not said."""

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

# --- effects ------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Send a request; answered by one ReplyArrived or RequestFailed."""

    rpc_id: int
    peer: PeerInfo
    message: Message
    timeout_s: float


@dataclass(frozen=True, slots=True)
class SendReply:
    """Answer a request. `message` None: it has no reply."""

    request_id: int
    message: Message | None


@dataclass(frozen=True, slots=True)
class Refuse:
    """Refuse a request because it is invalid."""

    request_id: int
    reason: str


@dataclass(frozen=True, slots=True)
class Forget:
    """A peer did not answer in time: close its connections."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Renew:
    """Our record under this key needs a new signature: send a newer Keep."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Outdated:
    """Most holders refused our record, as if they knew a newer one: number the next one higher."""

    record: OpenRecord


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nearest peers that answered; `target` has the addresses of the wanted peer, if known.

    `hops`: from our own table to the nearest peer found; `requests`: how many were sent.
    """

    closest: tuple[PeerInfo, ...]
    target: PeerInfo | None
    hops: int
    requests: int


@dataclass(frozen=True, slots=True)
class Records:
    """The newest record of each author, newest first; `answers`: how many holders answered."""

    records: tuple[OpenRecord, ...]
    answers: int


@dataclass(frozen=True, slots=True)
class Stored:
    """How many peers stored it, and how many refused it, this node included."""

    holders: int
    refused: int = 0


@dataclass(frozen=True, slots=True)
class Providers:
    """Peers that claim to provide the key: hints."""

    peers: tuple[PeerInfo, ...]


@dataclass(frozen=True, slots=True)
class Failed:
    """The operation failed. `refused`: as in `Stored`."""

    reason: str
    refused: int = 0


Result = Nodes | Records | Stored | Providers | Failed


@dataclass(frozen=True, slots=True)
class OperationDone:
    """The result of an operation."""

    op_id: int
    result: Result


Effect = SendRequest | SendReply | Refuse | Forget | Renew | Outdated | OperationDone
