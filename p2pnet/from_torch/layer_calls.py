"""Converts layer calls to components: torch modules, and functional calls with their weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

from p2pnet.from_torch.arguments import Arguments
from p2pnet.from_torch.builder import (
    Builder,
    ConstantLookup,
    Ref,
    Weight,
    check_batch_first,
    config_of,
    plain,
    unsupported,
)
from p2pnet.from_torch.recording import Call
from p2pnet.from_torch.reshaping import RecurrentResult
from p2pnet.graph.catalogue.components import COMPONENTS

# Elementwise functions, and the component for each.
ELEMENTWISE = {
    "relu": "ReLU", "relu6": "ReLU6", "silu": "SiLU", "mish": "Mish", "selu": "SELU",
    "hardswish": "Hardswish", "hardsigmoid": "Hardsigmoid", "logsigmoid": "LogSigmoid",
    "gelu": "GELU", "leaky_relu": "LeakyReLU", "elu": "ELU", "softplus": "Softplus",
    "hardtanh": "Hardtanh", "tanh": "Tanh", "sigmoid": "Sigmoid",
}  # fmt: skip
# Layers that act only on the trailing dimensions.
_TRAILING_DIM_LAYERS = ("Linear", "LayerNorm", "RMSNorm")
_NORMS = {"layer_norm": "LayerNorm", "rms_norm": "RMSNorm", "group_norm": "GroupNorm"}
USE_PLAIN_LAYER = (
    "use a layer of torch.nn with its own weights; if it has parametrizations, remove them with "
    "torch.nn.utils.parametrize.remove_parametrizations(layer, 'weight')"
)


def module_call(builder: Builder, call: Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    """Adds the component for a module call, and returns its result."""
    kind, path = type(module).__name__, call.name
    given = [value for value in (*args, *kwargs.values()) if value is not None]
    if len(given) != 1:
        raise unsupported(call, f"{kind} takes one tensor of the network", "pass nothing else")
    if isinstance(module, nn.Embedding):
        return _embedding_module(builder, call, module, given[0])
    x = builder.ref(call, given[0])
    if kind == "Identity":
        return x
    if isinstance(module, nn.RNNBase):
        return _recurrent(builder, call, module, x)
    if kind in _TRAILING_DIM_LAYERS:
        weight: Any = getattr(module, "normalized_shape", (0,))
        if x.at is not None and x.at >= x.ndim - len(weight):
            raise unsupported(call, f"{kind} works on the batch", "keep it as dimension 0")
    elif COMPONENTS[kind].keys and kind not in (*ELEMENTWISE.values(), "Dropout"):
        check_batch_first(call, x)
    return builder.layer(path, module, [x], builder.sample(call, x))


def _embedding_module(builder: Builder, call: Call, module: nn.Embedding, indices: Any) -> Any:
    config = config_of(call.name, module)
    if isinstance(indices, Tensor):
        return ConstantLookup(builder.use_id(call.name, module), config, call, indices)
    if indices.id in builder.tokens:
        return builder.layer(call.name, module, [indices], builder.sample(call, indices))
    return builder.lookup(call, builder.use_id(call.name, module), config, indices)


def _recurrent(builder: Builder, call: Call, module: nn.RNNBase, x: Ref) -> RecurrentResult:
    if module.batch_first != (x.at == 0) or x.fold or len(x.shape) != 2:
        raise unsupported(
            call,
            f"batch_first={module.batch_first}, but the batch is dimension {x.at}",
            "use batch_first=True and samples of [tokens, values]",
        )
    directions = 1 + module.bidirectional
    shape = (x.shape[0], directions * module.hidden_size)
    output = builder.layer(call.name, module, [x], shape)
    return RecurrentResult(output, module.num_layers, directions, isinstance(module, nn.LSTM))


# Functional calls with weights


def _owning_layer(builder: Builder, call: Call, weights: Mapping[str, Any]) -> str:
    """Returns the path of the layer that owns exactly these weights, under torch's names."""
    paths = set()
    for key, value in weights.items():
        if value is None:
            continue
        name = value.name if isinstance(value, Weight) else _buffer_name(builder, value)
        path, _, last = name.rpartition(".")
        if last != key or not path or (isinstance(value, Weight) and value.call.kind != "weight"):
            raise unsupported(
                call, f"{call.name} with weights that are not a layer's", USE_PLAIN_LAYER
            )
        paths.add(path)
    if len(paths) > 1:
        raise unsupported(call, f"{call.name} with weights of several layers", USE_PLAIN_LAYER)
    if not paths:
        return builder.free_id(call, call.name)
    path = paths.pop()
    if path in builder.groups:
        raise unsupported(call, f"the weights of {path} are used again", "use a layer for each")
    return path


def _buffer_name(builder: Builder, tensor: object) -> str:
    found = (name for name, buffer in builder.model.named_buffers() if buffer is tensor)
    return next(found, "")


def _linear(builder: Builder, call: Call, given: Arguments) -> Ref:
    weight, bias = given.get("weight"), given.get("bias")
    x = builder.ref(call, given["x"])
    home = builder.home(builder.full(weight)) if isinstance(weight, Weight) else None
    if home is not None and bias is None:
        id, shape = builder.free_id(call, "linear"), builder.sample(call, x)
        return builder.add(id, "TiedLinear", {"kept_as": "function"}, [x], shape, tied=home)
    id = _owning_layer(builder, call, {"weight": weight, "bias": bias})
    if not isinstance(weight, Weight):
        raise unsupported(call, "a linear function with its own weights", USE_PLAIN_LAYER)
    n_out, n_in = weight.value.shape
    config = {"in_features": n_in, "out_features": n_out, "bias": bias is not None}
    return builder.add(id, "Linear", config, [x], builder.sample(call, x), like=x)


def _norm(builder: Builder, call: Call, given: Arguments) -> Ref:
    kind = _NORMS[given.function]
    weight, bias = given.get("weight"), given.get("bias")
    x, config = builder.ref(call, given["x"]), {}
    if kind == "GroupNorm":
        check_batch_first(call, x)
        config = {"num_groups": given["num_groups"], "num_channels": x.shape[0]}
        config["affine"] = weight is not None
    else:
        config = {"normalized_shape": plain(given["normalized_shape"])}
        config["elementwise_affine"] = weight is not None
        if kind == "LayerNorm":
            config["bias"] = bias is not None
    if given.get("eps") is not None:
        config["eps"] = given["eps"]
    elif kind != "RMSNorm":
        config["eps"] = 1e-5
    id = _owning_layer(builder, call, {"weight": weight, "bias": bias})
    return builder.add(id, kind, config, [x], builder.sample(call, x), like=x)


def _batch_norm(builder: Builder, call: Call, given: Arguments) -> Ref:
    x = builder.ref(call, given["x"])
    check_batch_first(call, x)
    keys = ("running_mean", "running_var", "weight", "bias")
    id = _owning_layer(builder, call, {key: given.get(key) for key in keys})
    module: Any = builder.model.get_submodule(id) if id in builder.paths else None
    tracked = getattr(module, "num_batches_tracked", None)
    if not given.get("training") or tracked is None or given.get("momentum") is None:
        raise unsupported(call, "a batch_norm without running statistics", "use nn.BatchNorm2d")
    config = {
        "num_features": x.shape[0],
        "eps": given.get("eps", 1e-5),
        "momentum": given["momentum"],
        "affine": given.get("weight") is not None,
    }
    kind = "BatchNorm2d" if len(x.shape) == 3 else "BatchNorm1d"
    return builder.add(id, kind, config, [x], x.shape, like=x)


def _conv(builder: Builder, call: Call, given: Arguments) -> Ref:
    x, weight, bias = builder.ref(call, given["x"]), given["weight"], given.get("bias")
    check_batch_first(call, x)
    if not isinstance(weight, Weight):
        raise unsupported(call, "a convolution with weights that are computed", USE_PLAIN_LAYER)
    id = _owning_layer(builder, call, {"weight": weight, "bias": bias})
    config = given.settings("stride", "padding", "dilation", "groups")
    if isinstance(config.get("padding"), str):
        raise unsupported(call, f"padding={config['padding']!r}", "use a number")
    n_out, n_in, *kernel = weight.value.shape
    config |= {"in_channels": n_in * config.get("groups", 1), "out_channels": n_out}
    config |= {"kernel_size": kernel, "bias": bias is not None}
    return builder.add(
        id, given.function.capitalize(), config, [x], builder.sample(call, x), like=x
    )


def _embedding(builder: Builder, call: Call, given: Arguments) -> Any:
    weight = given.get("weight")
    if not isinstance(weight, Weight):
        raise unsupported(call, "an embedding with weights that are computed", "use nn.Embedding")
    id = _owning_layer(builder, call, {"weight": weight})
    rows, width = weight.value.shape
    config: dict[str, Any] = {"num_embeddings": rows, "embedding_dim": width}
    if given.get("padding_idx") is not None and given["padding_idx"] >= 0:
        config["padding_idx"] = given["padding_idx"]
    indices = given["x"]
    if isinstance(indices, Ref) and indices.id in builder.tokens:
        return builder.add(id, "Embedding", config, [indices], builder.sample(call, indices))
    return builder.lookup(call, id, config, indices)


FUNCTIONAL: dict[str, Callable[[Builder, Call, Arguments], Any]] = {
    "linear": _linear,
    **dict.fromkeys(("conv1d", "conv2d"), _conv),
    **dict.fromkeys(_NORMS, _norm),
    "batch_norm": _batch_norm,
    "embedding": _embedding,
}
