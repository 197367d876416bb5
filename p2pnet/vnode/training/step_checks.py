"""Checks a training step's tensors for NaN and infinity; raises MalformedError with the node."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from p2pnet.compute.state import HeldGradients, to_tensor
from p2pnet.errors import MalformedError
from p2pnet.graph.stages import Stage
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.evaluator import finite

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnet.vnode.training.component import Component

_CLEARLY_FINITE = 1e37  # float32's maximum is 3.4e38


def check_finite(tensor: Tensor, what: str, step: int) -> None:
    """Checks one tensor, which the error calls `what`."""
    if not finite(tensor):
        raise MalformedError(f"{what} has NaN or infinity in step {step}")


def checked_inputs(
    stage: Stage, inputs: Sequence[Array], step: int, *, merges: bool = False
) -> dict[tuple[str, int], Tensor]:
    """A stage's inputs by node and slot. They must also have the same number of samples.

    With `merges`, equal inputs from one source are one tensor, which a GPU then uploads once.
    """
    found: dict[tuple[str, int], Tensor] = {}
    first: dict[str, Tensor] = {}  # by source
    for edge, array in zip(stage.inputs, inputs, strict=True):
        if len(array) != len(inputs[0]):
            raise MalformedError(
                f"{edge.node} got {len(array)} samples of {edge.source} in step {step}, "
                f"but {len(inputs[0])} of {stage.inputs[0].source}"
            )
        tensor = to_tensor(array)
        earlier = first.setdefault(edge.source, tensor)
        found[edge.node, edge.slot] = earlier if merges and earlier.equal(tensor) else tensor
        check_finite(tensor, f"the input {edge.source} of {edge.node}", step)
    return found


def check_outputs(stage: Stage, values: Mapping[str, Tensor], step: int) -> None:
    """Checks a stage's outputs; the error names the first node that is not finite."""
    ends = [edge.node for edge in stage.outputs] + [stage.nodes[-1]]
    if not all(finite(values[node]) for node in dict.fromkeys(ends)):
        for node in filter(values.__contains__, stage.nodes):
            check_finite(values[node], node, step)


def check_held_on_gpu(complete: Sequence[tuple[Component, HeldGradients]], step: int) -> None:
    """Like `check_held`, but reads only the norms, all at once, and keeps them for clipping."""
    from p2pnet.compute.optimizers import gradient_squares

    gradients = [each for owner, held in complete for each in held.total[: len(owner.params)]]
    squares = iter(gradient_squares(gradients))
    for component, held in complete:
        held.squares = list(islice(squares, len(component.params)))
        if not math.isfinite(sum(held.squares)):
            check_held(component, held, step)


def check_held(component: Component, held: HeldGradients, step: int) -> None:
    """Checks parameters' gradients, which may overflow even if all sent tensors are finite.

    For large weights this takes a tenth of a step, so it is skipped if `bound` rules it out.
    """
    if held.bound < _CLEARLY_FINITE:
        return
    for name, gradient in zip(component.params, held.total, strict=False):
        check_finite(gradient, f"the gradient of {component.vnode}'s {name}", step)
