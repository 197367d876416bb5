"""Events and effects of `Tenancy` (`tenancy.py`)."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.errors import RefusedError
from p2pnet.log.entries import parse_entry
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.admission import Offer

# Events


@dataclass(frozen=True, slots=True)
class ClaimPresented:
    """A caller presents a claim to prove that it orchestrates a network, hosted here or not."""

    network_id: str
    claim: common_pb2.Signed


Request = (
    pnode_pb2.AllocateRequest | pnode_pb2.ReadyRequest | pnode_pb2.HeartbeatRequest
    | pnode_pb2.DropRequest | ClaimPresented
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Asked:
    """An authenticated caller's request; its `Reply` has the same `ask` number.

    `wall_ms` is the wall-clock time.
    """

    ask: int
    caller: str
    request: Request
    wall_ms: int = 0


@dataclass(frozen=True, slots=True)
class LogRead:
    """The decided entries that a `ReadLog` requested; may be empty.

    A long log arrives in chunks, since verifying signatures takes time; `more` means that another
    chunk follows.
    """

    network_id: str
    entries: tuple[common_pb2.Signed, ...]
    more: bool = False


@dataclass(frozen=True, slots=True)
class LogReadFailed:
    """The log could not be read."""

    network_id: str
    reason: str


@dataclass(frozen=True, slots=True)
class NotPersisted:
    """A `Persist` or `Begin` failed, so the network's VNodes are dropped."""

    network_id: str


@dataclass(frozen=True, slots=True)
class Draining:
    """Sets whether this host is leaving or paused, and so accepts no new VNodes."""

    is_so: bool


@dataclass(frozen=True, slots=True)
class DropAll:
    """Drop all VNodes now, even those that have no other host."""


Event = Asked | LogRead | LogReadFailed | NotPersisted | Draining | DropAll | Tick


# Effects, to be performed in order


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Read a network's log from a slot. Result: `LogRead` or `LogReadFailed`.

    There is one read per network at a time. `log_replicas` are those of that slot; empty for a log
    in a store. `claim` may be so new that the replicas have not learned that it is decided; the
    read then waits for it briefly.
    """

    network_id: str
    manifest: common_pb2.Signed
    from_slot: int
    log_replicas: tuple[str, ...]
    claim: common_pb2.Signed | None = None

    @property
    def at_least(self) -> int:
        """The slot of `claim`, or 0."""
        return 0 if self.claim is None else int(parse_entry(self.claim).slot)


@dataclass(frozen=True, slots=True)
class Persist:
    """Replace and fsync the network's record on disk; None deletes it."""

    network_id: str
    data: bytes | None


@dataclass(frozen=True, slots=True)
class Begin:
    """Start the offer's VNodes, replacing earlier ones of the same network."""

    offer: Offer
    request: pnode_pb2.AllocateRequest


@dataclass(frozen=True, slots=True)
class End:
    """These VNodes are dropped, so all of the network's stop here."""

    network_id: str
    vnodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer to a call."""

    ask: int
    refused: RefusedError | None = None


Effect = ReadLog | Persist | Begin | End | Reply
