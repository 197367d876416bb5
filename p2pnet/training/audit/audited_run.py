"""What an audit replays, and its result."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.epochs import Recognized


@dataclass(frozen=True, slots=True)
class Audit:
    """The result of replaying training from one commit and comparing the later commits.

    Attributes:
        after_step, step: the steps of the first and last commit compared. If a commit is wrong,
            those of the last correct commit and the first wrong one.
        differences: for each VNode whose state is not bit-identical, the largest difference
            relative to the tensor's largest value; infinity if no peer still has that state.
        wrong_steps: the inclusive range that contains the first wrong step.
        vnode: the first VNode with a wrong result, if known. Its host is faulty or, if `host` is
            "", possibly the host of the next VNode, which sends it its gradient.
        host: the peer id of the faulty host, as proven by its signature.
        why: why the result is imprecise, or who else is at fault.
        is_clear: False if there is no verdict. Machines that round differently can only be compared
            by their states, and only over a few steps.
    """

    after_step: int
    step: int
    differences: Mapping[str, float]
    wrong_steps: tuple[int, int] | None = None
    vnode: str = ""
    is_clear: bool = True
    host: str = ""
    why: str = ""

    @property
    def verdict(self) -> str:
        """`same`, `rounding` (as between different kinds of machine), `different` or `unclear`."""
        if self.wrong_steps is not None:
            return "different"
        if not self.is_clear:
            return "unclear"
        return "rounding" if self.differences else "same"


@dataclass(frozen=True, slots=True)
class AuditedRun:
    """The training run that an audit replays; see `AsyncNetwork.audit`."""

    data: NetworkData
    batches: Recognized
    epochs: int = 1
    batch_size: int | None = None
    seed: int | None = None
    began_after: int = 0
