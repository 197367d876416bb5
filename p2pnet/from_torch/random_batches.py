"""Random batches that a module accepts, and noise that two computations share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from p2pnet.graph.settings import DTYPE, TensorSpec

Batch = Mapping[str, Tensor]  # a network's inputs, and its target

# The values that a tensor may get, from the most to the least telling. An integer n stands for 0 to
# n - 1: tokens, classes or a mask. Logarithms and probabilities need the later ones.
_Values = int | str
_FLOATS: tuple[_Values, ...] = ("normal", "below 1", 2, "above 1")
_INTEGERS: tuple[_Values, ...] = (16, 4, 2, 1)
_FIRST_TRIES = (("normal", 16), ("below 1", 2), ("below 1", 1), (2, 2), ("above 1", 2))


class RandomBatches:
    """Draws the same batches on every machine, from a generator of its own."""

    def __init__(self, tensors: Mapping[str, TensorSpec]) -> None:
        self._tensors = tensors
        self._generator = torch.Generator().manual_seed(0)
        self._values = {name: self._choices(name)[0] for name in tensors}

    def draw(self, size: int) -> Batch:
        """The next batch."""
        return {name: self._tensor(name, size) for name in self._tensors}

    def fit(self, size: int, accepts: Callable[[Batch], bool]) -> bool:
        """Chooses the values of each tensor by trial; returns whether any were accepted."""

        def tries(changes: Mapping[str, _Values]) -> bool:
            before, self._values = self._values, {**self._values, **changes}
            if not (is_accepted := accepts(self.draw(size))):
                self._values = before
            return is_accepted

        if not any(tries(self._all(floats, integers)) for floats, integers in _FIRST_TRIES):
            return False
        for name in self._tensors:
            choices = self._choices(name)
            any(tries({name: better}) for better in choices[: choices.index(self._values[name])])
        return True

    def _choices(self, name: str) -> tuple[_Values, ...]:
        if self._tensors[name].dtype == "bool":
            return (2, 1)
        if "mask" in name:
            return (2,)
        return _FLOATS if self._tensors[name].dtype == DTYPE else _INTEGERS

    def _all(self, floats: _Values, integers: int) -> dict[str, _Values]:
        by_dtype = {DTYPE: floats, "bool": min(integers, 2)}
        return {
            name: by_dtype.get(spec.dtype, integers)
            for name, spec in self._tensors.items()
            if len(self._choices(name)) > 1
        }

    def _tensor(self, name: str, size: int) -> Tensor:
        spec, values = self._tensors[name], self._values[name]
        shape = (size, *spec.shape)
        if isinstance(values, int):
            found = torch.randint(values, shape, generator=self._generator)
            # Every batch has the largest value, and no sample is masked entirely.
            found.view(size if spec.shape else 1, -1)[:, 0] = values - 1
            if spec.dtype == "bool" and spec.shape:  # True may also be what is masked
                found.view(size, -1)[:, 1:2] = 0
        elif values == "normal":
            found = torch.randn(shape, generator=self._generator, dtype=torch.float32)
        else:
            found = torch.rand(shape, generator=self._generator, dtype=torch.float32) * 0.98 + 0.01
            found += values == "above 1"
        return found.to(getattr(torch, spec.dtype))


class SameNoise(TorchDispatchMode):
    """Makes a random operator's result depend only on `seed` and on its number of values.

    A module and its network then draw the same dropout masks, whatever their seeds, the order of
    their operators, and their memory layouts. It changes the state of torch's generator.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._seed = seed

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **(kwargs or {}))
        torch.default_generator.manual_seed(self._seed)
        if not args or not isinstance(args[0], Tensor) or "attention" in func.name():
            return func(*args, **(kwargs or {}))
        found = func(args[0].contiguous(), *args[1:], **(kwargs or {}))
        return args[0].copy_(found) if func._schema.is_mutable else found
