"""The state and the running tasks of a DiLoCo worker, per network and round."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from p2pnet.errors import RefusedError
from p2pnet.features.diloco.assignments import Assignment
from p2pnet.features.diloco.inner_loop import Progress
from p2pnet.features.diloco.round_base import RoundBase
from p2pnet.features.diloco.round_trainer import FETCHED_AT_ONCE, RoundTrainer
from p2pnet.v1 import common_pb2, pnode_pb2


@dataclass(slots=True)
class LocalRound:
    """This host's work on one round.

    Attributes:
        base: the starting point; None until it is loaded. `expected`: its prediction.
        work: the task that fetches, or applies the outer step.
        trains: the task that runs the inner loop of `assignment`.
        progress, unit: the inner loop's progress and signed result.
        updates: the units whose pseudo-gradients are stored here, by peer.
        fetches: the tasks that fetch the others, limited by `fetch_slots`.
        counted, result: the new step and the units of the requested outer step, and its result.
        stored: digests of the blobs stored for this round.
    """

    after_step: int = -1
    base: RoundBase | None = None
    expected: RoundBase | None = None
    work: asyncio.Task[None] | None = None
    trains: asyncio.Task[None] | None = None
    assignment: Assignment | None = None
    progress: Progress = field(default_factory=Progress)
    unit: common_pb2.Signed | None = None
    updates: dict[str, pnode_pb2.Unit] = field(default_factory=dict)
    fetches: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    fetch_slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(FETCHED_AT_ONCE)
    )
    counted: tuple[object, ...] = ()
    result: pnode_pb2.RoundReply | None = None
    stored: list[bytes] = field(default_factory=list)
    problem: RefusedError | None = None

    def conflicts_with(self, wanted: Assignment | None, *, keep_work: bool) -> bool:
        """Whether the inner loop must start again, because the orchestrator wants another."""
        if wanted is None or self.assignment is None:
            return False
        if wanted.positions:
            return wanted != self.assignment and not keep_work
        # A new orchestrator divides the batch again: a smaller unit still counts, a larger one does
        # not.
        return wanted.samples < self.assignment.samples

    def cancel(self) -> None:
        for work in filter(None, (self.work, self.trains, *self.fetches.values())):
            work.cancel()


@dataclass(slots=True)
class WorkerNetwork:
    """A network that this host trains in rounds.

    Attributes:
        local: the current round. `ahead`: the next one, while the current one is committed.
        replay: the task that replays another peer's inner loop.
        repeats, repeated: that peer's unit, and the result of the replay.
        stored: digests of the blobs stored for earlier rounds.
    """

    trainer: RoundTrainer
    until: float = 0.0
    local: LocalRound = field(default_factory=LocalRound)
    ahead: LocalRound | None = None
    replay: asyncio.Task[None] | None = None
    repeats: bytes = b""
    repeated: common_pb2.Signed | None = None
    stored: list[list[bytes]] = field(default_factory=list)

    def cancel(self) -> None:
        self.drop_ahead()
        self.local.cancel()
        if self.replay is not None:
            self.replay.cancel()

    def switch_to(self, after_step: int) -> LocalRound:
        """Switches to another round, and adopts the work on it that was started ahead."""
        ahead, before = self.drop_ahead(after_step), self.local
        before.cancel()
        self.stored.append(before.stored)
        self.local = ahead or LocalRound(after_step)
        return self.local

    def drop_ahead(self, but: int = -1) -> LocalRound | None:
        """Cancels the round started ahead, unless it follows step `but`; then returns it."""
        ahead, self.ahead = self.ahead, None
        if ahead is None or ahead.after_step == but:
            return ahead
        ahead.cancel()
        self.stored.append(ahead.stored)
        return None
