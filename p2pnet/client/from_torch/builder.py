"""Collects the nodes of a recorded model: their names, groups and shared weights.

A node has the batch as its first dimension. A forward may see its output otherwise (`Ref`): with
the batch elsewhere, as after `x.transpose(0, 1)`, with a part of each sample counted as batch, as
after `x.view(B * T, C)`, or without a batch, as what it computes of weights alone.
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

from p2pnet.client.from_torch.recording import Call
from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.functions import CONSTANT_BYTES_MAX, DATA_CHARS_MAX, pack_constant

# Constructor arguments that do not affect results.
_NO_MATTER = ("device", "dtype", "inplace", "batch_first", "_weight", "_freeze")
# Components worth their own host; others share the group of their input.
_HEAVY = (
    "Linear", "Conv1d", "Conv2d", "ConvTranspose2d", "Embedding", "MultiheadAttention",
    "MaskedAttention", "LSTM", "GRU",
)  # fmt: skip
_WHOLE_MAX = 2**24  # beyond it float32 has not all whole numbers


@dataclass(frozen=True, slots=True)
class Ref:
    """The output of a node, or a network input.

    Attributes:
        shape: of one sample.
        at: the place of the batch among the dimensions that the forward sees; None: it has none.
        fold: the forward sees a sample's first dimension as a part of the batch.
    """

    id: str
    shape: tuple[int, ...]
    at: int | None = 0
    fold: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether the forward sees it as it is."""
        return self.at == 0 and not self.fold

    @property
    def ndim(self) -> int:
        """How many dimensions the forward sees."""
        return len(self.shape) - self.fold + (self.at is not None)


@dataclass(frozen=True, slots=True)
class Weight:
    """A parameter that a forward uses itself, or the first part of one, with its call."""

    name: str
    value: Tensor
    call: Call


@dataclass(frozen=True, slots=True)
class Places:
    """An Embedding of constant places, perhaps of a sequence to which it will be added."""

    id: str
    config: dict[str, object]
    call: Call
    given: Tensor


@dataclass(frozen=True, slots=True)
class Parts:
    """The result of a chunk or split: parts of a tensor along a dimension."""

    whole: Ref
    dim: int
    sizes: tuple[int, ...]
    drop: bool = False  # the dimension, as unbind does


@dataclass(slots=True)
class Builder:
    """Collects nodes while a recording is gone through; operations add theirs through it."""

    model: nn.Module  # the copy that ran
    batch: int  # samples in the recorded batch
    fuse: bool
    tokens: frozenset[str] = frozenset()  # network inputs that are integers
    paths: frozenset[str] = field(init=False)  # of modules
    nodes: list[dict[str, Any]] = field(default_factory=list)
    values: dict[Call, Any] = field(default_factory=dict)
    groups: dict[str, str] = field(default_factory=dict)  # by node
    _names: dict[str, None] = field(default_factory=dict)
    _cheap_alone: dict[str, None] = field(default_factory=dict)  # groups without _HEAVY nodes
    _first: dict[int, str] = field(default_factory=dict)  # id of a used module -> its name
    _loose: dict[str, None] = field(default_factory=dict)  # nodes that depend on no input
    _weights: dict[str, Ref] = field(default_factory=dict)  # used alone, by name

    def __post_init__(self) -> None:
        self._names = {name: None for name, _ in self.model.named_modules() if name}
        self.paths = frozenset(self._names)

    def add(
        self,
        id: str,
        type: str,
        config: Mapping[str, object],
        inputs: Sequence[Ref],
        shape: Sequence[int],
        tied: str = "",
        like: Ref | None = None,
    ) -> Ref:
        """Adds a node; returns its output, which the forward sees like `like`."""
        node: dict[str, Any] = {
            "id": id,
            "type": type,
            "config": dict(config),
            "inputs": [ref.id for ref in inputs],
        }
        if tied:
            node["tied"] = tied
        takes = COMPONENTS[type]
        if not (takes.whole or takes.mixed):
            node["inputs"] = [self._as_numbers(ref) for ref in inputs]
        if all(ref.id in self._loose for ref in inputs):
            self._loose[id] = None
        self.nodes.append(node)
        group = self.groups.get(tied, "") if tied else self._group(id, type, inputs)
        self.groups[id] = group
        if like is not None:
            return replace(like, id=id, shape=tuple(shape))
        return Ref(id, tuple(shape))

    def _as_numbers(self, x: Ref) -> str:
        """The id of an input's numbers, for what takes no integers."""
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
        config: Mapping[str, object],
        inputs: Sequence[Any],
        like: Ref | None = None,
    ) -> Ref:
        """Adds a component for a function in a forward, under a free id.

        `like`: how the forward sees the result; by default like the first input.
        """
        refs = [self.ref(call, value) for value in inputs]
        name = self.free_id(call, _SHOWN.get(call.name, call.name).rstrip("_0123456789"))
        seen = like or refs[0]
        return self.add(name, kind, config, refs, self.sample(call, seen), like=seen)

    def function(
        self,
        call: Call,
        name: str,
        inputs: Sequence[Any],
        like: Ref | None = None,
        **config: object,
    ) -> Ref:
        """Adds one of the catalogue's functions; see `emit`."""
        return self.emit(call, "Function", {"function": name, **config}, inputs, like)

    def narrow(
        self, call: Call, x: Ref, dim: int, start: int, length: int, name: str = "part"
    ) -> Ref:
        """Adds a node for a stretch of an output's dimension."""
        place = dim % (1 + len(x.shape)) - 1
        shape = (*x.shape[:place], length, *x.shape[place + 1 :])
        config = {"dim": dim, "start": start, "length": length}
        return self.add(self.free_id(call, name), "Narrow", config, [x], shape, like=x)

    def free_id(self, call: Call, name: str) -> str:
        """A free id for an operation in a forward: the module's path and the operation's name."""
        wanted = f"{call.path}.{name}" if call.path else name
        wanted = re.sub(r"[^A-Za-z0-9_.-]", "_", wanted)[-56:].lstrip(".")
        found, number = wanted, 1
        while found in self._names:
            found, number = f"{wanted}_{number}", number + 1
        self._names[found] = None
        return found

    def sample(self, call: Call, seen: Ref) -> tuple[int, ...]:
        """The shape of a sample of a call's result, if the forward sees it like `seen`.

        Raises:
            SpecError: the batch is not where it should be.
        """
        shape = call.value.shape if isinstance(call.value, Tensor) else ()
        if seen.at is None:
            return tuple(shape)
        batch = shape[seen.at] if seen.at < len(shape) else 0
        if not batch or batch % self.batch or (batch != self.batch and not seen.fold):
            raise unsupported(
                call, "dimension 0 of its output is not the batch", "keep the batch as dimension 0"
            )
        folded = (batch // self.batch,) if seen.fold else ()
        return (*folded, *shape[: seen.at], *shape[seen.at + 1 :])

    def dim(self, call: Call, x: Ref, dim: int) -> int:
        """The dimension of a node's output for one that the forward sees."""
        if x.is_plain:
            return dim  # as it is written; 0 is refused later
        place = dim % x.ndim
        if place == x.at:
            raise unsupported(call, "it works on the batch", "use another dimension")
        return 1 + x.fold + place - (x.at is not None and place > x.at)

    # What is no output of a node yet

    def ref(self, call: Call, value: Any) -> Ref:
        """The output of a node for anything that an operation is given."""
        if isinstance(value, Ref):
            return value
        if isinstance(value, Weight):
            return self._alone(value)
        if isinstance(value, Places):
            return self.lookup(value.call, value.id, value.config, value.given)
        if isinstance(value, bool | int | float):
            value = torch.tensor(float(value))
        if isinstance(value, Tensor):
            return self.constant(call, value)
        raise unsupported(
            call, f"{_article(value)} is not the output of a layer", "use tensors and numbers"
        )

    def constant(self, call: Call, value: Tensor, seen: Ref | None = None) -> Ref:
        """A node with constant numbers, of a sample if `seen` says how the forward sees it."""
        if value.dtype == torch.int64 and value.numel() and value.abs().max() > _WHOLE_MAX:
            raise unsupported(call, "its whole numbers are too large", "use smaller ones")
        if seen is None:
            per_sample = value.ndim > 1 and len(value) == self.batch
            if per_sample and bool((value == value[0]).all()):
                value, seen = value[0], Ref("", ())
        data = np.ascontiguousarray(value.detach().float().numpy(), "<f4").tobytes()
        config = {"shape": list(value.shape), "data": pack_constant(data)}
        if len(data) > CONSTANT_BYTES_MAX or len(str(config["data"])) > DATA_CHARS_MAX:
            raise unsupported(
                call, f"a constant of {len(data) >> 10} KiB is too large", "make it an input"
            )
        id = self.free_id(call, "constant")
        return self.add(id, "Constant", config, [], value.shape, like=seen or Ref("", (), None))

    def _alone(self, weight: Weight) -> Ref:
        """A weight, the same for each sample."""
        whole = self.whole(weight)
        if weight.name not in self._weights:
            self._weights[weight.name] = self.parameter(weight, [], tuple(whole.shape), None)
        found = self._weights[weight.name]
        for dim, length in enumerate(weight.value.shape):
            if length != found.shape[dim]:
                found = self.narrow(weight.call, found, dim + 1, 0, length)
        return found

    def whole(self, weight: Weight) -> Tensor:
        """The whole parameter, of which the forward may use only the first part."""
        value: Any = self.model
        for part in weight.name.split("."):
            value = getattr(value, part)
        assert isinstance(value, Tensor)
        return value

    def parameter(
        self,
        weight: Weight,
        inputs: Sequence[Ref],
        shape: tuple[int, ...],
        at: int | None,
        function: str = "",
        batched: bool = False,
    ) -> Ref:
        """A node for a weight that a forward uses itself, by a function with its input if given.

        `batched`: without its first dimension, of length 1.
        """
        if weight.name in self.groups:
            raise SpecError(
                f"{weight.name} is used in several ways, which is not supported: use two weights"
            )
        config: dict[str, object] = {"shape": list(self.whole(weight).shape[batched:])}
        if batched:
            config["kept_as"] = "batched parameter"
        if function:
            config["function"] = function
        kind = "Weighted" if function else "Parameter"
        return self.add(weight.name, kind, config, inputs, shape, like=Ref("", (), at))

    def lookup(self, call: Call, id: str, config: Mapping[str, object], places: Any) -> Ref:
        """An Embedding of places that the forward has computed, or that are constant."""
        given = self.ref(call, places)
        shape = (*given.shape, int(str(config["embedding_dim"])))
        return self.add(id, "Lookup", config, [given], shape, like=given)

    # Modules

    def layer(
        self, name: str, module: nn.Module, inputs: Sequence[Ref], shape: Sequence[int]
    ) -> Ref:
        """Adds a module of the catalogue as a node."""
        name = self.use_id(name, module)
        kind = type(module).__name__
        weight: Any = getattr(module, "weight", None)
        if kind == "Linear" and self.home(weight) is not None:
            if getattr(module, "bias", None) is not None:
                raise SpecError(f"layer {name} shares the weight of an Embedding: write bias=False")
            return self.tied(name, weight, inputs, shape)
        return self.add(name, kind, config_of(name, module), inputs, shape, like=inputs[0])

    def tied(
        self,
        name: str,
        weight: object,
        inputs: Sequence[Ref],
        shape: Sequence[int],
        kept_as: str = "module",
    ) -> Ref:
        """Adds a TiedLinear, which shares the weight of an Embedding."""
        home = self.home(weight) or ""
        return self.add(name, "TiedLinear", {"kept_as": kept_as}, inputs, shape, tied=home)

    def home(self, weight: object) -> str | None:
        """The name of the Embedding with this weight, or None."""
        for name, module in self.model.named_modules():
            if isinstance(module, nn.Embedding) and module.weight is weight:
                return str(name)
        return None

    def use_id(self, name: str, module: nn.Module) -> str:
        """A unique name for each use of a module: one of its own names, or a new one."""
        if id(module) not in self._first:
            self._first[id(module)] = name
            return name
        known = self._first[id(module)]
        used = {node["id"] for node in self.nodes}
        aliases = [
            alias
            for alias, one in self.model.named_modules(remove_duplicate=False)
            if one is module and alias not in used
        ]
        again = aliases[0] if aliases else ""
        if any(True for _ in module.parameters()) or any(True for _ in module.buffers()):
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
        """Cheap components join the group of their latest input: a hop would take longer."""
        taken = {ref.id: None for ref in inputs if ref.id not in self._loose}
        before = next((node for node in reversed(self.nodes[:-1]) if node["id"] in taken), None)
        group = self.groups[before["id"]] if before else ""
        if group and (kind not in _HEAVY or group in self._cheap_alone):
            if kind in _HEAVY:
                del self._cheap_alone[group]
            return group
        if kind not in _HEAVY:
            self._cheap_alone[id] = None
        return id

    def feed_constants(self, network_input: str) -> None:
        """Has each weight or constant take something that is there where it is used.

        It needs that only to know how large a batch is.
        """
        for place, node in enumerate(self.nodes):
            if node["inputs"]:
                continue
            following = {node["id"]: None}
            for later in self.nodes[place + 1 :]:
                if any(ref in following for ref in later["inputs"]):
                    beside = [ref for ref in later["inputs"] if ref not in self._loose]
                    if beside:
                        node["inputs"] = beside[:1]
                        self.groups |= dict.fromkeys(following, self.groups[later["id"]])
                        break
                    following[later["id"]] = None
            node["inputs"] = node["inputs"] or [network_input]


# Operators as people write them, whose names ids have.
_SHOWN = {"div": "truediv", "rsub": "sub", "rdiv": "truediv", "rpow": "pow"}


def config_of(id: str, module: nn.Module) -> dict[str, Any]:
    """A module's settings by the catalogue's keys, which are torch's.

    Raises:
        SpecError: it has a setting that the catalogue does not support.
    """
    kind = type(module).__name__
    keys = [key.name for key in COMPONENTS[kind].keys]
    config = {key: plain(getattr(module, key)) for key in keys if hasattr(module, key)}
    if "bias" in keys:  # a layer's attribute is the tensor itself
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
        if name in ("self", *keys, *_NO_MATTER) or parameter.default is parameter.empty:
            continue
        value = getattr(module, name, parameter.default)
        if isinstance(value, Tensor) or (name == "bias" and config.get("affine") is False):
            continue
        if value is not parameter.default and value != parameter.default:
            raise SpecError(f"layer {id}: {kind} with {name}={value!r} is not supported")
    return {key: value for key, value in config.items() if value is not None}


def _padding(id: str, module: Any) -> list[int]:
    """In numbers what a convolution calls "same" or "valid"."""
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
    """The error for an operation: says where it is, what is wrong, and what to do."""
    return SpecError(f"{call.place}: {what}: {instead}")


def is_batch_first(call: Call, x: Ref) -> None:
    """Raises SpecError unless the forward sees the batch as dimension 0, and only that."""
    if not x.is_plain:
        raise unsupported(
            call, "dimension 0 of its input is not the batch", "keep the batch as dimension 0"
        )


def plain(value: object) -> object:
    """Converts a tuple to a list, as in a spec."""
    return list(value) if isinstance(value, tuple | torch.Size) else value


def number_in(value: Any) -> float | None:
    """The number that a value is, also as a tensor with one; None if it is something else."""
    if isinstance(value, bool | int | float):
        return float(value)
    if isinstance(value, Tensor) and value.numel() == 1 and not value.ndim:
        return float(value)
    return None


def _article(value: object) -> str:
    return f"a {type(value).__name__}"


def power_of_two(number: float) -> bool:
    """Whether dividing by it is the same as multiplying by its reciprocal, to the bit."""
    return math.isfinite(number) and abs(math.frexp(number)[0]) == 0.5
