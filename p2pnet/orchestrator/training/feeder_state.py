"""Who feeds a network with batches, as its orchestrator knows it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.v1 import common_pb2, orchestrator_pb2


@dataclass(slots=True)
class Feeder:
    """The connected feeder, at most one; `stream` is the number of its call.

    Attributes:
        peer_id: of the program that feeds; `allowed`: by which it may.
        last_step: the last step that it will feed, once it has no more batches.
        dirty: this feeder or an earlier one may have started steps after the commit, so
            a new run must begin with a new epoch.
        waits: it is connected, and has not been told to begin yet.
        begin: how its program has begun.
        held_after: the step after which it still has all batches, -1 if it has just begun; None: it
            keeps none that a commit covers.
    """

    stream: int | None = None
    peer_id: str = ""
    allowed: str = ""
    last_step: int | None = None
    dirty: bool = False
    waits: bool = False
    begin: orchestrator_pb2.TrainBegin = field(default_factory=orchestrator_pb2.TrainBegin)
    held_after: int | None = None

    @property
    def here(self) -> bool:
        """Whether a feeder is connected."""
        return self.stream is not None

    @property
    def feeds(self) -> bool:
        """Whether batches come in."""
        return self.here and not self.waits

    def came(self, came: m.FeederConnected) -> None:
        """A feeder has connected."""
        self.stream, self.peer_id, self.allowed = came.feeder, came.peer_id, came.allowed
        begin = self.begin = came.begin
        self.held_after = int(begin.first_step_held) - 1 if begin.keeps_more else None
        self.last_step = None
        self.waits = True

    def leaves(self) -> None:
        """The feeder has disconnected."""
        self.stream, self.waits = None, False


def why_busy(name: str) -> str:
    """Why a network cannot be trained by one more."""
    return f"{name} is being trained by somebody else: wait until that is done"


def refused(code: common_pb2.RefusalCode, detail: str) -> orchestrator_pb2.TrainEvent:
    """The last event of a stream that is refused or ended."""
    return orchestrator_pb2.TrainEvent(refused=common_pb2.Refusal(code=code, detail=detail))


def decided(term: int, step: Decide) -> orchestrator_pb2.TrainEvent:
    """A step's gradients are all there: the feeder learns its result."""
    return orchestrator_pb2.TrainEvent(
        decided=orchestrator_pb2.StepDecided(
            epoch=term,
            step=step.step,
            loss=step.loss,
            correct=step.correct,
            samples=step.samples,
            norm=step.norm,
        )
    )
