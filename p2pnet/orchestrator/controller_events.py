"""Events and effects of `Controller`.

A shell or the simulator performs the effects. An effect that is a request gets exactly one of the
events that its docstring names; a late reply, or one from an older term, is ignored. Times are in
seconds, peers are peer ids, and steps count from 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from p2pnet.base.core import Tick
from p2pnet.graph.data_parallel import Replicas
from p2pnet.hops.peers import MemberView
from p2pnet.v1 import common_pb2, orchestrator_pb2


class Purpose(Enum):
    """Why a placement is planned."""

    PLACE = auto()  # the first placement, or a recovery; claimed immediately
    MOVE = auto()  # a migration away from a host that is leaving
    IMPROVE = auto()  # a periodic search for a much better placement


# Events


@dataclass(frozen=True, slots=True)
class Begin:
    """Start orchestrating: make the network's first claim, or take it over.

    `term` is the last term that the caller knows. If the log has a newer claim by another
    orchestrator, the result is `Stopped`.
    """

    reason: str
    term: int = 0


@dataclass(frozen=True, slots=True)
class LogRead:
    """The decided entries from the requested slot on; may be empty."""

    entries: tuple[common_pb2.Signed, ...]


@dataclass(frozen=True, slots=True)
class LogReadFailed:
    """The log could not be read."""

    reason: str


@dataclass(frozen=True, slots=True)
class Appended:
    """The entry that was decided for the slot of an `Append`: ours, or another peer's."""

    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class NotAppended:
    """The append found no quorum or no store. The next proposer may still get it decided."""

    reason: str


@dataclass(frozen=True, slots=True)
class Planned:
    """The result of `MakePlan`: hosts for every VNode, or None and a reason.

    `members` are all live members, hosting or not; `absent` are probed hosts that did not answer.
    `is_displaced` means that it has no hosts only because other networks have the memory.
    """

    purpose: Purpose
    replicas: Replicas | None
    reason: str = ""
    members: tuple[MemberView, ...] = ()
    absent: tuple[str, ...] = ()
    is_displaced: bool = False


@dataclass(frozen=True, slots=True)
class HostReplied:
    """A `CallHost` succeeded."""

    call: CallHost
    reply: Any


@dataclass(frozen=True, slots=True)
class HostFailed:
    """A `CallHost` failed. `code` is the host's `RefusalCode`, or 0 if it did not answer."""

    call: CallHost
    reason: str
    code: int = 0


@dataclass(frozen=True, slots=True)
class ReportArrived:
    """A host's report on a step. The shell has authenticated `caller`, but checked nothing else."""

    caller: str
    report: orchestrator_pb2.ReportRequest
    size_bytes: int


@dataclass(frozen=True, slots=True)
class MemberGone:
    """A member has left or failed."""

    peer_id: str
    why: str


@dataclass(frozen=True, slots=True)
class HostDistrusted:
    """A host may no longer compute for the network's community: its credential has ended."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Excluded:
    """This node must stop running the network, because its community or charter has changed."""

    reason: str


@dataclass(frozen=True, slots=True)
class Unload:
    """Nobody uses the network: its hosts drop it, and it stays on disk."""


@dataclass(frozen=True, slots=True)
class Displace:
    """Other work needs the idle network's memory: its hosts drop it until there is room again."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """Somebody waits for the network's hosts."""


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member has joined or rejoined."""

    peer_id: str
    member: MemberView | None = None


@dataclass(frozen=True, slots=True)
class FeederConnected:
    """A feeder has connected; `feeder` numbers its stream.

    `peer_id` identifies the program; `allowed` is the peer id that authorizes it to train.
    """

    feeder: int
    peer_id: str
    allowed: str = ""
    begin: orchestrator_pb2.TrainBegin = field(default_factory=orchestrator_pb2.TrainBegin)


@dataclass(frozen=True, slots=True)
class FeederDisconnected:
    """A feeder's stream has closed."""

    feeder: int


@dataclass(frozen=True, slots=True)
class JobBlocked:
    """This node cannot feed the network's job for `reason`; an empty reason clears that."""

    reason: str


@dataclass(frozen=True, slots=True)
class FeederCommand:
    """A message from a connected feeder."""

    feeder: int
    command: orchestrator_pb2.TrainCommand


@dataclass(frozen=True, slots=True)
class Request:
    """A request that gets an `Answer` with the same `ask` number."""

    ask: int


@dataclass(frozen=True, slots=True)
class SnapshotRequested(Request):
    """Commit the network's current state."""


@dataclass(frozen=True, slots=True)
class HostLeaving(Request):
    """A peer is about to leave; answered once the network no longer needs it."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Resign(Request):
    """This orchestrator is about to leave; answered once all decided steps are committed."""


@dataclass(frozen=True, slots=True)
class CancelRequested(Request):
    """The owner closes the network."""

    cancellation: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class StatementRequested(Request):
    """Append a user's signed statement to the log.

    `what` is "access" for the owner's new access terms, or "job" for the start or end of a job.
    `may_train` means that the signer has proved its permission to train the network, and
    `by_governor` that it is one of the network's governors.
    """

    what: str
    signed: common_pb2.Signed
    may_train: bool = False
    by_governor: bool = False


Event = (
    Begin | LogRead | LogReadFailed | Appended | NotAppended | Planned | HostReplied | HostFailed
    | ReportArrived | MemberGone | MemberJoined | FeederConnected | FeederDisconnected
    | FeederCommand | Request | JobBlocked | HostDistrusted | Excluded | Unload | Displace | Wanted
    | Tick
)  # fmt: skip


# Effects


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Read the log from a slot, one read at a time. Result: `LogRead` or `LogReadFailed`."""

    from_slot: int


@dataclass(frozen=True, slots=True)
class Append:
    """Propose an entry for the next slot, one at a time. Result: `Appended` or `NotAppended`.

    The history ends just before that slot, and does not change until the result arrives.
    """

    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class MakePlan:
    """Plan a placement of all VNodes. Result: `Planned`.

    Attributes:
        probe: hosts to ask for their free memory first.
        disputed: two hosts contradict each other, so this node should get a replica to decide.
        pace: measured seconds and predictions per step; zeros if unknown.
    """

    purpose: Purpose
    current: Replicas
    exclude: tuple[str, ...]
    probe: tuple[str, ...] = ()
    disputed: bool = False
    pace: tuple[float, int] = (0.0, 0)


@dataclass(frozen=True, slots=True)
class CallHost:
    """Call the gRPC method that takes `request`. Result: `HostReplied` or `HostFailed`."""

    host: str
    request: Any
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Publish:
    """Publish a term's records in the DHT and keep renewing them; they are only hints."""

    term: int
    acceptances: tuple[common_pb2.Signed, ...]
    log_replicas: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StoreJournal:
    """Store the journal of a commit on these peers, or in the network's state store."""

    holders: tuple[str, ...]
    data: bytes


@dataclass(frozen=True, slots=True)
class SendToFeeder:
    """Send an event to a feeder; `done` and `refused` end its stream."""

    feeder: int
    event: orchestrator_pb2.TrainEvent


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to a `Request`."""

    ask: int
    refusal: common_pb2.Refusal | None = None


@dataclass(frozen=True, slots=True)
class EmitEvent:
    """Add an event to the node's event log (`p2pnet events`)."""

    event: str
    fields: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class Stopped:
    """This node no longer orchestrates the network: stop renewing its records.

    `code` is STALE_TERM if another orchestrator has claimed it, CLOSED if its owner has closed it,
    DRAINING after a handover, and FAILED if it could not be started.
    """

    code: int
    reason: str


Effect = (
    ReadLog | Append | MakePlan | CallHost | Publish | StoreJournal | SendToFeeder | Answer
    | EmitEvent | Stopped
)  # fmt: skip
