"""The orchestrator's view of the feeder, the process that sends batches. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.v1 import common_pb2, orchestrator_pb2


@dataclass(slots=True)
class Feeder:
    """The network's feeder; there is at most one at a time.

    Attributes:
        stream: the number of its gRPC stream; None if none is connected.
        peer_id: identifies the program.
        allowed: the peer id that authorizes it to train.
        last_step: the last step that it will feed, once it has run out of batches.
        dirty: a feeder may have started steps after the commit, so a new run needs a new term.
        waits: it is connected, but its run has not started yet.
        begin: its first message.
        held_after: it still has all batches after this step. -1 until its run starts.
    """

    stream: int | None = None
    peer_id: str = ""
    allowed: str = ""
    last_step: int | None = None
    dirty: bool = False
    waits: bool = False
    begin: orchestrator_pb2.TrainBegin = field(default_factory=orchestrator_pb2.TrainBegin)
    held_after: int = -1

    @property
    def connected(self) -> bool:
        return self.stream is not None

    @property
    def is_feeding(self) -> bool:
        """Whether the feeder's run has started."""
        return self.connected and not self.waits

    def connect(self, event: m.FeederConnected) -> None:
        """Registers a new feeder."""
        self.stream, self.peer_id, self.allowed = event.feeder, event.peer_id, event.allowed
        begin = self.begin = event.begin
        self.held_after = int(begin.first_step_held) - 1
        self.last_step = None
        self.waits = True

    def disconnect(self) -> None:
        self.stream, self.waits = None, False


def why_busy(name: str) -> str:
    """The refusal for a second feeder."""
    return f"{name} is being trained by somebody else: wait until that is done"


def refused(code: common_pb2.RefusalCode, detail: str) -> orchestrator_pb2.TrainEvent:
    """The event that ends a feeder's stream with an error."""
    return orchestrator_pb2.TrainEvent(refused=common_pb2.Refusal(code=code, detail=detail))


def decided(term: int, step: Decide) -> orchestrator_pb2.TrainEvent:
    """The event that gives the feeder a decided step's result."""
    return orchestrator_pb2.TrainEvent(
        decided=orchestrator_pb2.StepDecided(
            term=term,
            step=step.step,
            loss=step.loss,
            correct=step.correct,
            samples=step.samples,
            norm=step.norm,
        )
    )
