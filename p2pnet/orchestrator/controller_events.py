"""Events and effects of `Controller`, the core that orchestrates one network.

A shell or the simulator carries the effects out. Every effect that asks for something is
answered by exactly one of the events that its docstring names; an answer that is late, or
of an older epoch, changes nothing. Times are in seconds, peers are peer ids, steps count
from 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from p2pnet.base.core import Tick
from p2pnet.graph.data_parallel import Copies
from p2pnet.hops.peers import MemberView
from p2pnet.v1 import common_pb2, orchestrator_pb2


class Purpose(Enum):
    """What a plan is made for."""

    PLACE = auto()  # the first placement, or a recovery: claimed at once
    MOVE = auto()  # away from a host that is leaving
    IMPROVE = auto()  # a periodic search for a much better placement


# Events


@dataclass(frozen=True, slots=True)
class Begin:
    """Take the network: with its first claim, or over from another orchestrator.

    `epoch`: the last claim that the caller knows of. If another orchestrator has a newer
    one in the log, the answer is `Stopped`.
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
    """What was decided for the slot of an `Append`: that entry, or another peer's."""

    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class NotAppended:
    """No majority, or no store. The next proposer may still get the entry decided."""

    reason: str


@dataclass(frozen=True, slots=True)
class Planned:
    """Hosts for every VNode; or None, and the reason.

    `members`: the living ones, hosting or not; `absent`: probed hosts that did not answer.
    """

    purpose: Purpose
    copies: Copies | None
    reason: str = ""
    members: tuple[MemberView, ...] = ()
    absent: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class HostReplied:
    """A host has done what it was asked for. `reply` is the reply to that request."""

    asked: CallHost
    reply: Any


@dataclass(frozen=True, slots=True)
class HostFailed:
    """A host has not done what it was asked for. `code`: a RefusalCode; 0: no answer."""

    asked: CallHost
    reason: str
    code: int = 0


@dataclass(frozen=True, slots=True)
class ReportArrived:
    """A VNode's report. The shell has checked that `caller` is authenticated, nothing else."""

    caller: str
    report: orchestrator_pb2.ReportRequest
    size_bytes: int


@dataclass(frozen=True, slots=True)
class MemberGone:
    """A member has left or failed."""

    peer_id: str
    why: str


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member has joined or returned; `member`: what is known of it."""

    peer_id: str
    member: MemberView | None = None


@dataclass(frozen=True, slots=True)
class FeederConnected:
    """A feeder has connected. `feeder`: a number for this stream.

    `peer_id` is that of its program, `allowed` the one by which it may train the network.
    """

    feeder: int
    peer_id: str
    allowed: str = ""
    begin: orchestrator_pb2.TrainBegin = field(default_factory=orchestrator_pb2.TrainBegin)


@dataclass(frozen=True, slots=True)
class FeederDisconnected:
    """A feeder's stream is closed."""

    feeder: int


@dataclass(frozen=True, slots=True)
class JobBlocked:
    """Why this node cannot feed the network's job now; "": it can again."""

    reason: str


@dataclass(frozen=True, slots=True)
class FeederCommand:
    """What a feeder tells after it has begun."""

    feeder: int
    command: orchestrator_pb2.TrainCommand


@dataclass(frozen=True, slots=True)
class Request:
    """A request that is answered by `Answer`."""

    ask: int


@dataclass(frozen=True, slots=True)
class SnapshotRequested(Request):
    """Commit the network's present state."""


@dataclass(frozen=True, slots=True)
class HostLeaving(Request):
    """A host is about to leave: answer once it hosts nothing any more."""

    peer_id: str


@dataclass(frozen=True, slots=True)
class Resign(Request):
    """This orchestrator is about to leave: answer once all decided steps are committed."""


@dataclass(frozen=True, slots=True)
class CancelRequested(Request):
    """The owner ends the network."""

    cancellation: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class StatementRequested(Request):
    """A user's signed statement is to be in the log.

    `what`: "access" for the owner's new terms for users, "job" for a job that begins or ends.
    `may_train`: whoever has signed it has shown that it may train the network.
    """

    what: str
    signed: common_pb2.Signed
    may_train: bool = False


Event = (
    Begin | LogRead | LogReadFailed | Appended | NotAppended | Planned | HostReplied | HostFailed
    | ReportArrived | MemberGone | MemberJoined | FeederConnected | FeederDisconnected
    | FeederCommand | Request | JobBlocked | Tick
)  # fmt: skip


# Effects


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Read the log from a slot on: `LogRead` or `LogReadFailed`. One at a time."""

    from_slot: int


@dataclass(frozen=True, slots=True)
class Append:
    """Propose an entry for the next slot: `Appended` or `NotAppended`. One at a time.

    The history ends just before that slot, and does not change until the answer.
    """

    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class MakePlan:
    """Place every VNode: `Planned`. `probe`: first ask these hosts how much room they have.

    `disputed`: one copy is enough to settle who of two others has lied; `pace`: seconds and samples
    a step, as measured; zeros: not yet.
    """

    purpose: Purpose
    current: Copies
    exclude: tuple[str, ...]
    probe: tuple[str, ...] = ()
    disputed: bool = False
    pace: tuple[float, int] = (0.0, 0)


@dataclass(frozen=True, slots=True)
class CallHost:
    """Call a host, with the method that has this request: `HostReplied` or `HostFailed`."""

    host: str
    request: Any
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Publish:
    """Put the records of an epoch into the DHT and keep renewing them; they are hints."""

    term: int
    acceptances: tuple[common_pb2.Signed, ...]
    log_replicas: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StoreJournal:
    """Give these peers, or the network's store, what hosts have signed about committed steps."""

    holders: tuple[str, ...]
    data: bytes


@dataclass(frozen=True, slots=True)
class SendToFeeder:
    """Send a feeder an event; after `done` or `refused` the stream ends."""

    feeder: int
    event: orchestrator_pb2.TrainEvent


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to a `Request`."""

    ask: int
    refusal: common_pb2.Refusal | None = None


@dataclass(frozen=True, slots=True)
class EmitEvent:
    """Something for the event log (`p2pnet events`)."""

    event: str
    fields: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class Stopped:
    """This orchestrator has finished with the network: stop renewing its records.

    `code`: STALE_EPOCH if `orchestrator` has claimed it, CLOSED if its owner has ended it,
    FAILED if it could not be placed at all.
    """

    code: int
    reason: str
    orchestrator: str = ""


Effect = (
    ReadLog | Append | MakePlan | CallHost | Publish | StoreJournal | SendToFeeder | Answer
    | EmitEvent | Stopped
)  # fmt: skip
