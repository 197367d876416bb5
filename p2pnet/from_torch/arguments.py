"""Binds the arguments of a traced function call to names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from p2pnet.from_torch.builder import plain

# Alternative names of the same functions.
ALIASES = {
    "multiply": "mul", "rmul": "mul", "radd": "add", "rsub": "sub", "subtract": "sub",
    "rdiv": "div", "rtruediv": "div", "truediv": "div", "true_divide": "div", "divide": "div",
    "negative": "neg",
    "rpow": "pow", "concat": "cat", "concatenate": "cat", "swapaxes": "transpose",
    "swapdims": "transpose", "bmm": "matmul", "mm": "matmul", "clip": "clamp", "not_equal": "ne",
    "greater": "gt", "less": "lt", "logical_not": "invert", "bitwise_not": "invert",
    "logical_and": "and", "bitwise_and": "and", "logical_or": "or", "bitwise_or": "or",
    "vector_norm": "norm", "feature_dropout": "dropout",
}  # fmt: skip
_ARGUMENT_ALIASES = {
    "input": "x", "self": "x", "axis": "dim", "split_size_or_sections": "sizes",
    "split_size": "sizes", "train": "training", "dims": "dim", "condition": "x", "ord": "p",
}  # fmt: skip
# Arguments that do not affect results.
_IGNORED = ("inplace", "memory_format", "_stacklevel", "device", "non_blocking")


class Arguments(dict[str, Any]):
    """An operation's arguments by name. Tracks which ones the conversion has read.

    Args:
        function: the operation's name, after applying `ALIASES`.
        names: of its positional arguments. If None, the first is "x" and the others are unnamed.

    Attributes:
        rest: all positional arguments after the first.
    """

    def __init__(
        self, function: str, names: Sequence[str] | None, args: Any, kwargs: Mapping[str, Any]
    ) -> None:
        super().__init__(zip(names or ("x",), args, strict=False))
        if names:
            self.update({f"argument {at}": args[at] for at in range(len(names), len(args))})
        self.update({_ARGUMENT_ALIASES.get(key, key): value for key, value in kwargs.items()})
        self.function, self.rest = function, tuple(args[1:])
        self._read = dict.fromkeys(_IGNORED)

    def __getitem__(self, name: str) -> Any:
        self._read[name] = None
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self._read[name] = None
        return super().get(name, default)

    def operand(self, name: str, place: int = 0) -> Any:
        """Returns `rest[place]`, or else the keyword argument `name`, or else None."""
        return self.rest[place] if place < len(self.rest) else self.get(name)

    def settings(self, *names: str) -> dict[str, Any]:
        """Returns those of these arguments that are given, as config values."""
        return {name: plain(self[name]) for name in names if self.get(name) is not None}

    def unread(self) -> str:
        """Returns an argument that affects the result but was never read, or ""."""
        for name, value in self.items():
            usual = value is None or value is False or value is torch.float32
            if name not in self._read and not usual:
                return f"{name}={value!r}"
        return ""
