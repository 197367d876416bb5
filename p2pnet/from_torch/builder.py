"""Collects the nodes of a traced model, with their names, groups and shared weights.

A node's output always has the batch as its first dimension, but the forward may see it in another
layout (`Ref`). The batch may be elsewhere, as after `x.transpose(0, 1)`. It may be merged with the
next dimension, as after `x.view(B * T, C)`. Or it may be absent, in values that depend only on
weights.
"""

from __future__ import annotations

import inspect
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.recording import Call
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.functions import CONSTANT_BYTES_MAX, DATA_CHARS_MAX, pack_constant

# Constructor arguments that do not affect results.
_IGNORED_ARGUMENTS = ("device", "dtype", "inplace", "batch_first", "_weight", "_freeze")
# Components that are worth their own host. All others share the group of their input.
_HEAVY = (
    "Linear", "Conv1d", "Conv2d", "ConvTranspose2d", "Embedding", "MultiheadAttention",
    "MaskedAttention", "LSTM", "GRU",
)  # fmt: skip
Config = Mapping[str, object]
_INTEGER_MAX = 2**24  # float32 cannot represent all integers above this


@dataclass(frozen=True, slots=True)
class Ref:
    """The output of a node, or a network input, with the layout in which the forward sees it.

    Attributes:
        shape: the shape of one sample.
        at: the index of the batch among the dimensions that the forward sees; None if absent.
        fold: whether the forward sees a sample's first dimension merged into the batch.
    """

    id: str
    shape: tuple[int, ...]
    at: int | None = 0
    fold: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether the forward sees the node's own layout, with the batch first."""
        return self.at == 0 and not self.fold

    @property
    def ndim(self) -> int:
        """The number of dimensions that the forward sees."""
        return len(self.shape) - self.fold + (self.at is not None)


def layout_at(at: int | None, fold: bool = False) -> Ref:
    """Returns a `Ref` that only describes a layout."""
    return Ref("", (), at, fold)


@dataclass(frozen=True, slots=True)
class Weight:
    """A parameter that the forward uses directly, or a leading slice of one."""

    name: str
    value: Tensor
    call: Call


@dataclass(frozen=True, slots=True)
class ConstantLookup:
    """An Embedding lookup with constant indices, possibly a positional embedding."""

    id: str
    config: dict[str, object]
    call: Call
    given: Tensor


@dataclass(frozen=True, slots=True)
class Split:
    """The result of chunk, split or unbind: the pieces of a tensor along a dimension."""

    source: Ref
    dim: int
    sizes: tuple[int, ...]
    drop: bool = False  # whether the dimension is removed, as by unbind


@dataclass(slots=True)
class Builder:
    """Collects the nodes that the conversions of a trace's calls add."""

    model: nn.Module  # the copy that was traced
    batch: int  # the traced batch size
    tokens: frozenset[str] = frozenset()  # network inputs that are integers
    paths: frozenset[str] = field(init=False)  # the paths of all modules
    nodes: list[dict[str, Any]] = field(default_factory=list)
    values: dict[Call, Any] = field(default_factory=dict)
    groups: dict[str, str] = field(default_factory=dict)  # by node
    _names: dict[str, None] = field(default_factory=dict)
    _cheap_groups: dict[str, None] = field(default_factory=dict)  # groups without _HEAVY nodes
    _first: dict[int, str] = field(default_factory=dict)  # id of a used module -> its name
    _input_free: dict[str, None] = field(default_factory=dict)  # nodes that depend on no input
    # parameters that are used directly, by name
    _weights: dict[str, Ref] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._names = {name: None for name, _ in self.model.named_modules() if name}
        self.paths = frozenset(self._names)

    def add(
        self,
        id: str,
        type: str,
        config: Config,
        inputs: Sequence[Ref],
        shape: Sequence[int],
        tied: str = "",
        like: Ref | None = None,
    ) -> Ref:
        """Adds a node. Returns its output, in the layout of `like`."""
        takes_integers = "int64" in COMPONENTS[type].dtypes
        refs = [ref.id if takes_integers else self._as_float(ref) for ref in inputs]
        node: dict[str, Any] = {"id": id, "type": type, "config": dict(config), "inputs": refs}
        if tied:
            node["tied"] = tied
        if all(ref.id in self._input_free for ref in inputs):
            self._input_free[id] = None
        self.nodes.append(node)
        self.groups[id] = self.groups.get(tied, "") if tied else self._group(id, type, inputs)
        return replace(like or layout_at(0), id=id, shape=tuple(shape))

    def _as_float(self, x: Ref) -> str:
        """Returns the id of an input converted to float, for components that take no integers."""
        if x.id not in self.tokens:
            return x.id
        id = f"{x.id}_as_numbers"
        if id not in self.groups:
            self.add(id, "Function", {"function": "float"}, [x], x.shape)
        return id

    def emit(
        self,
        call: Call,
        kind: str,
        config: Config,
        inputs: Sequence[Any],
        like: Ref | None = None,
    ) -> Ref:
        """Adds a component for a function call, under an unused id.

        `like` gives the result's layout; by default that of the first input.
        """
        refs = [self.ref(call, value) for value in inputs]
        name = self.free_id(call, _ID_NAMES.get(call.name, call.name).rstrip("_0123456789"))
        layout = like or refs[0]
        return self.add(name, kind, config, refs, self.sample(call, layout), like=layout)

    def function(self, call: Call, name: str, inputs: Sequence[Any], **config: object) -> Ref:
        """Adds one of the catalogue's functions; see `emit`."""
        return self.emit(call, "Function", {"function": name, **config}, inputs)

    def step(
        self, call: Call, name: str, kind: str, config: Config, x: Ref, shape: Sequence[int]
    ) -> Ref:
        """Adds an intermediate node of a call's conversion, which keeps the layout of `x`."""
        return self.add(self.free_id(call, name), kind, config, [x], shape, like=x)

    def narrow(
        self, call: Call, x: Ref, dim: int, start: int, length: int, name: str = "part"
    ) -> Ref:
        """Adds a node that slices an output along one dimension."""
        place = dim % (1 + len(x.shape)) - 1
        shape = (*x.shape[:place], length, *x.shape[place + 1 :])
        config = {"dim": dim, "start": start, "length": length}
        return self.step(call, name, "Narrow", config, x, shape)

    def free_id(self, call: Call, name: str) -> str:
        """Returns an unused id, made of the calling module's path and `name`."""
        wanted = f"{call.path}.{name}" if call.path else name
        wanted = re.sub(r"[^A-Za-z0-9_.-]", "_", wanted)[-56:].lstrip(".")
        found, number = wanted, 1
        while found in self._names:
            found, number = f"{wanted}_{number}", number + 1
        self._names[found] = None
        return found

    def sample(self, call: Call, layout: Ref) -> tuple[int, ...]:
        """Returns the shape of one sample of a call's result, given the result's layout.

        Raises:
            SpecError: the batch is not where the layout expects it.
        """
        shape = call.value.shape if isinstance(call.value, Tensor) else ()
        if layout.at is None:
            return tuple(shape)
        batch = shape[layout.at] if layout.at < len(shape) else 0
        if not batch or batch % self.batch or (batch != self.batch and not layout.fold):
            raise misplaced_batch(call, "dimension 0 of its output is not the batch")
        folded = (batch // self.batch,) if layout.fold else ()
        return (*folded, *shape[: layout.at], *shape[layout.at + 1 :])

    def dim(self, call: Call, x: Ref, dim: int) -> int:
        """Translates a dimension that the forward sees to a dimension of the node's output."""
        if x.is_plain:
            return dim  # unchanged; 0 is rejected later
        place = dim % x.ndim
        if place == x.at:
            raise unsupported(call, "it works on the batch", "use another dimension")
        return 1 + x.fold + place - (x.at is not None and place > x.at)

    # Values that are not a node's output yet

    def ref(self, call: Call, value: Any) -> Ref:
        """Returns any operand as a node's output, adding a node if necessary."""
        if isinstance(value, Ref):
            return value
        if isinstance(value, Weight):
            return self._bare_weight(value)
        if isinstance(value, ConstantLookup):
            return self.lookup(value.call, value.id, value.config, value.given)
        if isinstance(value, bool | int | float):
            value = torch.tensor(float(value))
        if isinstance(value, Tensor):
            return self.constant(call, value)
        what = f"a {type(value).__name__} is not the output of a layer"
        raise unsupported(call, what, "use tensors and numbers")

    def constant(self, call: Call, value: Tensor, layout: Ref | None = None) -> Ref:
        """Adds a constant node. With `layout`, `value` is one sample in that layout."""
        if value.dtype == torch.int64 and value.numel() and value.abs().max() > _INTEGER_MAX:
            raise unsupported(call, "its integers are too large", "use smaller ones")
        if layout is None:
            per_sample = value.ndim > 1 and len(value) == self.batch
            if per_sample and bool((value == value[0]).all()):
                value, layout = value[0], layout_at(0)
        data = np.ascontiguousarray(value.detach().float().numpy(), "<f4").tobytes()
        config = {"shape": list(value.shape), "data": pack_constant(data)}
        if len(data) > CONSTANT_BYTES_MAX or len(str(config["data"])) > DATA_CHARS_MAX:
            raise unsupported(
                call, f"a constant of {len(data) >> 10} KiB is too large", "make it an input"
            )
        id = self.free_id(call, "constant")
        return self.add(id, "Constant", config, [], value.shape, like=layout or layout_at(None))

    def _bare_weight(self, weight: Weight) -> Ref:
        """Returns a directly used weight as an output that is the same for every sample."""
        if weight.name not in self._weights:
            self._weights[weight.name] = self.parameter(weight, [], self.full(weight).shape, None)
        found = self._weights[weight.name]
        for dim, length in enumerate(weight.value.shape):
            if length != found.shape[dim]:
                found = self.narrow(weight.call, found, dim + 1, 0, length)
        return found

    def full(self, weight: Weight) -> Tensor:
        """Returns the full parameter, of which the forward may use only a leading slice."""
        return self.model.get_parameter(weight.name)

    def parameter(
        self,
        weight: Weight,
        inputs: Sequence[Ref],
        shape: tuple[int, ...],
        at: int | None,
        function: str = "",
        batched: bool = False,
    ) -> Ref:
        """Adds a node for a directly used weight, combined with its input by `function` if given.

        `batched` drops the weight's first dimension, which has length 1.
        """
        if weight.name in self.groups:
            raise SpecError(
                f"{weight.name} is used in several ways, which is not supported: use two weights"
            )
        config: dict[str, object] = {"shape": list(self.full(weight).shape[batched:])}
        if batched:
            config["kept_as"] = "batched parameter"
        if function:
            config["function"] = function
        kind = "Weighted" if function else "Parameter"
        return self.add(weight.name, kind, config, inputs, shape, like=layout_at(at))

    def lookup(self, call: Call, id: str, config: Config, indices: Any) -> Ref:
        """Adds an Embedding lookup whose indices are computed or constant."""
        given = self.ref(call, indices)
        shape = (*given.shape, int(str(config["embedding_dim"])))
        return self.add(id, "Lookup", config, [given], shape, like=given)

    # Modules

    def layer(
        self, name: str, module: nn.Module, inputs: Sequence[Ref], shape: Sequence[int]
    ) -> Ref:
        """Adds a module of the catalogue as a node."""
        name = self.use_id(name, module)
        kind = type(module).__name__
        if kind == "Linear" and (home := self.home(module.weight)) is not None:
            if getattr(module, "bias", None) is not None:
                raise SpecError(f"layer {name} shares the weight of an Embedding: write bias=False")
            return self.add(name, "TiedLinear", {"kept_as": "module"}, inputs, shape, tied=home)
        return self.add(name, kind, config_of(name, module), inputs, shape, like=inputs[0])

    def home(self, weight: object) -> str | None:
        """Returns the name of the Embedding that has this weight, or None."""
        for name, module in self.model.named_modules():
            if isinstance(module, nn.Embedding) and module.weight is weight:
                return str(name)
        return None

    def use_id(self, name: str, module: nn.Module) -> str:
        """Returns a unique name for this use of a module: one of its own names, or a new one."""
        if id(module) not in self._first:
            self._first[id(module)] = name
            return name
        known = self._first[id(module)]
        used = {node["id"] for node in self.nodes}
        modules = self.model.named_modules(remove_duplicate=False)
        again = next((alias for alias, one in modules if one is module and alias not in used), "")
        if [*module.parameters(), *module.buffers()]:
            what = (
                f"layer {again} is the same as layer {known}" if again else f"{known} is used twice"
            )
            raise SpecError(
                f"{what}: shared weights are not supported here, so use a layer for each"
            )
        number = 1
        while not again or again in used:
            again, number = f"{known}_{number}", number + 1
        self._names[again] = None
        return again

    # Groups

    def _group(self, id: str, kind: str, inputs: Sequence[Ref]) -> str:
        """Picks a node's group. A cheap one joins its latest input's, as a hop would cost more."""
        taken = {ref.id: None for ref in inputs if ref.id not in self._input_free}
        before = next((node for node in reversed(self.nodes[:-1]) if node["id"] in taken), None)
        group = self.groups[before["id"]] if before else ""
        if group and (kind not in _HEAVY or group in self._cheap_groups):
            if kind in _HEAVY:
                del self._cheap_groups[group]
            return group
        if kind not in _HEAVY:
            self._cheap_groups[id] = None
        return id

    def feed_constants(self, network_input: str) -> None:
        """Gives each weight or constant node an input that is available where the node is used.

        The node needs that input only to learn the batch size.
        """
        for place, node in enumerate(self.nodes):
            if node["inputs"]:
                continue
            following = {node["id"]: None}
            for later in self.nodes[place + 1 :]:
                if any(ref in following for ref in later["inputs"]):
                    beside = [ref for ref in later["inputs"] if ref not in self._input_free]
                    if beside:
                        node["inputs"] = beside[:1]
                        self.groups |= dict.fromkeys(following, self.groups[later["id"]])
                        break
                    following[later["id"]] = None
            node["inputs"] = node["inputs"] or [network_input]


# Node ids use the names of Python's operators.
_ID_NAMES = {"div": "truediv", "rsub": "sub", "rdiv": "truediv", "rpow": "pow"}


def config_of(id: str, module: nn.Module) -> dict[str, Any]:
    """Returns a module's settings under the catalogue's keys, which are the same as torch's.

    Raises:
        SpecError: the module has a setting that the catalogue does not support.
    """
    kind = type(module).__name__
    keys = [key.name for key in COMPONENTS[kind].keys]
    config = {key: plain(getattr(module, key)) for key in keys if hasattr(module, key)}
    if "bias" in keys:  # the module's attribute is the bias tensor, not a flag
        bias = getattr(module, "bias", getattr(module, "in_proj_bias", None))
        config["bias"] = bias is not None and bias is not False
    if isinstance(config.get("padding"), str):
        config["padding"] = _padding(id, module)
    if isinstance(config.get("scale_factor"), int | float):
        config["scale_factor"] = [config["scale_factor"]]
    if getattr(module, "proj_size", 0):
        raise SpecError(f"layer {id}: {kind} with proj_size is not supported: leave it out")
    for name, parameter in inspect.signature(type(module).__init__).parameters.items():
        if name in config and config[name] is None and parameter.default is not None:
            raise SpecError(f"layer {id}: {kind} with {name}=None is not supported")
        if name in ("self", *keys, *_IGNORED_ARGUMENTS) or parameter.default is parameter.empty:
            continue
        value = getattr(module, name, parameter.default)
        if isinstance(value, Tensor) or (name == "bias" and config.get("affine") is False):
            continue
        if value is not parameter.default and value != parameter.default:
            raise SpecError(f"layer {id}: {kind} with {name}={value!r} is not supported")
    return {key: value for key, value in config.items() if value is not None}


def _padding(id: str, module: Any) -> list[int]:
    """Converts a convolution's padding "same" or "valid" to numbers."""
    if module.padding == "valid":
        return [0] * len(module.kernel_size)
    around = [
        dilation * (size - 1)
        for dilation, size in zip(module.dilation, module.kernel_size, strict=True)
    ]
    if any(length % 2 for length in around):
        raise SpecError(
            f"layer {id}: padding='same' of an even kernel_size is not supported: use an odd one"
        )
    return [length // 2 for length in around]


def unsupported(call: Call, what: str, instead: str) -> SpecError:
    """Builds the error for an unsupported call: its location, the problem and the alternative."""
    return SpecError(f"{call.place}: {what}: {instead}")


def misplaced_batch(call: Call, what: str) -> SpecError:
    """Builds the error for a call that moves the batch dimension, or mixes it with another."""
    return unsupported(call, what, "keep the batch as dimension 0")


def check_batch_first(call: Call, x: Ref) -> None:
    """Raises SpecError unless the forward sees exactly the batch as dimension 0."""
    if not x.is_plain:
        raise misplaced_batch(call, "dimension 0 of its input is not the batch")


def plain(value: object) -> object:
    """Converts a tuple to a list, as in a spec."""
    return list(value) if isinstance(value, tuple | torch.Size) else value


def number_in(value: Any) -> float | None:
    """Returns a Python number or a scalar tensor as a float, and anything else as None."""
    is_scalar = isinstance(value, int | float) or (isinstance(value, Tensor) and not value.ndim)
    return float(value) if is_scalar else None


def power_of_two(number: float) -> bool:
    """Whether dividing by `number` is bit-identical to multiplying by its reciprocal."""
    return math.isfinite(number) and abs(math.frexp(number)[0]) == 0.5
