"""Reads the shapes, dtypes and size of a user's example batch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.trial import arguments_of, input_shapes
from p2pnet.graph.settings import TARGET, TensorSpec, data_dtype


@dataclass(frozen=True, slots=True)
class Example:
    """The form of a batch, with `inputs` by the forward's argument names."""

    inputs: dict[str, TensorSpec]
    target: TensorSpec
    size: int


def read_example(model: nn.Module, batch: Any) -> Example:
    """Takes a batch as `train` does. Raises SpecError."""
    if not isinstance(batch, tuple | list) or len(batch) != 2:
        raise SpecError("example must be a batch (x, y): with several inputs, x is a dict by name")
    x, y = batch
    forms = {name: _form(name, value) for name, value in _by_name(model, x).items()}
    size, target = _form(TARGET, y)
    for name, (samples, _) in forms.items():
        if samples != size:
            raise SpecError(
                f"the example has {samples} samples in {name} and {size} in y: give a batch, with "
                "the samples first"
            )
    names = input_shapes(model, {name: spec.shape for name, (_, spec) in forms.items()})
    return Example({name: forms[name][1] for name in names}, target, size)


def _by_name(model: nn.Module, x: Any) -> Mapping[str, Any]:
    if isinstance(x, Mapping):
        return x
    are_several = isinstance(x, tuple | list) and all(hasattr(each, "shape") for each in x)
    values = x if are_several else [x]
    names = [each.name for each in arguments_of(model)][: len(values)]
    if len(names) < len(values) or names != sorted(names):  # the order of tuples in `train`
        raise SpecError(
            f"give the example's inputs, and those for train, as a dict by the forward's argument "
            f"names: {', '.join(names)}"
        )
    return dict(zip(names, values, strict=True))


def _form(name: str, value: Any) -> tuple[int, TensorSpec]:
    """The number of samples, and the form of one. Text labels count as their class numbers."""
    array = value if isinstance(value, Tensor) else np.asarray(value)
    dtype = str(array.dtype).removeprefix("torch.")
    if not array.ndim or "complex" in dtype or (dtype == "object" and name != TARGET):
        raise SpecError(f"the example's {name} must be an array of real numbers, samples first")
    return len(array), TensorSpec(tuple(array.shape[1:]), data_dtype(dtype))
