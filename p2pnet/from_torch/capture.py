"""Captures a forward with torch.export, for one batch size and one mode, as a list of `Op`s.

In-place operators become pure ones, so that the list can be cut anywhere.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, fx, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.ops import (
    ALIAS,
    CAST,
    INPUT,
    RESHAPE,
    STORED,
    UPDATE,
    Op,
    Stored,
    mapped,
    needed,
)
from p2pnet.from_torch.tracing import exportable
from p2pnet.from_torch.trial import failure, line_of, users_line
from p2pnet.graph.catalogue.config import LENGTH_MAX
from p2pnet.graph.catalogue.operator_graphs import HOST_ARGUMENTS, leaves
from p2pnet.graph.catalogue.operators import IN_PLACE, ITEM, OPERATORS

ROOT = "root"  # the attribute of an exported wrapper that holds the user's module
_COPIES = ("alias", "clone", "lift_fresh", "lift_fresh_copy", "resolve_conj", "resolve_neg")
_CASTS = ("to", "_to_copy", "type_as")
_RESHAPES = (
    "view", "_unsafe_view", "view_as", "reshape", "reshape_as", "squeeze", "unflatten", "ravel",
)  # fmt: skip
_KEEP_ORDER = (
    *_RESHAPES,
    *_COPIES,
    "flatten",
    "unsqueeze",
    "contiguous",
    "to",
    "detach",
    "dropout",
)
_INITIALIZED = {
    "empty.memory_format": "zeros.default",
    "empty_like.default": "zeros_like.default",
    "new_empty.default": "new_zeros.default",
}
_STATISTICS = {"batch_norm": "training", "instance_norm": "use_input_stats"}  # updated if true
_FRAME = re.compile(r'File "([^"]+)", line (\d+)')
_DEPENDS_ON_VALUES = (
    "gives a shape or a Python number that depends on the values of tensors, but a network runs a "
    "fixed graph: keep them in tensors, and mask with torch.where"
)
_STALE_VIEW = "a change in place"  # the name of an op that stands for an unsupported one


@dataclass(frozen=True, slots=True)
class Forward:
    """A captured forward. `updates` are those of `ops` that change a buffer."""

    ops: list[Op]
    outputs: list[Op]
    updates: list[Op]


class Tensors:
    """A module's parameters, buffers and constants, as one `Stored` each in all its captures."""

    def __init__(self, module: nn.Module) -> None:
        self.by_key: dict[str, Stored] = {}
        self._constants: dict[object, Stored] = {}
        exported, by_id = module.state_dict().keys(), dict[int, Stored]()
        for key, tensor in (
            *module.named_parameters(remove_duplicate=False),
            *module.named_buffers(remove_duplicate=False),
        ):
            new = Stored(tensor, (), isinstance(tensor, nn.Parameter), key in exported)
            self.by_key[key] = stored = by_id.setdefault(id(tensor), new)
            stored.keys += (key,)

    def constant(self, tensor: Tensor) -> Stored:
        data = tensor.detach().reshape(-1).contiguous().view(torch.uint8).numpy().tobytes()
        return self._constants.setdefault((tensor.dtype, tensor.shape, data), Stored(tensor))


def capture(wrapper: nn.Module, inputs: Mapping[str, Tensor], tensors: Tensors) -> Forward:
    """Exports a wrapper of the user's module, which returns a list of tensors.

    Raises:
        SpecError: the forward cannot be captured, or needs an operator that hosts do not have.
    """
    try:
        with exportable(wrapper):
            program = torch.export.export(wrapper, tuple(inputs.values()), strict=False)
    except SpecError:
        raise
    except Exception as error:
        if "DataDependent" in type(error).__name__ or "data-dependent" in str(error):
            raise SpecError(
                f"the control flow or a shape depends on the values of tensors{line_of(error)}, "
                "but a network runs a fixed graph: compute all cases, and choose with torch.where"
            ) from None
        raise SpecError(f"torch.export cannot capture the forward: {failure(error)}") from None
    reader, names, sources = _Reader(), iter(inputs), dict[Stored, Op]()
    given = []
    for spec in program.graph_signature.input_specs:
        if spec.target is None:
            name = next(names)
            given.append(reader.source(INPUT, {"name": name}, inputs[name]))
            continue
        stored = tensors.by_key.get(spec.target.removeprefix(f"{ROOT}."))
        stored = stored or tensors.constant(program.constants[spec.target])
        if stored not in sources:
            sources[stored] = reader.source(STORED, {"stored": stored}, stored.value)
        given.append(sources[stored])
    outputs = reader.read(program.graph_module, given)
    ops = needed(reader.ops, [*outputs, *reader.updates.values()])
    for op in ops:
        _check_supported(op)
    return Forward(ops, outputs, list(reader.updates.values()))


def _check_supported(op: Op) -> None:
    if op.name == _STALE_VIEW:
        raise op.refusal("goes through a view that cannot be followed: use a copy, out of place")
    if op.function == "item":
        raise op.refusal(_DEPENDS_ON_VALUES)
    if op.name not in (INPUT, STORED, UPDATE) and op.name not in OPERATORS:
        raise op.refusal(
            f"needs the operator {op.name}, which hosts do not have: write it with other "
            "functions of torch"
        )


@dataclass(eq=False, slots=True)
class _Variable:
    """A tensor of the forward, whose value changes if it, or its `base`, is changed in place."""

    op: Op
    base: _Variable | None = None  # if it is a view: of what
    view: Op | None = None  # and how, with the value of `base` at that time as `self`
    seen: Op | None = None  # the value of `base` from which `op` follows


class _Reader:
    """Converts fx graphs to `ops`."""

    def __init__(self) -> None:
        self.ops: list[Op] = []
        self.updates: dict[Op, Op] = {}  # by a buffer's source
        self._origins: dict[_Variable, Op] = {}  # of parameters, buffers and constants

    def source(self, name: str, args: dict[str, Any], like: Tensor) -> Op:
        return self._add(Op(name, args, tuple(like.shape), like.dtype))

    def read(self, module: fx.GraphModule, sources: Sequence[Op]) -> list[Op]:
        """Returns the graph's outputs."""
        variables = {op: _Variable(op) for op in sources}
        self._origins = {variable: op for op, variable in variables.items() if op.stored}
        outputs = self._graph(module, [variables[op] for op in sources])
        return [self._value(variable) for variable in outputs]

    def _add(self, op: Op) -> Op:
        self.ops.append(op)
        return op

    def _graph(self, module: fx.GraphModule, given: Sequence[Any]) -> list[Any]:
        known: dict[fx.Node, Any] = {}
        inputs = iter(given)
        for node in module.graph.nodes:
            args, kwargs = fx.node.map_arg((node.args, node.kwargs), known.__getitem__)
            if node.op == "placeholder":
                known[node] = next(inputs)
            elif node.op == "get_attr":
                known[node] = getattr(module, node.target)
            elif node.op == "output":
                return list(leaves(args))
            elif node.target is operator.getitem and isinstance(args[0], list):
                known[node] = args[0][args[1]]
            elif str(node.target).startswith("wrap_with_"):
                known[node] = self._context(node, args)
            else:
                known[node] = self._call(node, args, kwargs)
        raise AssertionError("a graph ends with its output")

    def _context(self, node: fx.Node, args: Any) -> list[Any]:
        """Inlines the body of a `with` block for autocast or for the gradient mode."""
        if str(node.target) == "wrap_with_autocast":
            device, _, is_enabled, _, body, *given = args
            if is_enabled and device == "cpu":
                raise _op_like(node, "autocast", {}).refusal(
                    "chooses dtypes by the device, but all hosts must agree: cast explicitly"
                )
            return self._graph(body, given)
        has_gradients, body, *given = args
        results = self._graph(body, given)
        return results if has_gradients else [self._detached(each) for each in results]

    def _detached(self, variable: _Variable) -> _Variable:
        value = self._value(variable)
        view = self._add(value.then("detach.default"))
        return _Variable(view, variable, view, value)

    def _call(self, node: fx.Node, args: Any, kwargs: Any) -> _Variable:
        name, named = _bound(node.target, args, kwargs)
        first: Any = next(iter(named.values()), None)
        op = _op_like(node, name, mapped(named, self._value))
        if any(not isinstance(length, int) for length in op.dims):
            raise op.refusal(_DEPENDS_ON_VALUES)
        if name == ITEM and op.args["self"].name == "lstm.input" and op.args["index"]:
            op.shape = op.args["self"].args["hx"][op.args["index"] - 1].shape  # see `Traceable`
        if op.function == "detach_":
            return self._detached(first)
        schema = getattr(node.target, "_schema", None)
        if schema is not None and schema.is_mutable and isinstance(first, _Variable):
            self._assign(first, self._pure(op), op)
            return first
        if op.function in _STATISTICS and op.args[_STATISTICS[op.function]]:
            for buffer in (op.args["running_mean"], op.args["running_var"]):
                if buffer is not None and buffer.stored is not None:
                    buffer.stored.is_updated = True
        value = self._simplified(op)
        if isinstance(first, _Variable) and _is_view(node):
            return _Variable(value, first, op, self._value(first))
        return _Variable(value)

    def _simplified(self, op: Op) -> Op:
        """Adds an op in a form that depends neither on strides nor on uninitialized memory."""
        x: Any = op.args.get("self")
        keeps = isinstance(x, Op) and (x.shape, x.dtype) == (op.shape, op.dtype)
        is_whole = op.function == "slice" and op.args["end"] in (None, LENGTH_MAX)
        if keeps and (op.function in (*_COPIES, *_CASTS, *_RESHAPES) or is_whole):
            return x  # type: ignore[no-any-return]
        if op.function in _CASTS:
            op = replace(op, name=CAST, args={"self": x, "dtype": op.dtype})
        elif op.function in _RESHAPES and op.name != "view.dtype":
            op = replace(op, name=RESHAPE, args={"self": x, "shape": [*op.dims]})
        elif op.function == "expand_as":
            op = replace(op, name="expand.default", args={"self": x, "size": [*op.dims]})
        return self._add(replace(op, name=_INITIALIZED.get(op.name, op.name)))

    def _pure(self, op: Op) -> Op:
        """The value that an in-place operator leaves in its first argument."""
        if op.name in IN_PLACE:
            return self._add(op)
        function, _, overload = op.name.partition(".")
        function = f"__{function[3:]}" if function.startswith("__i") else function.removesuffix("_")
        overload = f"Tensor_{overload}" if function == "pow" else overload
        name = f"{function}.{overload}"
        args = dict(op.args)
        if function.endswith("dropout"):
            args["input"] = args.pop("self")
        pure = self._simplified(replace(op, name=name, args=args))
        is_mixed = any(each.dtype not in (op.dtype, torch.bool) for each in op.sources)
        return self._add(pure.then(CAST, dtype=op.dtype)) if is_mixed else pure

    def _value(self, given: Any) -> Any:
        """A variable's current value. A view is taken again if its base has changed."""
        if not isinstance(given, _Variable):
            return given
        if given.base and given.view and (base := self._value(given.base)) is not given.seen:
            first = next(iter(given.view.args))
            given.op = self._simplified(replace(given.view, args=given.view.args | {first: base}))
            given.seen = base
        return given.op

    def _assign(self, variable: _Variable, value: Op, cause: Op) -> None:
        """Changes a variable, and the tensor that it is a view of."""
        if variable.base and variable.view:
            base = self._value(variable.base)
            self._assign(variable.base, self._add(_written(base, variable.view, value)), cause)
            variable.seen = variable.base.op
        elif (origin := self._origins.get(variable)) and origin.stored:
            if origin.stored.is_parameter or not origin.stored.keys:
                name = next(iter(origin.stored.keys), "a tensor")
                raise cause.refusal(f"changes {name}, but a forward may change only buffers")
            origin.stored.is_updated = True
            args = {"buffer": origin, "value": value}
            self.updates[origin] = self._add(replace(cause, name=UPDATE, args=args, shape=None))
        variable.op = value


def _written(base: Op, view: Op, value: Op) -> Op:
    """The new value of `base`, after a view of it has become `value`."""
    rest = {name: each for name, each in view.args.items() if name != "self"}
    if view.function in ("slice", "select"):
        return base.then(f"{view.function}_scatter.default", src=value, **rest)
    if view.function in ("transpose", "t"):
        return value.then(view.name, base.dims, **rest)
    if view.function == "permute":
        order = [dim % len(base.dims) for dim in rest["dims"]]
        return value.then(view.name, base.dims, dims=[order.index(at) for at in sorted(order)])
    if view.function in _KEEP_ORDER:
        same = value.shape == base.shape
        return value.then(ALIAS) if same else value.then(RESHAPE, base.dims, shape=[*base.dims])
    return replace(value.then(_STALE_VIEW), shape=base.shape)


def _bound(target: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[str, Any]:
    """An operator's name, and all its arguments by name."""
    if target is operator.getitem:
        return ITEM, {"self": args[0], "index": args[1]}
    if not hasattr(target, "_schema"):
        return str(getattr(target, "__name__", target)), {"arguments": list(args)}
    named = {}
    for at, argument in enumerate(target._schema.arguments):
        value = args[at] if at < len(args) else kwargs.get(argument.name, argument.default_value)
        if argument.name == "dtype" and isinstance(value, int):  # a schema's default: int64
            value = torch.int64
        if argument.name == "end" and isinstance(value, int):
            value = min(value, LENGTH_MAX)
        if argument.name not in HOST_ARGUMENTS:
            named[argument.name] = list(value) if isinstance(value, list | tuple) else value
    name = str(target).removeprefix("aten.")
    if kwargs.get("generator") is not None:
        return f"{name} with a generator", named
    return name.replace(".generator", ".default").removesuffix("_generator"), named


def _op_like(node: fx.Node, name: str, args: dict[str, Any]) -> Op:
    value = node.meta.get("val")
    path, _ = list((node.meta.get("nn_module_stack") or {"": ("", "")}).values())[-1]
    frames = _FRAME.findall(node.meta.get("stack_trace") or "")
    line = users_line(frames)
    path = path.removeprefix(ROOT).removeprefix(".")
    if isinstance(value, Tensor):
        return Op(name, args, tuple(value.shape), value.dtype, path, line)
    return Op(name, args, None, None, path, line)


def _is_view(node: fx.Node) -> bool:
    """Whether a node's result shares the memory of its first argument."""
    first = node.args[0] if node.args else None
    values = (node.meta.get("val"), first.meta.get("val") if isinstance(first, fx.Node) else None)
    own, base = (
        {each.untyped_storage()._cdata for each in leaves(value) if isinstance(each, Tensor)}
        for value in values
    )
    is_item = node.target is operator.getitem
    is_copy = str(node.target).startswith("aten.lift_fresh")
    return bool(own & base) and not is_copy and (not is_item or _is_view(first))  # type: ignore[arg-type]
