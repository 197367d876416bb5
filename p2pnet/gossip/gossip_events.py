"""Configuration, events and effects of the membership core (DESIGN D1)."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from p2pnet.base.core import Tick
from p2pnet.gossip.statements import Capabilities, MemberRecord


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """All constants of the membership protocol; durations in seconds."""

    observers: int = 6  # K: how many watch each member
    quorum: int = 3  # L: how many of them must agree, if there are as many
    probe_interval_s: float = 1.0
    probe_timeout_s: float = 1.0
    misses: int = 3  # in a row, before a silent member is suspected
    fast_failure_s: float = 0.5  # a probe that fails within this time was refused, not lost
    fast_failures: int = 2  # in a row, before a member that refuses is accused of having failed
    fast_retry_s: float = 0.3
    suspicion_min_s: float = 2.0
    suspicion_max_s: float = 6.0
    # An accused member may refute for this long times log2 of the members, unless we have
    # found it gone ourselves.
    refutation_s: float = 0.4
    # For this long, a broken connection counts as a sign that its peer is gone; not in larger
    # swarms, where connections are also closed to save resources.
    broken_s: float = 30.0
    broken_members_max: int = 256
    local_health: bool = True  # Lifeguard's self-doubt; False only to measure its effect
    late_s: float = 0.5  # own ticks later than this make us distrust ourselves
    stalled_s: float = 2.0  # after longer stalls, probes missed meanwhile do not count
    refute_interval_s: float = 0.5
    fanout: int = 4
    push_interval_s: float = 0.05  # batches news when much happens at once
    sync_interval_s: float = 10.0
    sync_again_s: float = 0.5  # after a sync that brought new members; doubles each time
    request_timeout_s: float = 5.0
    digests_max: int = 512  # per message; a larger ring takes several
    coordinate_s: float = 60.0  # minimum interval between new coordinates in our advert: this,
    coordinate_member_s: float = 1.0  # or this times the number of members, if longer
    forget_s: float = 24 * 3600.0
    sweep_s: float = 60.0
    members_max: int = 100_000
    rumours_max: int = 4096
    pending_max: int = 128  # our pending requests, probes not counted
    statements_bytes_max: int = 64 << 10  # in one message
    piggyback_bytes_max: int = 16 << 10  # of these, on a probe or its answer


class State(StrEnum):
    """A member's state, as far as this node knows."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    LEFT = "left"
    FAILED = "failed"

    @property
    def live(self) -> bool:
        """Whether such members watch and are watched."""
        return self is State.ALIVE or self is State.SUSPECT


@dataclass(frozen=True, slots=True)
class Member:
    """A member, its newest advert, and since when (by this node's clock) it has this state."""

    peer_id: str
    state: State
    member_record: MemberRecord
    since: float


@dataclass(frozen=True, slots=True)
class Description:
    """The content of a node's own advert."""

    addrs: tuple[str, ...] = ()
    grpc_targets: tuple[str, ...] = ()
    grpc_certificate: bytes = b""
    capabilities: Capabilities = field(default_factory=Capabilities)


# Events


@dataclass(frozen=True, slots=True)
class Request:
    """A peer's request; answered by exactly one `Reply`, unless handling raises a RemoteError."""

    peer_id: str
    message: bytes


@dataclass(frozen=True, slots=True)
class Answered:
    """The reply to a `Send`."""

    rpc_id: int
    message: bytes


@dataclass(frozen=True, slots=True)
class Unanswered:
    """A `Send` was refused, broke off or timed out; the core measures how fast."""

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
    """Compare all members with this peer; followed by `Synced` if it succeeds."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Describe:
    """This node's new description; spread at once if it differs from the old one."""

    description: Description


@dataclass(frozen=True, slots=True)
class Leave:
    """This node leaves; `Departed` follows when all peers told have answered or failed to."""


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
    """The answer to the `Request` being handled."""

    message: bytes


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member's state or advert changed; `old` is None for a new member.

    If only the advert changed, `old == new`: a restart that was too quick to be detected shows
    as a higher incarnation.
    """

    peer_id: str
    old: State | None
    new: State
    member_record: MemberRecord


@dataclass(frozen=True, slots=True)
class Accused:
    """This node accuses a member: of being silent, or of having failed."""

    peer_id: str
    failed: bool


@dataclass(frozen=True, slots=True)
class PeerRefused:
    """This peer and we have no protocol version in common; `detail` is for people."""

    peer_id: str
    detail: str


@dataclass(frozen=True, slots=True)
class Misbehaved:
    """A peer sent an answer that no honest peer sends."""

    peer_id: str
    detail: str


@dataclass(frozen=True, slots=True)
class Synced:
    """A sync with a peer has finished: it sent what we lacked, as far as it fit a message."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Copied:
    """Another node, at these multiaddrs, is a member under our identity."""

    addrs: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Departed:
    """Others know that this node leaves."""


Effect = (
    Send | Reply | MemberChanged | Accused | PeerRefused | Misbehaved | Synced | Copied | Departed
)
