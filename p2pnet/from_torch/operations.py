"""Maps traced calls to components of the catalogue.

Each mapping is exact: the component's result is bit-identical. Any other operation raises an error
that gives its location and an alternative.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from p2pnet.from_torch import arithmetic, reshaping
from p2pnet.from_torch.arguments import ALIASES, Arguments
from p2pnet.from_torch.arithmetic import RandomMask, broadcast
from p2pnet.from_torch.attention_calls import attention, encoder, encoder_layer, product
from p2pnet.from_torch.builder import (
    Builder,
    ConstantLookup,
    Ref,
    Split,
    Weight,
    check_batch_first,
    plain,
    unsupported,
)
from p2pnet.from_torch.layer_calls import (
    ELEMENTWISE,
    FUNCTIONAL,
    USE_PLAIN_LAYER,
    module_call,
)
from p2pnet.from_torch.recording import Call, flat, replaced
from p2pnet.from_torch.reshaping import aligned
from p2pnet.graph.catalogue.components import COMPONENTS, find_component
from p2pnet.graph.catalogue.functions import COMPARISONS, FUNCTIONS

# Functions that match a component, with their arguments as its settings.
_POOLS = {
    "max_pool1d": "MaxPool1d", "max_pool2d": "MaxPool2d", "avg_pool1d": "AvgPool1d",
    "avg_pool2d": "AvgPool2d", "adaptive_avg_pool1d": "AdaptiveAvgPool1d",
    "adaptive_avg_pool2d": "AdaptiveAvgPool2d", "adaptive_max_pool2d": "AdaptiveMaxPool2d",
}  # fmt: skip


def _settings(kind: str) -> tuple[str, ...]:
    return tuple(key.name for key in COMPONENTS[kind].keys)


def _component(builder: Builder, call: Call, given: Arguments) -> Any:
    kind = (ELEMENTWISE | _POOLS)[call.name]
    x = builder.ref(call, given["x"])
    if call.name in _POOLS:
        check_batch_first(call, x)
    return builder.emit(call, kind, given.settings(*_settings(kind)), [x])


def _function(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts one of `FUNCTIONS` whose arguments are all tensors."""
    name, other = given.function, given.get("other")
    values = [given["x"], *given.rest[: FUNCTIONS[name].inputs - 1]]
    return broadcast(builder, call, name, values if other is None else [*values, other])


def _matmul(builder: Builder, call: Call, given: Arguments) -> Any:
    one, other = given["x"], given.operand("other")
    is_matrix = isinstance(other, Weight) and other.value.ndim == 2 and other.call.users == 1
    if isinstance(one, Ref) and one.is_plain and is_matrix:
        return builder.parameter(other, [one], builder.sample(call, one), 0, "matmul")
    refs = aligned(builder, call, [one, other])
    if any(ref.ndim < 2 or ref.at in (ref.ndim - 1, ref.ndim - 2) for ref in refs):
        raise unsupported(call, "a product over the batch", "use nn.Linear")
    return builder.function(call, "matmul", refs)


def _reduction(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a reduction, such as a sum, over one or more dimensions."""
    dims, keep = _dims(call, given), bool(given.get("keepdim", False))
    x, name = builder.ref(call, given["x"]), given.function
    if name == "mean":
        places = [builder.dim(call, x, dim) for dim in dims]
        layout = x if keep else _without(x, dims)
        return builder.emit(call, "Mean", {"dim": places, "keepdim": keep}, [x], layout)
    layout, power = _without(x, dims), [float(given.get("p", 2.0))] if name == "norm" else []
    flat, dim = _merged_dims(builder, call, x, sorted(dim % x.ndim for dim in dims))
    shape = (*flat.shape[: dim - 1], *flat.shape[dim:])
    config = {"function": name, "dim": dim, "values": power}
    id = builder.free_id(call, call.name)
    found = builder.add(id, "Function", config, [flat], shape, like=layout)
    if keep:
        wanted = builder.sample(call, x)
        id = builder.free_id(call, "kept")
        found = builder.add(id, "Reshape", {"shape": list(wanted)}, [found], wanted, like=x)
    return (found, None) if call.name in ("max", "min") else found


def _merged_dims(builder: Builder, call: Call, x: Ref, dims: Sequence[int]) -> tuple[Ref, int]:
    """Merges adjacent dimensions, as torch reductions do. Returns the result and its index."""
    places = [builder.dim(call, x, dim) for dim in dims]
    first, length = places[0], len(places)
    if len(places) == 1:
        return x, first
    if places != list(range(first, first + length)):
        raise unsupported(
            call, f"{call.name} over non-adjacent dimensions", "reduce them one after the other"
        )
    end = first - 1 + length
    one = (*x.shape[: first - 1], math.prod(x.shape[first - 1 : end]), *x.shape[end:])
    return builder.step(call, "together", "Reshape", {"shape": list(one)}, x, one), first


def _dims(call: Call, given: Arguments) -> list[int]:
    dim = given.get("dim")
    if dim is None:
        raise unsupported(
            call, f"{call.name} over the whole batch", "name the dimensions, except 0"
        )
    return [dim] if isinstance(dim, int) else list(dim)


def _without(x: Ref, dims: Sequence[int]) -> Ref:
    """Returns the layout that the forward sees after these dimensions are removed."""
    if x.at is None:
        return x
    return replace(x, at=x.at - sum(dim % x.ndim < x.at for dim in dims))


def _along(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts one of `FUNCTIONS` that works along a dimension, and keeps the shape."""
    x, name = builder.ref(call, given["x"]), given.function
    scalars = [key for key in _ARGUMENTS[name] if key not in ("x", "dim")]
    numbers = [given.get(key, 2.0 if key == "p" else 1e-12) for key in scalars]
    dims = given.get("dim", 1 if name == "normalize" else None)
    sizes = list(numbers[0]) if numbers and isinstance(numbers[0], tuple | list) else numbers
    for place, dim in enumerate([dims] if isinstance(dims, int) else _dims(call, given)):
        own = list(map(float, sizes if name == "normalize" else sizes[place : place + 1]))
        x = builder.function(call, name, [x], dim=builder.dim(call, x, dim), values=own)
    return x


def _pad(builder: Builder, call: Call, given: Arguments) -> Any:
    x, around = builder.ref(call, given["x"]), given["pad"]
    if given.get("mode", "constant") != "constant":
        raise unsupported(call, "a padding that is not constant", "pad with 0")
    value = float(given.get("value") or 0.0)
    for place in range(0, len(around), 2):
        before, after = around[place : place + 2]
        if before or after:
            dim = builder.dim(call, x, x.ndim - 1 - place // 2)
            at = dim - 1
            shape = (*x.shape[:at], x.shape[at] + before + after, *x.shape[at + 1 :])
            numbers = [float(before), float(after), value]
            config = {"function": "pad", "dim": dim, "values": numbers}
            x = builder.step(call, "pad", "Function", config, x, shape)
    return x


def softmax(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a softmax. Without `dim`, torch uses 1, or 0 for tensors with 1 or 3 dimensions."""
    x, dim = builder.ref(call, given["x"]), given.get("dim")
    if dim is None:
        if len(x.shape) in (0, 2):
            raise unsupported(
                call, "a softmax without dim, which is over the batch here", "write dim=-1"
            )
        dim = 1
    kind = "LogSoftmax" if call.name.startswith("log") else "Softmax"
    return builder.emit(call, kind, {"dim": builder.dim(call, x, dim)}, [x])


def _dropout(builder: Builder, call: Call, given: Arguments) -> Any:
    share, training = float(given.get("p", 0.5)), given.get("training", True)
    if not training:
        return given["x"]
    return builder.emit(call, "Dropout", {"p": share}, [given["x"]])


def _interpolate(builder: Builder, call: Call, given: Arguments) -> Any:
    size, scale = given.get("size"), given.get("scale_factor")
    config: dict[str, Any] = {"mode": given.get("mode", "nearest")}
    if size is not None:
        config["size"] = plain(size)
    else:
        factors = [scale] if isinstance(scale, int | float) else scale
        config["scale_factor"] = list(map(float, factors))
    if given.get("align_corners"):
        config["align_corners"] = True
    x = builder.ref(call, given["x"])
    if x.at is not None or x.shape[:1] != (1,):
        return builder.emit(call, "Upsample", config, [x])
    # The input depends only on weights, such as an image's positional embedding, so its dimension 0
    # is not the batch.
    shape = tuple(call.value.shape)
    image = reshaping.reshaped(builder, call, x, x.shape[1:], x)
    larger = builder.step(call, "interpolated", "Upsample", config, image, shape[1:])
    return reshaping.reshaped(builder, call, larger, shape, x)


def apply_operation(builder: Builder, call: Call) -> Any:
    """Converts a traced call. Returns its value, which is usually the `Ref` of a new node.

    Raises:
        SpecError: the operation is not supported.
    """
    if call.kind == "weight":
        return Weight(call.name, call.value, call)
    args, kwargs = replaced(
        (call.args, call.kwargs), lambda arg: builder.values[arg] if isinstance(arg, Call) else arg
    )
    if call.kind == "item":
        return reshaping.item(builder, call)
    name = ALIASES.get(call.name, call.name)
    if call.is_random:
        if name == "bernoulli" and call.value.numel() == len(call.value) == builder.batch:
            return RandomMask(float(args[1] if len(args) > 1 else kwargs["p"]))
        raise unsupported(
            call, "random numbers", "use nn.Dropout, or turn them off in the settings"
        )
    taken = (Ref, Weight, ConstantLookup, Split, RandomMask)
    if not any(isinstance(value, taken) for value in flat((args, kwargs))):
        if call.kind != "module":
            return call.value  # depends only on constants
    elif call.context and call.value.is_floating_point():
        raise unsupported(
            call,
            f"it runs under {call.context}",
            "remove that, since a network trains everything in float32",
        )
    if call.kind == "module":
        module: Any = builder.model.get_submodule(call.name)
        kind = type(module).__name__
        if kind == "MultiheadAttention":
            return attention(builder, call, module, args, kwargs)
        if kind == "TransformerEncoderLayer":
            return encoder_layer(builder, call, call.name, module, args, kwargs)
        if kind == "TransformerEncoder":
            return encoder(builder, call, module, args, kwargs)
        if kind == "Softmax" and module.dim is None:
            return softmax(builder, call, Arguments("softmax", None, args[:1], {}))
        return module_call(builder, call, module, args, kwargs)
    given = Arguments(name, _ARGUMENTS.get(name), args, kwargs)
    if name in FUNCTIONAL:
        return FUNCTIONAL[name](builder, call, given)
    if name in _OPERATIONS:
        found = _OPERATIONS[name](builder, call, given)
        if name not in _BY_VALUE and (argument := given.unread()):
            raise unsupported(call, f"{name} with {argument}", "leave that argument out")
        return found
    _check_layer(builder, call)
    raise unsupported(call, f"{call.name} is not in the catalogue", _advice(name))


def _check_layer(builder: Builder, call: Call) -> None:
    """Raises a SpecError that names the layer, if the call is inside an unsupported torch layer."""
    if ".parametrizations." in call.path:
        raise unsupported(call, "weights that are computed", USE_PLAIN_LAYER)
    if call.path:
        module = builder.model.get_submodule(call.path)
        if type(module).__module__.startswith("torch.nn"):
            find_component(f"layer {call.path}", type(module).__name__)


_REDUCTIONS = ("mean", "sum", "amax", "amin", "max", "min", "logsumexp")
# The names of positional arguments.
_ARGUMENTS: dict[str, tuple[str, ...]] = {
    **{name: ("x", *_settings(kind), "inplace") for name, kind in ELEMENTWISE.items()},
    **{name: ("x", *_settings(kind)) for name, kind in _POOLS.items()},
    **dict.fromkeys(("softmax", "log_softmax", "cumsum", "flip", "unbind"), ("x", "dim")),
    "flatten": ("x", "start_dim", "end_dim"),
    **dict.fromkeys(_REDUCTIONS, ("x", "dim", "keepdim")),
    "norm": ("x", "p", "dim", "keepdim"),
    "normalize": ("x", "p", "dim", "eps"),
    "roll": ("x", "shifts", "dim"),
    "pad": ("x", "pad", "mode", "value"),
    "dropout": ("x", "p", "training"),
    "transpose": ("x", "dim0", "dim1"),
    **dict.fromkeys(("cat", "stack"), ("tensors", "dim")),
    "chunk": ("x", "chunks", "dim"),
    "split": ("x", "sizes", "dim"),
    "interpolate": (
        "x", "size", "scale_factor", "mode", "align_corners", "recompute_scale_factor", "antialias",
    ),
    "linear": ("x", "weight", "bias"),
    "embedding": ("x", "weight", "padding_idx"),
    **dict.fromkeys(
        ("conv1d", "conv2d"), ("x", "weight", "bias", "stride", "padding", "dilation", "groups")
    ),
    "layer_norm": ("x", "normalized_shape", "weight", "bias", "eps"),
    "rms_norm": ("x", "normalized_shape", "weight", "eps"),
    "group_norm": ("x", "num_groups", "weight", "bias", "eps"),
    "batch_norm": (
        "x", "running_mean", "running_var", "weight", "bias", "training", "momentum", "eps",
    ),
    "scaled_dot_product_attention": (
        "query", "key", "value", "attn_mask", "dropout_p", "is_causal", "scale", "enable_gqa",
    ),
}  # fmt: skip
# For these, the shape of the traced result fully describes the operation.
_RESHAPES = (
    "view", "reshape", "unflatten", "squeeze", "unsqueeze", "view_as", "reshape_as", "ravel",
)  # fmt: skip
_CONVERTS = ("float", "to", "type_as", "bool", "int", "long", "type", "half", "double", "bfloat16")
_BY_VALUE = (
    "gather", *_RESHAPES, *_CONVERTS, "chunk", "split", "contiguous", "expand", "expand_as",
    "repeat",
)  # fmt: skip


_OPERATIONS: dict[str, Callable[[Builder, Call, Arguments], Any]] = {
    # The general conversion, which the entries below override for add, matmul and so on.
    **{name: _function for name, kind in FUNCTIONS.items() if not (kind.values or kind.dim)},
    "add": arithmetic.add,
    "sub": arithmetic.sub,
    "mul": arithmetic.mul,
    "div": arithmetic.div,
    "neg": arithmetic.neg,
    "pow": arithmetic.power,
    "square": lambda builder, call, given: builder.function(
        call, "power", [given["x"]], values=[2.0]
    ),
    "clamp": arithmetic.clamp,
    "clamp_min": arithmetic.clamp,
    "matmul": _matmul,
    **dict.fromkeys(COMPARISONS, arithmetic.compare),
    "invert": arithmetic.invert,
    "and": arithmetic.both,
    "or": arithmetic.both,
    "where": arithmetic.where,
    "gather": arithmetic.gather,
    "masked_fill": arithmetic.masked_fill,
    **dict.fromkeys((*ELEMENTWISE, *_POOLS), _component),
    "softmax": softmax,
    "log_softmax": softmax,
    "dropout": _dropout,
    "cat": reshaping.cat,
    "stack": reshaping.stack,
    "flatten": reshaping.flatten,
    **dict.fromkeys(_RESHAPES, reshaping.reshape),
    **dict.fromkeys(("expand", "expand_as", "repeat", "broadcast_to"), reshaping.expand),
    **dict.fromkeys(("transpose", "mT", "T", "t"), reshaping.transpose),
    "permute": reshaping.permute,
    "getitem": reshaping.getitem,
    **dict.fromkeys(("chunk", "split", "unbind"), reshaping.split),
    **dict.fromkeys((*_REDUCTIONS, "norm"), _reduction),
    **dict.fromkeys(("cumsum", "flip", "roll", "normalize"), _along),
    "pad": _pad,
    "interpolate": _interpolate,
    "scaled_dot_product_attention": product,
    **dict.fromkeys(("contiguous", "clone"), lambda builder, call, given: given["x"]),
    **dict.fromkeys(_CONVERTS, arithmetic.convert),
}


def _advice(name: str) -> str:
    if name in ("einsum", "baddbmm", "addmm"):
        return "write it with torch.matmul, or use nn.Linear"
    if name == "weight_norm":
        return "use the layer of torch.nn, which has its own weights"
    if name == "setitem":
        return "use torch.cat or torch.where instead of changing a part of a tensor"
    if name in ("detach", "data"):
        return "leave it out: everything is trained, except whole layers with requires_grad=False"
    return "write it with layers of torch.nn, arithmetic, matmul, reductions and reshaping"
