"""The events and effects of the membership core."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from p2pnet.base.core import Tick
from p2pnet.gossip.statements import Capabilities, MemberRecord


class State(StrEnum):
    """A member's state, as far as this node knows."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    LEFT = "left"
    FAILED = "failed"

    @property
    def live(self) -> bool:
        """Whether members in this state monitor others and are monitored."""
        return self is State.ALIVE or self is State.SUSPECT


@dataclass(frozen=True, slots=True)
class Member:
    """A member with its newest record, its state, and the local time when that state began."""

    peer_id: str
    state: State
    member_record: MemberRecord
    since: float


@dataclass(frozen=True, slots=True)
class Description:
    """The content of this node's own member record."""

    addrs: tuple[str, ...] = ()
    grpc_targets: tuple[str, ...] = ()
    grpc_certificate: bytes = b""
    capabilities: Capabilities = field(default_factory=Capabilities)


# Events


@dataclass(frozen=True, slots=True)
class Request:
    """A peer's request. The core emits exactly one `Reply`, or raises a RemoteError."""

    peer_id: str
    message: bytes


@dataclass(frozen=True, slots=True)
class Answered:
    """The reply to a `Send`."""

    rpc_id: int
    message: bytes


@dataclass(frozen=True, slots=True)
class Unanswered:
    """A `Send` was refused, interrupted or timed out. The core measures how long that took."""

    rpc_id: int


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """The first connection to a peer; `addr` is its observed address, "" if unknown."""

    peer_id: str
    addr: str


@dataclass(frozen=True, slots=True)
class PeerDisconnected:
    """The last connection to a peer closed."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class SyncWith:
    """Run anti-entropy with this peer. `Synced` follows on success."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Describe:
    """Update this node's description; it is spread immediately if it has changed."""

    description: Description


@dataclass(frozen=True, slots=True)
class Leave:
    """Leave the swarm. `Departed` follows once all notified peers have replied or timed out."""


Event = (
    Tick
    | Request
    | Answered
    | Unanswered
    | PeerConnected
    | PeerDisconnected
    | SyncWith
    | Describe
    | Leave
)

# Effects


@dataclass(frozen=True, slots=True)
class Send:
    """Send a request to a peer; feed back `Answered` or `Unanswered` with this `rpc_id`."""

    rpc_id: int
    peer_id: str
    addrs: tuple[str, ...]
    message: bytes
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Reply:
    """The reply to the `Request` being handled."""

    message: bytes


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member's state or record changed. `old` is None for a new member.

    If only the record changed, `old == new`. A restart that was too quick to be detected shows as a
    higher incarnation.
    """

    peer_id: str
    old: State | None
    new: State
    member_record: MemberRecord


@dataclass(frozen=True, slots=True)
class Accused:
    """This node accuses a member of having failed or, if not `failed`, of being unresponsive."""

    peer_id: str
    failed: bool


@dataclass(frozen=True, slots=True)
class PeerRefused:
    """A peer has no protocol version in common with us. `detail` is for display."""

    peer_id: str
    detail: str


@dataclass(frozen=True, slots=True)
class Misbehaved:
    """A peer sent a reply that no honest peer sends."""

    peer_id: str
    detail: str


@dataclass(frozen=True, slots=True)
class Synced:
    """A sync has finished: the peer sent what we lacked, up to the size of one message."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class DuplicateIdentity:
    """Another node, at these multiaddrs, is a member with our identity."""

    addrs: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Departed:
    """Other members have been told that this node is leaving."""


Effect = (
    Send
    | Reply
    | MemberChanged
    | Accused
    | PeerRefused
    | Misbehaved
    | Synced
    | DuplicateIdentity
    | Departed
)
