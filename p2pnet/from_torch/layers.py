"""Recognizes the catalogue's components among a forward's ops.

Such a layer keeps its name, and what depends on its type: KV caches, Muon, adapters, quantization.
Whatever is not recognized stays in an operator graph, with the same results.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.ops import ALIAS, INPUT, IS_TRAINING, RESHAPE, Op, Stored, needed, users_of
from p2pnet.from_torch.trial import Trial
from p2pnet.graph.catalogue.components import COMPONENTS, TIED_HOME
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.operators import ITEM
from p2pnet.graph.catalogue.shapes import ShapeError
from p2pnet.graph.settings import TARGET, check_id

SAME = ""  # the type of a layer that needs no node, as hosts keep the batch first anyway

# Functions of one tensor whose other arguments are the component's settings.
_ELEMENTWISE = {
    "relu": "ReLU", "relu6": "ReLU6", "silu": "SiLU", "mish": "Mish", "selu": "SELU",
    "hardswish": "Hardswish", "hardsigmoid": "Hardsigmoid", "log_sigmoid": "LogSigmoid",
    "gelu": "GELU", "leaky_relu": "LeakyReLU", "elu": "ELU", "softplus": "Softplus",
    "hardtanh": "Hardtanh", "tanh": "Tanh", "sigmoid": "Sigmoid",
}  # fmt: skip
_BATCH_FIRST = {
    "max_pool1d": "MaxPool1d", "max_pool2d": "MaxPool2d", "avg_pool1d": "AvgPool1d",
    "avg_pool2d": "AvgPool2d", "adaptive_avg_pool1d": "AdaptiveAvgPool1d",
    "adaptive_avg_pool2d": "AdaptiveAvgPool2d", "softmax": "Softmax", "log_softmax": "LogSoftmax",
    "flatten": "Flatten", "mean": "Mean", "transpose": "Transpose", "permute": "Permute",
}  # fmt: skip
_CONVOLUTIONS = {"conv1d": "Conv1d", "conv2d": "Conv2d", "conv_transpose2d": "ConvTranspose2d"}
_UNARY = ("abs", "exp", "log", "log1p", "sqrt", "rsqrt", "reciprocal", "sin", "cos", "erf")
_WITH_NUMBER = {
    "add": "add_number", "rsub": "subtract_from", "div": "divide_by", "pow": "power",
}  # fmt: skip


@dataclass(slots=True)
class Layer:
    """A component that computes an op from `inputs`.

    Attributes:
        id: if it has weights, the name that the model gives them.
        weights: the sources of those.
        tied: the op of the Embedding whose weight it shares.
    """

    type: str
    inputs: list[Op]
    config: dict[str, Any] = field(default_factory=dict)
    id: str = ""
    weights: list[Op] = field(default_factory=list)
    tied: Op | None = None


class Recognizer:
    """Finds the layers of one forward.

    Args:
        portable: the ops whose results may go from one node to another.
        tensors: the model's, by their keys.
        trained: the keys of the parameters that get a gradient.
    """

    def __init__(
        self,
        ops: Sequence[Op],
        portable: Collection[Op],
        tensors: Mapping[str, Stored],
        trained: Collection[str],
        trial: Trial,
    ) -> None:
        self._ops, self._portable, self._users = ops, portable, users_of(ops)
        self._tensors, self._trained, self._trial = tensors, trained, trial
        self._modules = dict(trial.model.named_modules(remove_duplicate=False))

    def layers(self, *, every_function: bool) -> dict[Op, Layer]:
        """The layers with weights, and those that are modules of torch.nn or `every_function`."""
        found = {}
        for op in filter(self._portable.__contains__, self._ops):
            layer = self._checked(op, self._with_weights(op, every_function))
            if layer is None and (every_function or self.is_module(op)):
                layer = self.function(op, any_layout=every_function)
            if layer is not None:
                found[op] = layer
        return found

    def function(self, op: Op, *, any_layout: bool = False) -> Layer | None:
        """The component without weights that computes an op, if there is one."""
        if op not in self._portable or not op.in_both_modes:
            return None
        return self._checked(op, _function(op, any_layout))

    def is_module(self, op: Op) -> bool:
        """Whether an op is the work of a module of torch.nn that has the name of a component."""
        kind = type(self._modules.get(op.path))
        is_known = kind.__name__ in COMPONENTS and kind is not nn.MultiheadAttention
        return is_known and kind.__module__.startswith("torch.") and op.name != ALIAS

    def _checked(self, op: Op, layer: Layer | None) -> Layer | None:
        """The layer, if the catalogue accepts it, and expects the model's weights and shapes."""
        if layer is None:
            return None
        layer.inputs = [self._untransposed(each) for each in layer.inputs]
        inner = _between(layer.inputs, op)
        if any(each.updates for each in inner) and not layer.type.startswith("BatchNorm"):
            return None
        if not all(each in self._portable or each.name == INPUT for each in layer.inputs):
            return None
        if layer.type == SAME or layer.tied:
            return layer
        component = COMPONENTS[layer.type]
        layer.config = {key: each for key, each in layer.config.items() if each not in (None, [])}
        try:
            config = fill("", component.keys, layer.config)
            shape = component.shape(config, tuple(tuple(each.sample) for each in layer.inputs))
            check_id("", layer.id or "-")
        except (SpecError, ShapeError):
            return None
        dtypes = {str(each.dtype).removeprefix("torch.") for each in layer.inputs}
        if list(shape) != op.sample or dtypes != {component.dtypes[0]}:
            return None
        layer.weights = [each for each in inner if each.stored and each.stored.keys]
        names = [*component.params(config), *component.buffers(config)]
        is_bare = str(config.get("kept_as")).endswith("parameter")
        keys = [layer.id if is_bare else f"{layer.id}.{name}" for name in names]
        own = [self._tensors.get(key) for key in keys]
        if layer.type == "MultiheadAttention":  # its mask is in its config
            layer.weights = [each for each in layer.weights if each.stored in own]
        if layer.id in ("x", TARGET, *self._trial.inputs) or None in own:
            return None
        has_one_name = all(each and len(each.keys) == 1 and each.is_exported for each in own)
        is_complete = all(each.stored in own for each in layer.weights)
        is_home = layer.type == TIED_HOME and self._is_tied(layer.weights[0])
        is_own = all(
            self._tensors[key].is_parameter for key in keys[: len(component.params(config))]
        )
        return layer if is_complete and is_own and (has_one_name or is_home) else None

    def _untransposed(self, op: Op) -> Op:
        while _only_moves_batch(op) and not op.updates and op.path not in self._trial.attention:
            op = op.args["self"]
        return op

    def _with_weights(self, op: Op, every_function: bool) -> Layer | None:
        if op.path in self._trial.attention:
            return self._attention(op)
        recognize: Callable[[Op], Layer | None] | None = {
            "linear": self._linear,
            "embedding": self._embedding,
            "batch_norm": self._batch_norm,
            "add": _positions,
            ITEM: _recurrent,
            **dict.fromkeys(_CONVOLUTIONS, _convolution),
            **dict.fromkeys(("layer_norm", "rms_norm", "group_norm", "prelu"), _norm),
        }.get(op.function)
        layer = recognize(op) if recognize else None
        return layer or (_weighted(op) if every_function else None)

    def _linear(self, op: Op) -> Layer | None:
        x, weight, bias = (op.args[name] for name in ("input", "weight", "bias"))
        if not _keeps_batch(op, x, trailing=1) or len(weight.dims) != 2:
            return None
        if self._is_tied(weight):
            home = next(user for user in self._users[weight] if user.function == "embedding")
            is_module = f"{op.path}.weight" in weight.stored.keys and op.path != home.path
            config = {"kept_as": "module" if is_module else "function"}
            return Layer("TiedLinear", [x], config, op.path if is_module else "", tied=home)
        sizes = {"out_features": weight.dims[0], "in_features": weight.dims[1]}
        return _owned("Linear", op, x, sizes | {"bias": bias is not None})

    def _is_tied(self, weight: Op) -> bool:
        """Whether a weight belongs to one Embedding, and otherwise only to output layers."""
        users = self._users[weight]
        homes = [user for user in users if user.function == "embedding"]
        heads = [user for user in users if user.function == "linear" and not user.args["bias"]]
        if weight.stored is None or len(homes) != 1 or not heads or len(users) > 1 + len(heads):
            return False
        paths = [user.path for user in users]
        is_named = set(weight.stored.keys) <= {f"{path}.weight" for path in paths}
        return is_named and len(set(paths)) == len(paths)

    def _embedding(self, op: Op) -> Layer | None:
        weight, tokens = op.args["weight"], op.args["indices"]
        if not op.explicit_args.keys() <= {"weight", "indices", "padding_idx"}:
            return None
        sizes = dict(zip(("num_embeddings", "embedding_dim"), weight.dims, strict=True))
        layer = _owned(TIED_HOME, op, tokens, sizes | {"padding_idx": op.args["padding_idx"]})
        if layer and self._is_tied(weight) and f"{op.path}.weight" in weight.stored.keys:
            layer.id = op.path
        return layer

    def _batch_norm(self, op: Op) -> Layer | None:
        x, mean = op.args["input"], op.args["running_mean"]
        if op.batch_axis != 0 or mean is None or mean.stored is None or not mean.stored.keys:
            return None
        path = mean.stored.keys[0].rpartition(".")[0]
        counter = self._tensors.get(f"{path}.num_batches_tracked")
        updated = [update.args["buffer"].stored for update in op.updates]
        is_frozen = not any(f"{path}.{name}" in self._trained for name in ("weight", "bias"))
        tracks = op.args["training"] == IS_TRAINING and updated == [counter]
        if not (tracks or (op.args["training"] is False and is_frozen and not updated)):
            return None  # a frozen node uses its running statistics, and no other does
        config = {"num_features": x.dims[1], "affine": op.args["weight"] is not None}
        config |= {"eps": op.args["eps"], "momentum": op.args["momentum"]}
        return Layer("BatchNorm2d" if len(x.dims) == 4 else "BatchNorm1d", [x], config, path)

    def _attention(self, op: Op) -> Layer | None:
        """Recognizes the last op of self-attention by nn.MultiheadAttention."""
        module: Any = self._modules[op.path]
        given = self._trial.attention[op.path]
        if not given:
            return None
        own = [each for each in self._ops if each.path == op.path]
        leaving = [each for each in own if any(user not in own for user in self._users[each])]
        taken = {source for each in own for source in each.sources if source not in own}
        fed = [each for each in taken if any(o.name == INPUT for o in needed(self._ops, [each]))]
        is_usual = (
            given["query"] is given["key"] is given["value"]
            and given["key_padding_mask"] is None
            and (given["attn_mask"] is None or _is_causal(given["attn_mask"]))
            and (module.training or not module.dropout)
            and not module.add_zero_attn
        )
        if not is_usual or len(fed) != 1 or leaving not in ([op], []):
            return None
        if not fed[0].batch_axis == op.batch_axis == (0 if module.batch_first else 1):
            return None
        config = {
            "embed_dim": module.embed_dim,
            "num_heads": module.num_heads,
            "dropout": float(module.dropout),
            "bias": module.in_proj_bias is not None,
            "causal": given["attn_mask"] is not None,
            "need_weights": bool(given["need_weights"]),
        }
        is_plain = module._qkv_same_embed_dim and module.bias_k is None
        return Layer("MultiheadAttention", fed, config, op.path) if is_plain else None


def _between(inputs: Collection[Op], op: Op) -> list[Op]:
    """The ops that compute `op` from `inputs`."""
    found, waiting = {op: None}, [op]
    while waiting:
        new = [each for each in waiting.pop().sources if each not in found and each not in inputs]
        found |= dict.fromkeys(new)
        waiting += new
    return list(found)


def _is_causal(mask: Tensor) -> bool:
    """Whether a module's mask hides exactly the later tokens."""
    later = torch.ones(mask.shape[-1], mask.shape[-1], dtype=torch.bool).triu(1)
    wanted = later if mask.dtype == torch.bool else torch.where(later, -math.inf, 0.0)
    return mask.shape == wanted.shape and bool((mask == wanted).all())


def _keeps_batch(op: Op, x: Op, trailing: int = 0) -> bool:
    """Whether the batch stays where it is in `x`, before the dimensions that the op works on."""
    axis = x.batch_axis
    return axis is not None and axis == op.batch_axis and axis < len(x.dims) - trailing


def _only_moves_batch(op: Op) -> bool:
    if op.function not in ("transpose", "permute", "t") or op.batch_axis is None:
        return False
    count = len(op.dims)
    order = [dim % count for dim in op.args.get("dims", range(count))]
    if op.function != "permute":
        one, other = op.args.get("dim0", 0) % count, op.args.get("dim1", 1) % count
        order[one], order[other] = other, one
    del order[op.batch_axis]
    return order == sorted(order)


# Layers with weights


def _owned(kind: str, op: Op, x: Op, config: dict[str, Any]) -> Layer | None:
    """A layer named after the module that owns the op's `weight` and `bias`, if it has any."""
    paths = set()
    for name in ("weight", "bias"):
        if (weight := op.args.get(name)) is not None:
            keys = weight.stored.keys if isinstance(weight, Op) and weight.stored else ()
            path, _, last = next(iter(keys), "").rpartition(".")
            paths.add(path if last == name else "")
    return None if len(paths) > 1 or "" in paths else Layer(kind, [x], config, "".join(paths))


def _convolution(op: Op) -> Layer | None:
    x, weight = op.args["input"], op.args["weight"]
    if x.batch_axis != 0 or len(x.dims) != len(weight.dims):
        return None
    config = {key: each for key, each in op.args.items() if key not in ("input", "weight")}
    config |= {"in_channels": x.dims[1], "out_channels": op.dims[1]}
    config |= {"kernel_size": [*weight.dims[2:]], "bias": op.args["bias"] is not None}
    if isinstance(config["padding"], str):  # uneven padding gives another shape, and no layer
        sides = zip(config["dilation"], weight.dims[2:], strict=True)
        is_same = config["padding"] == "same"
        config["padding"] = [is_same * dilation * (size - 1) // 2 for dilation, size in sides]
    return _owned(_CONVOLUTIONS[op.function], op, x, config)


def _norm(op: Op) -> Layer | None:
    if op.function == "prelu":
        config = {"num_parameters": math.prod(op.args["weight"].dims)}
        return _owned("PReLU", op, op.args["self"], config) if op.batch_axis == 0 else None
    x, is_affine = op.args["input"], op.args["weight"] is not None
    if op.function == "group_norm":
        config = {"num_groups": op.args["num_groups"], "num_channels": x.dims[1]}
        config |= {"affine": is_affine, "eps": op.args["eps"]}
        return _owned("GroupNorm", op, x, config) if op.batch_axis == 0 else None
    config = {key: op.args[key] for key in ("normalized_shape", "eps")}
    config["elementwise_affine"] = is_affine
    if not _keeps_batch(op, x, trailing=len(op.args["normalized_shape"])):
        return None
    if op.function == "rms_norm":
        return _owned("RMSNorm", op, x, config)
    return _owned("LayerNorm", op, x, config | {"bias": op.args["bias"] is not None})


def _recurrent(op: Op) -> Layer | None:
    """Recognizes the output of an LSTM or GRU that starts from zeros."""
    call = op.args["self"]
    if op.args["index"] or getattr(call, "name", "") not in ("lstm.input", "gru.input"):
        return None
    args, first = call.args, call.args["params"][0].stored
    states = args["hx"] if isinstance(args["hx"], list) else [args["hx"]]
    is_usual = (
        all(state.function == "zeros" for state in states)
        and all(weight.stored for weight in args["params"])
        and (args["train"] == IS_TRAINING or not args["dropout"])
        and args["input"].batch_axis == (0 if args["batch_first"] else 1)
    )
    if not is_usual or not first.keys:
        return None
    config = {key: args[key] for key in ("num_layers", "dropout", "bidirectional")}
    config |= {"input_size": args["input"].dims[-1], "hidden_size": states[-1].dims[-1]}
    config["bias"] = args["has_biases"]
    return Layer(call.function.upper(), [args["input"]], config, first.keys[0].rpartition(".")[0])


def _positions(op: Op) -> Layer | None:
    """Recognizes the sum of a sequence and the first rows of a table."""
    x, rows = op.args["self"], op.args["other"]
    if not isinstance(rows, Op) or op.args["alpha"] != 1:
        return None
    if x.shape != op.shape or (x.function == "embedding" and _is_range(x.args["indices"])):
        x, rows = rows, x
    if op.batch_axis != 0 or len(op.dims) != 3 or rows.dims[-2:] != op.dims[1:]:
        return None
    while rows.function in ("unsqueeze", "expand") or _is_prefix(rows, -2):
        rows = rows.args["self"]
    is_lookup = rows.function == "embedding" and len(rows.explicit_args) == 2
    table = rows.args["weight"] if is_lookup and _is_range(rows.args["indices"]) else rows
    if table.stored is None or not table.stored.is_parameter or table.dims[:-2] not in ((), (1,)):
        return None
    if len(table.dims) < 2 or table.dims[-2] < op.dims[1] or table.dims[-1] != op.dims[2]:
        return None
    config = {"num_embeddings": table.dims[-2], "embedding_dim": table.dims[-1]}
    if table is not rows:
        return Layer("PositionalEmbedding", [x], config, table.stored.keys[0].rpartition(".")[0])
    config["kept_as"] = "batched parameter" if len(table.dims) == 3 else "parameter"
    return Layer("PositionalEmbedding", [x], config, table.stored.keys[0])


def _is_prefix(op: Op, dim: int) -> bool:
    is_slice = op.function == "slice" and not op.args["start"] and op.args["step"] == 1
    return is_slice and op.args["dim"] in (dim, len(op.dims) + dim)


def _is_range(op: Op) -> bool:
    """Whether an op's last dimension counts 0, 1, 2, ..."""
    length = op.dims[-1:]
    while op.function in ("unsqueeze", "expand", "reshape", "repeat") or _is_prefix(op, -1):
        op = op.args["self"]
        if op.dims[-1:] == (1,) != length:
            return False
    is_list = len(op.dims) == 1 and all(isinstance(n, int) for n in (*op.dims, *length))
    counts = op.function == "arange" and not op.args.get("start") and op.args.get("step", 1) == 1
    return counts and is_list and op.dims >= length


def _weighted(op: Op) -> Layer | None:
    """Recognizes a scale or shift by a parameter, as in a norm that is written out."""
    if op.function not in ("add", "mul") or op.explicit_args.keys() != {"self", "other"}:
        return None
    for x, weight in ((op.args["self"], op.args["other"]), (op.args["other"], op.args["self"])):
        stored = weight.stored if isinstance(weight, Op) else None
        if stored and stored.is_parameter and _keeps_batch(op, x, trailing=len(weight.dims)):
            config = {"function": op.function, "shape": [*weight.dims]}
            return Layer("Weighted", [x], config, stored.keys[0])
    return None


# Layers without weights


def _function(op: Op, any_layout: bool) -> Layer | None:
    name, args = op.function, op.explicit_args
    if name == "scaled_dot_product_attention":
        return _product(op)
    if name == "cat" and op.batch_axis == 0:
        return Layer("Concat", args["tensors"], {"dim": op.args["dim"]})
    if name == ITEM:
        return _piece(op)
    x = args.pop("self", None) or args.pop("input", None)
    if not isinstance(x, Op):
        return None
    if name == "contiguous" or _only_moves_batch(op) or (name == "dropout" and not args["train"]):
        return Layer(SAME, [x])
    if name == "dropout" and (op.batch_axis == 0 or any_layout):  # masks follow the layout
        is_usual = args["train"] == IS_TRAINING or not args["p"]
        return Layer("Dropout", [x], {"p": args["p"]}) if is_usual else None
    if not _keeps_batch(op, x):
        return None
    if name == "hardtanh" and (op.args["min_val"], op.args["max_val"]) == (0, 6):
        return Layer("ReLU6", [x])
    if name in _ELEMENTWISE:
        return Layer(_ELEMENTWISE[name], [x], args)
    if name in _UNARY:
        return Layer("Function", [x], {"function": name})
    if name in ("add", "sub", "mul", *_WITH_NUMBER) and len(args) == 1:
        return _arithmetic(op, x, *args.values())
    if op.batch_axis != 0:
        return None
    if name in _BATCH_FIRST:
        return Layer(_BATCH_FIRST[name], [x], args)
    if op.name == RESHAPE:  # 0 keeps a sequence's length open
        first = [0] if len(op.dims) > 2 and op.sample[:1] == x.sample[:1] else op.sample[:1]
        return Layer("Reshape", [x], {"shape": [*first, *op.sample[1:]]})
    if name == "slice" and op.args["step"] == 1 and isinstance(op.args["start"] or 0, int):
        return _narrow(op, x, op.args["dim"], op.args["start"] or 0)
    return _upsample(op, x) if name.startswith("upsample_") else None


def _arithmetic(op: Op, x: Op, other: Any) -> Layer | None:
    name = op.function
    if isinstance(other, Op):
        if not _keeps_batch(op, other) or name not in ("add", "sub", "mul", "div"):
            return None
        if name in ("add", "mul") and x.shape == other.shape:
            return Layer(name.capitalize(), [x, other])
        return Layer("Function", [x, other], {"function": name})
    if name == "mul":
        return Layer("Scale", [x], {"factor": other})
    if name == "sub" and isinstance(other, int | float):
        name, other = "add", -other
    return Layer("Function", [x], {"function": _WITH_NUMBER.get(name, ""), "values": [other]})


def _piece(op: Op) -> Layer | None:
    """Recognizes one piece of a split."""
    call, index = op.args["self"], op.args["index"]
    if getattr(call, "function", "") not in ("split", "chunk", "split_with_sizes"):
        return None
    x, dim = call.args["self"], call.args["dim"]
    if x.batch_axis != 0 or not dim % len(x.dims):
        return None
    size = call.args.get("split_size") or -(-x.dims[dim] // call.args.get("chunks", 1))
    sizes = call.args.get("split_sizes", [size] * index)[:index]
    return _narrow(op, x, dim, sum(sizes)) if all(isinstance(n, int) for n in sizes) else None


def _narrow(op: Op, x: Op, dim: int, start: int) -> Layer | None:
    if not isinstance(length := x.dims[dim], int):
        return None
    start = max(0, start + length) if start < 0 else start
    return Layer("Narrow", [x], {"dim": dim, "start": start, "length": op.dims[dim]})


def _upsample(op: Op, x: Op) -> Layer:
    mode = op.function.removeprefix("upsample_")[:-2]
    config = {"size": op.args["output_size"], "scale_factor": op.args["scale_factors"]}
    return Layer(
        "Upsample", [x], config | {"mode": mode, "align_corners": op.args.get("align_corners")}
    )


def _product(op: Op) -> Layer | None:
    args, inputs = op.args, [op.args[name] for name in ("query", "key", "value")]
    dropout = args["dropout_p"]
    if dropout:  # the component drops only in training
        if getattr(dropout, "eval", True):
            return None
        dropout = dropout.training
    if args["attn_mask"] is not None or args["scale"] == 0 or any(x.batch_axis for x in inputs):
        return None
    config = {"causal": args["is_causal"], "dropout": dropout, "scale": args["scale"]}
    return Layer("ScaledDotProductAttention", inputs, config)
