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
    """The claim by which a caller says that it orchestrates a network, hosted here or not."""

    network_id: str
    claim: common_pb2.Signed


Request = (
    pnode_pb2.AllocateRequest | pnode_pb2.ReadyRequest | pnode_pb2.HeartbeatRequest
    | pnode_pb2.DropRequest | ClaimPresented
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Asked:
    """An authenticated caller asks something of this host; a `Reply` has the same number `ask`.

    `wall_ms` is the wall clock.
    """

    ask: int
    caller: str
    request: Request
    wall_ms: int = 0


@dataclass(frozen=True, slots=True)
class LogRead:
    """The decided entries that a `ReadLog` asked for; may be empty.

    A long log arrives in parts, since checking each entry's signature takes time; `more`: another
    part follows.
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
    """A `Persist` or `Begin` failed: the VNodes are dropped."""

    network_id: str


@dataclass(frozen=True, slots=True)
class Draining:
    """Whether this host is about to leave, or has paused: then it accepts no new VNodes."""

    is_so: bool


@dataclass(frozen=True, slots=True)
class DropAll:
    """This host drops all VNodes now, whether they have another host or not."""


Event = Asked | LogRead | LogReadFailed | NotPersisted | Draining | DropAll | Tick


# Effects, to be carried out in order


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Read a network's log from a slot on; the result is a `LogRead` or `LogReadFailed`.

    There is one read per network at a time. `keepers` are those of that slot; empty for a log that
    is not on peers. `claim` may be so new that keepers do not know yet that it is decided: then
    wait for it briefly.
    """

    network_id: str
    manifest: common_pb2.Signed
    from_slot: int
    log_replicas: tuple[str, ...]
    claim: common_pb2.Signed | None = None

    @property
    def at_least(self) -> int:
        """The slot of that claim, or 0."""
        return 0 if self.claim is None else int(parse_entry(self.claim).slot)


@dataclass(frozen=True, slots=True)
class Persist:
    """Replace the network's record on disk with `data`, and sync it; None: delete it."""

    network_id: str
    data: bytes | None


@dataclass(frozen=True, slots=True)
class Begin:
    """Run the offer's VNodes by the request, replacing earlier ones of the same network."""

    offer: Offer
    request: pnode_pb2.AllocateRequest


@dataclass(frozen=True, slots=True)
class End:
    """Stop running these VNodes."""

    network_id: str
    vnodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer to a call."""

    ask: int
    refused: RefusedError | None = None


Effect = ReadLog | Persist | Begin | End | Reply
