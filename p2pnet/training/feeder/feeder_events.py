"""Events and effects of `FeederCore` (`p2pnet.training.feeder.feeder`).

`TrainingRun` or the simulator carries out the effects. Times are in seconds, peers are peer ids,
steps count from 1. A stream is a call of `Orchestrator/Train`, with a number from the core; events
of older streams are ignored.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.errors import P2PNetError
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.v1 import orchestrator_pb2


@dataclass(frozen=True, slots=True)
class Batch:
    """The batch of a step. The core only counts its bytes.

    `slow_s` is the time that slow hosts need for it, if they report that they are working.
    """

    content: object
    size_bytes: int
    slow_s: float = 0.0


@dataclass(frozen=True, slots=True)
class StepResult:
    """A decided step. The loss is the mean over `samples`; `correct` counts classifications.

    If not `known`, the step counts but its result was lost: the loss is NaN, and `samples` is 0.
    """

    step: int
    loss: float
    correct: int
    samples: int
    known: bool = True


# Events


@dataclass(frozen=True, slots=True)
class OrchestratorFound:
    """The network's orchestrator and its last known term. This event also starts a run."""

    peer: str
    term: int


@dataclass(frozen=True, slots=True)
class NotFound:
    """No orchestrator was found."""

    reason: str


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """The orchestrator accepted the stream."""

    stream: int


@dataclass(frozen=True, slots=True)
class EventReceived:
    """The orchestrator sent an event."""

    stream: int
    event: orchestrator_pb2.TrainEvent


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """The stream has ended, or could not be opened."""

    stream: int
    reason: str


@dataclass(frozen=True, slots=True)
class FeederConfig:
    """The graph's settings for its feeder. Comes after `Started`, before the first batch.

    Attributes:
        window: how many undecided steps are allowed at a time, at least 1.
        norms: for how many decided steps the VNodes need gradient norms; 0 without clipping.
        shards: the number of data-parallel shards of a step.
        slow_step_s: how long a step can take on slow machines.
        keeps_more: verification may still undo the last commit, so its batches are kept until the
            next commit.
    """

    window: int
    norms: int
    shards: int = 1
    slow_step_s: int = 0
    keeps_more: bool = False


@dataclass(frozen=True, slots=True)
class BatchGiven:
    """The next step's batch. Not before `Started`, and not while the core is `full`."""

    batch: Batch


@dataclass(frozen=True, slots=True)
class BatchesEnded:
    """There are no more batches: commit and finish."""


@dataclass(frozen=True, slots=True)
class FeedFailed:
    """A host was unreachable, or refused a batch or decision that `step` needs.

    `newer_term`: a newer term that the host knows of, or 0.
    """

    term: int
    step: int
    host: str
    reason: str
    newer_term: int = 0


Event = (
    OrchestratorFound | NotFound | StreamOpened | EventReceived | StreamEnded | FeederConfig
    | BatchGiven | BatchesEnded | FeedFailed | Tick
)  # fmt: skip


# Effects


@dataclass(frozen=True, slots=True)
class FindOrchestrator:
    """Look for the network's orchestrator; answer once, with `OrchestratorFound` or `NotFound`.

    There is one search at a time.
    """


@dataclass(frozen=True, slots=True)
class OpenStream:
    """Close the previous stream and open one; answer with `StreamOpened` or `StreamEnded`."""

    stream: int
    peer: str


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close a stream; its later events are ignored."""

    stream: int


@dataclass(frozen=True, slots=True)
class Send:
    """Send a command to the orchestrator, in order, once the stream is open."""

    stream: int
    command: orchestrator_pb2.TrainCommand


@dataclass(frozen=True, slots=True)
class FeedStep:
    """Send a batch to the VNodes that take inputs, after the batches of earlier steps.

    Every step up to `decided_step` is decided: cancel the sends for those steps, and for other
    terms. For `norms` see `TrainRequest` in `vnode.proto`. If `shards` is set, send only these
    shards, which have moved to other hosts.
    """

    term: int
    step: int
    batch: Batch
    assignment: ReplicaAssignment
    decided_step: int
    norms: tuple[float, ...] = ()
    shards: tuple[int, ...] | None = None


@dataclass(frozen=True, slots=True)
class SendDecision:
    """Send a decision to the hosts that take inputs, since no batch carries it now."""

    term: int
    step: int
    assignment: ReplicaAssignment
    norms: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class SendDigests:
    """Send the orchestrator the digests of a step's batch, for verification."""

    term: int
    step: int
    batch: Batch


@dataclass(frozen=True, slots=True)
class Started:
    """The network is ready for batches, from the one after `step` on."""

    step: int
    graph: bytes


@dataclass(frozen=True, slots=True)
class Deliver:
    """The result of a step; there is one for every step, in order."""

    result: StepResult


@dataclass(frozen=True, slots=True)
class Recovery:
    """The network recovers from a failure."""

    reason: str


@dataclass(frozen=True, slots=True)
class Notice:
    """A message for the user."""

    text: str


@dataclass(frozen=True, slots=True)
class Finished:
    """All batches are committed and the run has ended."""

    done: orchestrator_pb2.TrainDone


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The run has failed. All waiting callers get this error."""

    error: P2PNetError


Effect = (
    FindOrchestrator | OpenStream | CloseStream | Send | FeedStep | SendDecision | SendDigests
    | Started | Deliver | Recovery | Notice | Finished | GiveUp
)  # fmt: skip


def with_cure(name: str, detail: str) -> str:
    """A host's reason for refusing a step of network `name`; if it has diverged, what to do."""
    is_non_finite = any(text in detail for text in ("NaN or infinity", "not finite", "no finite"))
    if not is_non_finite or "the input " in detail:  # the data has it
        return detail
    return (
        f"{detail}. If training has diverged, the steps before it have damaged the weights too: "
        f"run `p2pnet revert {name}`, then train with a lower --lr"
    )
