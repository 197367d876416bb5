"""The link model: delay, jitter, loss, duplication, reordering and partitions. Sans-I/O."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pnet.testing.environment.machine import BaseMachine

_DIAGONAL = math.sqrt(2.0)  # of the unit square that contains the machines


@dataclass
class Links:
    """The links between all machines. Any attribute may be changed during a run.

    Machines have random positions in a square. Latency ranges from `near_s` (same position) to
    `far_s` (opposite corners), plus up to `jitter` times that. `loss`, `duplication` and
    `reordering` are the probabilities that a message is dropped, delivered twice, or delayed by up
    to `late_s`.

    A dropped request or reply is not retransmitted, as with UDP. That is harsher than real
    connections, where it would only be late.
    """

    near_s: float = 0.002
    far_s: float = 0.06
    jitter: float = 0.2
    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0
    late_s: float = 1.0
    rng: random.Random = field(default_factory=lambda: random.Random(0))
    _loss: dict[tuple[int, int], float] = field(default_factory=dict)  # (from, to)
    _cut: dict[tuple[int, int], None] = field(default_factory=dict)  # (from, to)
    _side: dict[int, int] = field(default_factory=dict)

    def sample_delay_s(self, sender: BaseMachine, receiver: BaseMachine) -> float | None:
        """Draws the delay of one message. None means that it is dropped."""
        rng = self.rng
        a, b = sender.number, receiver.number
        if (self._cut or self._side) and self.is_cut(a, b):
            return None
        loss = self._loss.get((a, b), self.loss) if self._loss else self.loss
        if loss and rng.random() < loss:
            return None
        delay_s = self.base_s(sender, receiver) * (1.0 + self.jitter * rng.random())
        if self.reordering and rng.random() < self.reordering:
            delay_s += self.late_s * rng.random()
        return delay_s

    def base_s(self, sender: BaseMachine, receiver: BaseMachine) -> float:
        """The latency without jitter."""
        (ax, ay), (bx, by) = sender.place, receiver.place
        distance = math.hypot(ax - bx, ay - by) / _DIAGONAL  # 0 to 1
        return self.near_s + distance * (self.far_s - self.near_s)

    def duplicates(self) -> bool:
        """Draws whether a message is delivered twice."""
        return self.duplication > 0.0 and self.rng.random() < self.duplication

    def is_cut(self, sender: int, receiver: int) -> bool:
        """Whether a cut or a partition blocks this direction. Takes machine numbers."""
        if (sender, receiver) in self._cut:
            return True
        side = self._side
        return bool(side) and side.get(sender, 0) != side.get(receiver, 0)

    @property
    def any_cut(self) -> bool:
        return bool(self._cut or self._side)

    # Faults

    def cut(self, sender: BaseMachine, receiver: BaseMachine, *, both_ways: bool = False) -> None:
        self._cut[sender.number, receiver.number] = None
        if both_ways:
            self._cut[receiver.number, sender.number] = None

    def repair(self, sender: BaseMachine, receiver: BaseMachine) -> None:
        """Repairs the link in both directions."""
        self._cut.pop((sender.number, receiver.number), None)
        self._cut.pop((receiver.number, sender.number), None)

    def split(self, *groups: Iterable[BaseMachine]) -> None:
        """Partitions the network. Machines in no group belong to the first."""
        self._side = {m.number: side for side, group in enumerate(groups) for m in group}

    def set_loss(self, sender: BaseMachine, receiver: BaseMachine, loss: float) -> None:
        """Overrides the loss rate in one direction."""
        self._loss[sender.number, receiver.number] = loss

    def heal(self) -> None:
        """Removes all cuts, partitions and overridden loss rates."""
        self._cut.clear()
        self._side.clear()
        self._loss.clear()

    def perfect(self) -> None:
        """Like `heal`, and also disables loss, duplication and reordering."""
        self.heal()
        self.loss = self.duplication = self.reordering = 0.0
