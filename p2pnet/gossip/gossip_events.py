"""The configuration, events and effects of the membership core."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from p2pnet.base.core import Tick
from p2pnet.gossip.statements import Capabilities, MemberRecord


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """All constants of the membership protocol; durations in seconds."""

    observers: int = 6  # K: the observers per member
    quorum: int = 3  # L: how many of them must agree, if there are that many
    probe_interval_s: float = 1.0  # for a member that has missed a probe
    idle_probes_per_s: float = 1.0  # of K members together, while they answer
    probe_timeout_s: float = 1.0
    misses: int = 3  # consecutive misses before an unresponsive member is suspected
    fast_failure_s: float = 0.5  # a probe that fails within this time was refused, not lost
    fast_failures: int = 2  # consecutive refusals before a member is accused of having failed
    fast_retry_s: float = 0.3
    suspicion_min_s: float = 2.0
    suspicion_max_s: float = 6.0
    # An accused member has this time, multiplied by log2 of the member count, to refute, unless
    # this node has itself observed that it is gone.
    refutation_s: float = 0.4
    # For this long, a broken connection is evidence that its peer is gone. That does not apply in
    # larger swarms, where connections are also closed to save resources.
    broken_s: float = 30.0
    broken_members_max: int = 256
    local_health: bool = True  # Lifeguard's local health; False only to measure its effect
    late_s: float = 0.5  # our own ticks that are later than this lower our local health
    stalled_s: float = 2.0  # probes missed during a longer stall do not count
    refute_interval_s: float = 0.5
    fanout: int = 4
    push_interval_s: float = 0.05  # batches news when much happens at once
    sync_interval_s: float = 10.0
    idle_sync_s: float = 90.0  # once nothing has changed for this long
    sync_again_s: float = 0.5  # after a sync that brought new members; doubles each time
    request_timeout_s: float = 5.0
    digests_max: int = 512  # per message; a larger ring takes several
    coordinate_s: float = 60.0  # the minimum interval between coordinate updates in our record
    coordinate_member_s: float = 1.0  # or this multiplied by the member count, if that is longer
    forget_s: float = 24 * 3600.0
    sweep_s: float = 60.0
    members_max: int = 100_000
    rumours_max: int = 4096
    pending_max: int = 128  # our pending requests, excluding probes
    statements_bytes_max: int = 64 << 10  # in one message
    piggyback_bytes_max: int = 16 << 10  # of those, on a probe or its reply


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
