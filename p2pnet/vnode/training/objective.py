"""The interface to a job's objective: it turns samples into packs with a weight per token.

`p2pnet.language.objectives` implements it, and the inner loop of a round calls it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pnet.compute.token_weights import TokenWeights
from p2pnet.hops.tensors import Array
from p2pnet.v1.pnode_pb2 import RolloutTotals
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.vnode.training.local_trainer import LocalTrainer
    from p2pnet.vnode.training.stage_runner import StageRunner

# Returns the `Samples` of a dataset by its id, if it has at most so many bytes.
Download = Callable[[str, int], Awaitable[tuple[Array, Array, object]]]


@dataclass(frozen=True, slots=True)
class WeightedBatch:
    """What a step trains on. Without micro-batches, the step changes nothing.

    Attributes:
        token_weights: by micro-batch. The weighted sum is divided by the number of all targets.
        metrics: returns those of the objective, after the step; None: the network's own.
    """

    micro_batches: Sequence[Mapping[str, Array]]
    token_weights: Sequence[TokenWeights] = ()
    metrics: Callable[[], Metrics] | None = None
    rollouts: RolloutTotals = field(default_factory=RolloutTotals)


class Objective(ABC):
    """One job's objective. Its methods run in compute workers.

    Attributes:
        reference: the trained states of the `fixed` model; None: those at the round's start.
    """

    reference: Mapping[str, bytes] | None = None

    def check_machine(self, frozen: StageRunner) -> None:  # noqa: B027
        """Raises UsageError if this machine's results could not be replayed."""

    def at(self, positions: Sequence[range]) -> Objective:
        """The objective of an inner loop whose data has these positions in the job."""
        return self

    def added_tokens(self, position: int) -> int:
        """The work that it adds to the sample at a position in the job, in trained tokens."""
        return 0

    @abstractmethod
    def batch(
        self, fixed: LocalTrainer, data: tuple[Array, Array], rows: Array, seed: str
    ) -> Generator[float | None, None, WeightedBatch]:
        """Returns the batch for some rows of the data. Yields where it may be paused or dropped.

        It yields the share of its work that is done, if it knows that.

        Args:
            fixed: shares the frozen weights, and is never trained. So what it computes does not
                depend on how this machine has rounded earlier steps.
        """
