"""The catalogue against torch itself: shapes, parameters and defaults."""

from __future__ import annotations

import inspect
import math
from typing import Any

import pytest
import torch
from torch import nn

from p2pnet.compute.layers.modules import MODULES
from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.functions import pack_constant
from p2pnet.graph.catalogue.losses_and_optimizers import GIVEN_GRADIENT, LOSSES, OPTIMIZERS
from p2pnet.graph.catalogue.shapes import Shape, ShapeError
from p2pnet.graph.spec import load_spec

# type, config as written, sample shape
CASES: list[tuple[str, dict[str, Any], Shape]] = [
    ("Linear", {"in_features": 6, "out_features": 4}, (6,)),
    ("Linear", {"in_features": 6, "out_features": 4, "bias": False}, (3, 2, 6)),
    ("LayerNorm", {"normalized_shape": 6}, (3, 6)),
    ("LayerNorm", {"normalized_shape": [3, 6], "bias": False}, (2, 3, 6)),
    ("LayerNorm", {"normalized_shape": [6], "elementwise_affine": False, "eps": 1e-3}, (6,)),
    ("Flatten", {}, (2, 3, 4)),
    ("Flatten", {}, (5,)),
    ("Flatten", {"start_dim": 2}, (2, 3, 4)),
    ("Flatten", {"start_dim": -2, "end_dim": -1}, (2, 3, 4)),
    ("Flatten", {"start_dim": 1, "end_dim": 2}, (2, 3, 4)),
    ("ReLU", {}, (2, 3)),
    ("GELU", {"approximate": "tanh"}, (2, 3)),
    ("Tanh", {}, (7,)),
    ("Sigmoid", {}, ()),
    ("Softmax", {}, (2, 3)),
    ("Softmax", {"dim": 1}, (2, 3)),
    ("SiLU", {}, (2, 3)),
    ("RMSNorm", {"normalized_shape": [6]}, (3, 6)),
    ("RMSNorm", {"normalized_shape": [6], "elementwise_affine": False, "eps": 1e-3}, (6,)),
    ("BatchNorm1d", {"num_features": 5}, (5,)),
    ("BatchNorm1d", {"num_features": 5, "affine": False}, (5, 3)),
    ("BatchNorm2d", {"num_features": 5, "momentum": 0.3}, (5, 3, 4)),
    ("Dropout", {"p": 0.2}, (2, 3)),
    ("Identity", {}, (2, 3)),
    ("Conv2d", {"in_channels": 3, "out_channels": 4, "kernel_size": 3}, (3, 7, 8)),
    (
        "Conv2d",
        {"in_channels": 4, "out_channels": 6, "kernel_size": [3, 2], "stride": 2, "padding": [1, 0],
         "dilation": [2, 1], "groups": 2, "bias": False},
        (4, 7, 8),
    ),
    ("MaxPool2d", {"kernel_size": 2}, (3, 7, 8)),
    ("MaxPool2d", {"kernel_size": 3, "stride": 2, "padding": 1, "ceil_mode": True}, (3, 7, 8)),
    ("MaxPool2d", {"kernel_size": 2, "stride": 3, "dilation": 2, "ceil_mode": True}, (3, 9, 8)),
    ("AvgPool2d", {"kernel_size": [3, 2], "stride": [2, 1], "padding": [1, 0]}, (3, 7, 8)),
    ("AvgPool2d", {"kernel_size": 2, "ceil_mode": True, "count_include_pad": False}, (3, 7, 5)),
    ("AvgPool2d", {"kernel_size": 9, "ceil_mode": True}, (3, 4, 4)),
    ("AdaptiveAvgPool2d", {"output_size": [1, 2]}, (3, 7, 8)),
    ("AdaptiveMaxPool2d", {"output_size": 2}, (3, 7, 8)),
    ("AdaptiveAvgPool1d", {"output_size": 2}, (3, 7)),
    ("Conv1d", {"in_channels": 3, "out_channels": 4, "kernel_size": 3, "stride": 2}, (3, 7)),
    ("MaxPool1d", {"kernel_size": 3, "stride": 2, "ceil_mode": True}, (3, 8)),
    ("AvgPool1d", {"kernel_size": 3, "padding": 1}, (3, 8)),
    (
        "ConvTranspose2d",
        {"in_channels": 4, "out_channels": 6, "kernel_size": [3, 2], "stride": 2, "padding": [1, 0],
         "dilation": [2, 1], "groups": 2, "bias": False, "output_padding": 1},
        (4, 7, 8),
    ),
    ("GroupNorm", {"num_groups": 2, "num_channels": 4}, (4, 5)),
    ("PReLU", {"num_parameters": 3}, (3, 5)),
    ("ELU", {"alpha": 0.5}, (3, 5)),
    ("Hardtanh", {"min_val": -2, "max_val": 0.5}, (3, 5)),
    ("LogSoftmax", {}, (3, 5)),
]  # fmt: skip


@pytest.mark.parametrize(("name", "written", "sample"), CASES)
def test_shapes_and_parameters_match_torch(
    name: str, written: dict[str, Any], sample: Shape
) -> None:
    component = COMPONENTS[name]
    config = fill("node", component.keys, written)
    module = getattr(nn, name)(**config)
    assert component.shape(config, (sample,)) == tuple(module(torch.zeros(2, *sample)).shape[1:])
    buffers = {
        name: (tuple(tensor.shape), str(tensor.dtype).removeprefix("torch."))
        for name, tensor in module.named_buffers()
    }
    assert component.buffers(config) == buffers
    params = {name: tuple(tensor.shape) for name, tensor in module.named_parameters()}
    assert list(component.params(config).items()) == list(params.items())
    assert sum(math.prod(shape) for shape in component.params(config).values()) == sum(
        tensor.numel() for tensor in module.parameters()
    )


@pytest.mark.parametrize(
    ("name", "written", "sample"),
    [
        ("Linear", {"in_features": 6, "out_features": 4}, (5,)),
        ("LayerNorm", {"normalized_shape": [3, 6]}, (6,)),
        ("Flatten", {"start_dim": 4}, (2, 3)),
        ("Flatten", {"start_dim": 2, "end_dim": 1}, (2, 3)),
        ("Softmax", {"dim": 3}, (2, 3)),
        ("RMSNorm", {"normalized_shape": 6}, (5,)),
        ("BatchNorm1d", {"num_features": 5}, (4,)),
        ("BatchNorm1d", {"num_features": 5}, (5, 3, 3)),
        ("BatchNorm2d", {"num_features": 5}, (5, 3)),
        ("Conv2d", {"in_channels": 3, "out_channels": 4, "kernel_size": 9}, (3, 7, 8)),
        ("Conv2d", {"in_channels": 3, "out_channels": 4, "kernel_size": 1}, (2, 7, 8)),
        ("MaxPool2d", {"kernel_size": 9}, (3, 7, 8)),
        ("MaxPool2d", {"kernel_size": 2, "padding": 2}, (3, 7, 8)),
        ("Conv1d", {"in_channels": 3, "out_channels": 4, "kernel_size": 1}, (3, 7, 8)),
        ("GroupNorm", {"num_groups": 2, "num_channels": 4}, (3, 7)),
        ("PReLU", {"num_parameters": 3}, (4, 5)),
        (
            "ConvTranspose2d",
            {"in_channels": 3, "out_channels": 4, "kernel_size": 1, "padding": 4},
            (3, 7, 8),
        ),
    ],
)
def test_shapes_that_torch_rejects_are_rejected(
    name: str, written: dict[str, Any], sample: Shape
) -> None:
    config = fill("node", COMPONENTS[name].keys, written)
    with pytest.raises((RuntimeError, IndexError, ValueError)):
        getattr(nn, name)(**config)(torch.zeros(2, *sample))
    with pytest.raises(ShapeError):
        COMPONENTS[name].shape(config, (sample,))


@pytest.mark.parametrize(
    ("name", "written", "sample"),
    [("Flatten", {"start_dim": -3}, (2, 3)), ("Softmax", {"dim": -3}, (2, 3)), ("Flatten", {}, ())],
)
def test_batch_dimension_cannot_be_changed(
    name: str, written: dict[str, Any], sample: Shape
) -> None:
    config = fill("node", COMPONENTS[name].keys, written)
    with pytest.raises(ShapeError, match="0, the batch, cannot be used"):
        COMPONENTS[name].shape(config, (sample,))


def test_classes_may_be_last() -> None:
    kind = LOSSES["CrossEntropyLoss"]
    config = fill("loss", kind.keys, {"class_dim": -1})
    assert kind.target(config, (7, 5, 10)) == ((7, 5), "int64")


DELTA = {"embed_dim": 6, "num_heads": 4, "num_key_heads": 2, "key_dim": 3, "value_dim": 2}
KV = {"embed_dim": 6, "num_kv_heads": 2, "head_dim": 4}
OTHERS: list[tuple[str, dict[str, Any], list[Shape], Shape | None]] = [
    ("Adapter", {"rank": 2, "layers": [6, 4, 3, 5]}, [(7, 6)], (36,)),
    ("Adapter", {"rank": 2, "layers": [6, 4, 3]}, [(7, 6)], None),
    ("Linear", {"in_features": 6, "out_features": 4}, [(7, 6), (20,)], (7, 4)),
    ("Linear", {"in_features": 6, "out_features": 4}, [(7, 6), (7, 6)], None),
    ("Mul", {}, [(2, 3), (2, 3)], (2, 3)),
    ("Mul", {}, [(2, 3), (1, 3)], None),
    ("Concat", {}, [(2, 3), (4, 3)], (6, 3)),
    ("Concat", {"dim": -1}, [(2, 3), (2, 1)], (2, 4)),
    ("Concat", {"dim": -1}, [(2, 3), (4, 3)], None),
    ("Scale", {"factor": -0.5}, [(2,)], (2,)),
    ("Mean", {"dim": [-1, 1]}, [(2, 3, 4)], (3,)),
    ("Mean", {"dim": 2, "keepdim": True}, [(2, 3, 4)], (2, 1, 4)),
    ("Mean", {"dim": [1, -3]}, [(2, 3, 4)], None),
    ("Mean", {"dim": 0}, [(2, 3, 4)], None),
    ("Transpose", {"dim0": 1, "dim1": -1}, [(2, 3, 4)], (4, 3, 2)),
    ("Transpose", {"dim0": 1, "dim1": 4}, [(2, 3, 4)], None),
    ("Permute", {"dims": [0, 3, 1, 2]}, [(2, 3, 4)], (4, 2, 3)),
    ("Permute", {"dims": [1, 0, 2, 3]}, [(2, 3, 4)], None),
    ("Reshape", {"shape": [0, 2, -1]}, [(5, 8)], (5, 2, 4)),
    ("Reshape", {"shape": [-1]}, [(5, 8)], (40,)),
    ("Reshape", {"shape": [3, -1]}, [(5, 8)], None),
    ("Reshape", {"shape": [-1, -1]}, [(5, 8)], None),
    ("Reshape", {"shape": [5, 8, 0]}, [(5, 8)], None),
    ("Reshape", {"shape": [41]}, [(5, 8)], None),
    ("Narrow", {"dim": -1, "start": 2, "length": 3}, [(4, 5)], (4, 3)),
    ("Narrow", {"dim": -1, "start": 3, "length": 3}, [(4, 5)], None),
    ("Embedding", {"num_embeddings": 5, "embedding_dim": 3}, [(7,)], (7, 3)),
    ("TiedLinear", {"num_embeddings": 5, "embedding_dim": 3}, [(7, 3)], (7, 5)),
    ("TiedLinear", {"num_embeddings": 5, "embedding_dim": 3}, [(7, 4)], None),
    ("PositionalEmbedding", {"num_embeddings": 5, "embedding_dim": 3}, [(4, 3)], (4, 3)),
    ("PositionalEmbedding", {"num_embeddings": 5, "embedding_dim": 3}, [(6, 3)], None),
    ("MultiheadAttention", {"embed_dim": 6, "num_heads": 2}, [(4, 6)], (4, 6)),
    ("MultiheadAttention", {"embed_dim": 6, "num_heads": 4}, [(4, 6)], None),
    ("MultiheadAttention", {"embed_dim": 6, "num_heads": 2}, [(4, 5)], None),
    ("ScaledDotProductAttention", {}, [(2, 4, 3), (2, 5, 3), (2, 5, 6)], (2, 4, 6)),
    ("ScaledDotProductAttention", {}, [(2, 4, 3), (2, 5, 2), (2, 5, 6)], None),
    ("ScaledDotProductAttention", {}, [(2, 4, 3), (2, 5, 3), (2, 5, 6), (1, 1, 5)], (2, 4, 6)),
    ("ScaledDotProductAttention", {}, [(2, 4, 3), (2, 5, 3), (2, 5, 6), (2, 4, 4)], None),
    ("MaskedAttention", {"embed_dim": 6, "num_heads": 2}, [(4, 6), (4,)], (4, 6)),
    ("MaskedAttention", {"embed_dim": 6, "num_heads": 2}, [(4, 6), (3,)], None),
    ("ShortConv", {"embed_dim": 6}, [(4, 6)], (4, 6)),
    ("ShortConv", {"embed_dim": 6}, [(4, 5)], None),
    ("GatedDeltaNet", DELTA, [(4, 6)], (4, 6)),
    ("GatedDeltaNet", {**DELTA, "num_key_heads": 3}, [(4, 6)], None),
    ("KVProjection", KV, [(7, 6)], (7, 16)),
    ("KVProjection", KV, [(7, 5)], None),
    ("SharedKVAttention", {**KV, "num_heads": 4}, [(7, 6), (7, 16)], (7, 6)),
    ("SharedKVAttention", {**KV, "num_heads": 4}, [(7, 6), (7, 16), (44,)], (7, 6)),
    ("SharedKVAttention", {**KV, "num_heads": 4}, [(7, 6), (7, 8)], None),
    ("SharedKVAttention", {**KV, "num_heads": 3}, [(7, 6), (7, 16)], None),
    ("RotaryAttention", {**KV, "num_heads": 2, "rope": "longrope"}, [(7, 6)], None),
    ("TokenEmbedding", {"num_embeddings": 9, "embedding_dim": 6}, [(7, 6), (7,)], (7, 6)),
    ("TokenEmbedding", {"num_embeddings": 9, "embedding_dim": 6}, [(7, 6), (6,)], None),
    ("SoftCap", {}, [(7, 6)], (7, 6)),
    ("Router", {"in_features": 6, "experts": 3, "top": 2}, [(4, 6)], (4, 3)),
    ("Router", {"in_features": 6, "experts": 3, "top": 4}, [(4, 6)], None),
    (
        "Experts",
        {"in_features": 6, "hidden": 5, "first": 1, "count": 2, "top": 2},
        [(4, 6), (4, 3)],
        (4, 6),
    ),
    (
        "Experts",
        {"in_features": 6, "hidden": 5, "first": 2, "count": 2, "top": 2},
        [(4, 6), (4, 3)],
        None,
    ),
    ("Function", {"function": "mul"}, [(2, 3), (2, 1)], (2, 3)),
    ("Function", {"function": "mul"}, [(2, 3), (3,)], None),
    ("Function", {"function": "mul"}, [(2, 3)], None),
    ("Function", {"function": "matmul"}, [(2, 4, 3), (1, 3, 5)], (2, 4, 5)),
    ("Function", {"function": "matmul"}, [(2, 4, 3), (1, 4, 5)], None),
    ("Function", {"function": "where"}, [(2, 3), (2, 1), (1, 1)], (2, 3)),
    ("Function", {"function": "add_number"}, [(2, 3)], None),
    ("Function", {"function": "abs", "dim": 1}, [(2, 3)], None),
    ("Function", {"function": "sum", "dim": -1}, [(2, 3)], (2,)),
    ("Function", {"function": "expand", "dim": 2, "values": [4]}, [(2, 1)], (2, 4)),
    ("Function", {"function": "expand", "dim": 2, "values": [4]}, [(2, 3)], None),
    ("Function", {"function": "pad", "dim": 2, "values": [1, 2, 0]}, [(2, 3)], (2, 6)),
    ("Function", {"function": "pad", "dim": 2, "values": [-1, -2, 0]}, [(2, 3)], None),
    ("Function", {"function": "index_select", "dim": 1}, [(2, 3), (7,)], (7, 3)),
    ("Compare", {"function": "ne"}, [(2, 3)], (2, 3)),
    ("Parameter", {"shape": [4, 5]}, [(2, 3)], (4, 5)),
    ("Weighted", {"function": "add", "shape": [3, 1]}, [(2, 3, 4)], (2, 3, 4)),
    ("Weighted", {"function": "add", "shape": [2]}, [(2, 3)], None),
    ("Weighted", {"function": "add", "shape": [2, 3]}, [(3,)], None),
    ("Weighted", {"function": "matmul", "shape": [3, 5]}, [(2, 3)], (2, 5)),
    ("Weighted", {"function": "matmul", "shape": [3, 5]}, [(2, 4)], None),
    ("Constant", {"shape": [2], "data": pack_constant(bytes(8))}, [(7, 6)], (2,)),
    ("Constant", {"shape": [3], "data": pack_constant(bytes(8))}, [(7, 6)], None),
    ("Constant", {"shape": [2], "data": "nothing"}, [(7, 6)], None),
    ("Lookup", {"num_embeddings": 5, "embedding_dim": 3}, [(7, 2)], (7, 2, 3)),
    ("LSTM", {"input_size": 3, "hidden_size": 4, "bidirectional": True}, [(7, 3)], (7, 8)),
    ("LSTM", {"input_size": 3, "hidden_size": 4}, [(3, 7)], None),
    ("Upsample", {"scale_factor": [2.5]}, [(3, 4, 5)], (3, 10, 12)),
    ("Upsample", {"size": 7, "mode": "linear"}, [(3, 4)], (3, 7)),
    ("Upsample", {"size": 7, "mode": "linear"}, [(3, 4, 5)], None),
    ("Upsample", {"size": 7, "scale_factor": [2]}, [(3, 4, 5)], None),
    ("Upsample", {"size": 7, "align_corners": True}, [(3, 4, 5)], None),
]


@pytest.mark.parametrize(("name", "written", "samples", "expected"), OTHERS)
def test_shapes_of_layers_without_a_torch_class(
    name: str, written: dict[str, Any], samples: list[Shape], expected: Shape | None
) -> None:
    component = COMPONENTS[name]
    keys = COMPONENTS["Embedding"].keys if component.tied else component.keys
    config = fill("node", keys, written)
    assert 0 <= len(samples) - component.inputs <= component.optional_inputs + component.adapted
    if expected is None:
        with pytest.raises(ShapeError):
            component.shape(config, tuple(samples))
    else:
        assert component.shape(config, tuple(samples)) == expected


@pytest.mark.parametrize("prediction", [(10,), (10, 4)])
@pytest.mark.parametrize("name", sorted(LOSSES.keys() - {GIVEN_GRADIENT, "OperatorLoss"}))
def test_targets_match_torch_losses(name: str, prediction: Shape) -> None:
    config = fill("loss", LOSSES[name].keys, {})
    shape, dtype = LOSSES[name].target(config, prediction)
    target = torch.zeros(2, *shape, dtype=getattr(torch, dtype))
    config = {key: value for key, value in config.items() if value != () and key != "class_dim"}
    loss = getattr(nn, name)(**config)(torch.zeros(2, *prediction), target)
    assert loss.shape == ()


def test_given_gradient_is_passed_on_exactly() -> None:
    generator = torch.Generator().manual_seed(3)
    prediction = torch.randn(4, 10, generator=generator, requires_grad=True)
    gradient = torch.randn(4, 10, generator=generator)
    shape, dtype = LOSSES[GIVEN_GRADIENT].target({}, (10,))
    assert (shape, dtype) == ((10,), "float32")
    MODULES[GIVEN_GRADIENT]()(prediction, gradient).backward()
    assert prediction.grad is not None
    assert torch.equal(prediction.grad, gradient)


@pytest.mark.parametrize("name", [name for name in OPTIMIZERS if name != "Muon"])
def test_optimizer_defaults_and_state_match_torch(name: str) -> None:
    kind = OPTIMIZERS[name]
    signature = inspect.signature(getattr(torch.optim, name)).parameters
    for key, value in fill("optimizer", kind.keys, {}).items():
        assert value == signature[key].default, key
    more = {"SGD": [{"momentum": 0.9}], "RMSprop": [{"momentum": 0.9, "centered": True}]}
    for written in ({}, *more.get(name, [])):
        config = fill("optimizer", kind.keys, written)
        parameter = nn.Parameter(torch.ones(5, 3))
        optimizer = getattr(torch.optim, name)([parameter], **config)
        parameter.sum().backward()
        optimizer.step()
        kept = sum(
            tensor.numel()
            for tensor in optimizer.state[parameter].values()
            if isinstance(tensor, torch.Tensor)
        )
        assert kept == 15 * kind.copies(config) + kind.scalars


# torch's own default is a deprecated guess; or None, for the dtype's epsilon
OURS = (
    ("Softmax", "dim"), ("LogSoftmax", "dim"), ("RMSNorm", "eps"), ("Embedding", "padding_idx"),
)  # fmt: skip


def test_default_epsilon_is_that_of_float32() -> None:
    config = fill("n", COMPONENTS["RMSNorm"].keys, {"normalized_shape": 2})
    assert config["eps"] == torch.finfo(torch.float32).eps


def test_component_defaults_match_torch() -> None:
    for name, component in {**COMPONENTS, **LOSSES}.items():
        for key in component.keys:
            signature = inspect.signature(getattr(nn, name, object)).parameters
            if key.default is None or key.name not in signature or (name, key.name) in OURS:
                continue
            usual = signature[key.name].default
            if isinstance(key.default, tuple):
                usual = () if usual is None else (usual,) * len(key.default)
            assert key.default == (usual or key.default if key.name == "align_corners" else usual)


@pytest.mark.parametrize(
    ("name", "written", "words"),
    [
        ("Linear", {"in_features": 6}, "fc1 needs the config key out_features: a whole number"),
        ("Linear", {"in_features": 0, "out_features": 4}, "expects in_features to be a whole"),
        ("Linear", {"in_features": 6.0, "out_features": 4}, "not 6.0"),
        ("Linear", {"in_features": True, "out_features": 4}, "not True"),
        ("Linear", {"in_features": 6, "out_features": 4, "bias": "no"}, "true or false, not 'no'"),
        ("Linear", {"in_feature": 6}, "unknown config key 'in_feature': it takes in_features, "),
        ("ReLU", {"inplace": True}, "unknown config key 'inplace': it takes none"),
        ("LayerNorm", {"normalized_shape": []}, "expects normalized_shape to be"),
        ("LayerNorm", {"normalized_shape": 3, "eps": 0}, "eps to be a number above 0, not 0"),
        ("LayerNorm", {"normalized_shape": 3, "eps": float("nan")}, "above 0, not nan"),
        ("GELU", {"approximate": "fast"}, "'none' or 'tanh', not 'fast'"),
        ("Softmax", {"dim": 0}, "but not 0, not 0"),
        (
            "Conv2d",
            {"in_channels": 1, "out_channels": 1, "kernel_size": [1, 2, 3]},
            "or two of them",
        ),
        ("Conv2d", {"in_channels": 1, "out_channels": 1, "kernel_size": 0}, "of at least 1"),
        ("MaxPool2d", {"kernel_size": 2, "stride": "same"}, "not 'same'"),
        ("Dropout", {"p": 1.5}, "at least 0 and at most 1, not 1.5"),
        ("Scale", {"factor": float("inf")}, "factor to be a number, not inf"),
        ("Reshape", {"shape": [-2]}, "1 to 8 whole numbers from -1 to"),
    ],
)
def test_a_bad_config_names_node_key_and_what_was_expected(
    name: str, written: dict[str, Any], words: str
) -> None:
    with pytest.raises(SpecError, match=r"^fc1 ") as error:
        fill("fc1", COMPONENTS[name].keys, written)
    assert words in str(error.value)


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ({"lr": -1}, "lr to be a number of at least 0, not -1"),
        ({"lr": 10**400}, "lr to be a number"),
        ({"betas": [0.9, 1.0]}, "two numbers of at least 0 and below 1"),
        ({"betas": [0.9]}, "two numbers"),
    ],
)
def test_error_names_a_bad_optimizer(written: dict[str, Any], words: str) -> None:
    with pytest.raises(SpecError, match=r"^optimizer expects") as error:
        fill("optimizer", OPTIMIZERS["Adam"].keys, written)
    assert words in str(error.value)


def test_compressed_constants_cannot_exhaust_memory() -> None:
    shape = [1 << 20]  # 4 MiB each
    config = {"shape": shape, "data": pack_constant(bytes(4 << 20))}
    assert len(str(config["data"])) < 6000
    nodes = [
        {"id": f"c{n}", "type": "Constant", "config": config, "inputs": ["x"]} for n in range(17)
    ]
    last = {"id": "sum", "type": "Add", "inputs": [node["id"] for node in nodes]}
    spec = {
        "name": "n", "inputs": {"x": {"shape": [1]}}, "nodes": [*nodes, last],
        "loss": {"id": "loss", "type": "MSELoss"}, "optimizer": {"type": "SGD"},
    }  # fmt: skip
    with pytest.raises(SpecError, match="constants of over 64 MiB in all"):
        load_spec(spec)
