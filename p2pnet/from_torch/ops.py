"""The converter's form of a forward: a list of `Op`s, each after those whose results it takes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from p2pnet.compute.layers.operator_graph import overload_of
from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.operator_graphs import Batch, ByMode, leaves
from p2pnet.graph.catalogue.operators import ITEM, OPERATORS

INPUT, STORED = "input", "stored"  # sources, whose only argument is their name or their `Stored`
UPDATE = "update"  # makes its argument `value` the new value of its `buffer`
ALIAS, RESHAPE, CAST = "alias.default", "reshape.default", "to.dtype"
ANY_BATCH = Batch()
IS_TRAINING = ByMode(True, False)  # what `self.training` becomes


@dataclass(eq=False, slots=True)
class Stored:
    """A parameter, buffer or constant.

    Attributes:
        keys: all its names in the model; none for a constant.
        is_exported: whether the state_dict has them.
        is_updated: whether the forward changes it.
    """

    value: Tensor
    keys: tuple[str, ...] = ()
    is_parameter: bool = False
    is_exported: bool = True
    is_updated: bool = False


@dataclass(eq=False, repr=False, slots=True)  # a repr would print all that it depends on
class Op:
    """A call of an ATen operator, or a source.

    Attributes:
        args: by their names in the operator's schema, as in a program but with `Op`s for values.
        shape: of the result, where a length may be a `Batch`; None if there are several results.
        path: the innermost module whose forward calls it.
        line: the source location, for messages.
        updates: the `UPDATE`s that run on its host.
        in_both_modes: whether it runs in training and in eval mode.
        mixes_samples: its rows may not be the samples, though its shape looks so.
    """

    name: str
    args: dict[str, Any]
    shape: tuple[Any, ...] | None
    dtype: torch.dtype | None = torch.float32
    path: str = ""
    line: str = ""
    updates: list[Op] = field(default_factory=list)
    in_both_modes: bool = True
    mixes_samples: bool = False

    @property
    def sources(self) -> list[Op]:
        """The ops that it needs."""
        return [each for each in leaves((self.args, self.updates)) if isinstance(each, Op)]

    @property
    def stored(self) -> Stored | None:
        return self.args["stored"] if self.name == STORED else None

    @property
    def function(self) -> str:
        """The operator's name without its overload."""
        return self.name.partition(".")[0]

    @property
    def dims(self) -> tuple[Any, ...]:
        return self.shape or ()

    @property
    def batch_axis(self) -> int | None:
        """The dimension that is the batch, if no other one depends on the batch size."""
        varying = [at for at, length in enumerate(self.dims) if isinstance(length, Batch)]
        return varying[0] if len(varying) == 1 and self.dims[varying[0]] == ANY_BATCH else None

    @property
    def sample(self) -> list[int]:
        """The shape without the batch."""
        return [length for length in self.dims if not isinstance(length, Batch)]

    @property
    def explicit_args(self) -> dict[str, Any]:
        """The arguments that differ from the operator's defaults."""
        if self.name not in OPERATORS or self.name == ITEM:
            return dict(self.args)
        schema = overload_of(self.name)._schema.arguments
        usual = {each.name: each.default_value for each in schema if each.has_default_value()}
        return {
            name: each
            for name, each in self.args.items()
            if name not in usual or each != usual[name] or type(each) is not type(usual[name])
        }

    def then(self, name: str, result: Iterable[Any] | None = None, /, **args: Any) -> Op:
        """An op that takes this one as `self`; its shape is `result`, or else the same."""
        shape = self.shape if result is None else tuple(result)
        dtype = args.get("dtype", self.dtype)
        return Op(name, {"self": self, **args}, shape, dtype, self.path, self.line)

    def refusal(self, why: str) -> SpecError:
        """The error for a call that cannot be converted, with its place."""
        at = f" ({self.line})" if self.line else ""
        return SpecError(f"{self.function} in {self.path or 'the forward'}{at} {why}")


def mapped(argument: Any, by: Callable[[Any], Any]) -> Any:
    """Applies `by` to the leaves of an argument, or of a mapping of arguments."""
    if isinstance(argument, dict):
        return {name: mapped(each, by) for name, each in argument.items()}
    if isinstance(argument, list | tuple):
        items = [mapped(each, by) for each in argument]
        return items if isinstance(argument, list) else tuple(items)
    if isinstance(argument, ByMode):
        return ByMode(mapped(argument.training, by), mapped(argument.eval, by))
    return by(argument)


def needed(ops: Iterable[Op], results: Iterable[Op]) -> list[Op]:
    """Those of `ops` that the results depend on, in the same order."""
    wanted, found = set(results), []
    for op in reversed(list(ops)):
        if op in wanted:
            wanted.update(op.sources)
            found.append(op)
    return found[::-1]


def descendants(ops: Iterable[Op], roots: Iterable[Op]) -> set[Op]:
    """The roots, and all ops that depend on them."""
    found = set(roots)
    for op in ops:
        if any(source in found for source in op.sources):
            found.add(op)
    return found


def users_of(ops: Iterable[Op]) -> dict[Op, list[Op]]:
    """For each op, those that take its result."""
    users: dict[Op, list[Op]] = {}
    for op in ops:
        users[op] = []
        for source in dict.fromkeys(op.sources):
            users[source].append(op)
    return users
