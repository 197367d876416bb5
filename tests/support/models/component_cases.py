"""A config and inputs for every component type, and checks that apply to all types."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from other_device import DEVICE, other_device
from torch import Tensor, nn

from p2pnet.compute.components import init_seed
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.functions import pack_constant
from p2pnet.graph.catalogue.shapes import Shape
from p2pnet.vnode.training.component import Component

NUMBERS = np.arange(12, dtype=np.float32).reshape(2, 6)
PROGRAM = {
    "inputs": [{"shape": [2, 6]}],
    "tensors": [
        {"name": "scale", "kind": "parameter", "shape": [6]},
        {
            "name": "shift",
            "kind": "constant",
            "shape": [2, 6],
            "data": pack_constant(NUMBERS.tobytes()),
        },
    ],
    "steps": [
        ["ones.default", {"size": [{"batch": [1, 0]}, 1, 1]}],
        [
            "addcmul.default",
            {"self": {"value": 2}, "tensor1": {"value": 0}, "tensor2": {"value": 1}},
        ],
        ["add.Tensor", {"self": {"value": 4}, "other": {"value": 3}}],
    ],
    "result": 5,
    "shape": [2, 6],
}
CONFIGS: dict[str, dict[str, object]] = {
    "OperatorGraph": {"program": json.dumps(PROGRAM)},
    "GroupNorm": {"num_groups": 1, "num_channels": 2},
    "PReLU": {"num_parameters": 2},
    "LeakyReLU": {"negative_slope": 0.2},
    "Softplus": {"beta": 2.0},
    "StochasticDepth": {"p": 0.0},
    "Function": {"function": "divide_by", "values": [3.0]},
    "Compare": {"function": "gt", "value": 0.3},
    "Parameter": {"shape": [2, 6]},
    "Weighted": {"function": "mul", "shape": [6]},
    "Constant": {"shape": [2, 6], "data": pack_constant(NUMBERS.tobytes())},
    "Lookup": {"num_embeddings": 7, "embedding_dim": 6, "padding_idx": 1},
    "Conv1d": {"in_channels": 2, "out_channels": 4, "kernel_size": 3, "padding": 1},
    "ConvTranspose2d": {
        "in_channels": 2, "out_channels": 4, "kernel_size": 3, "stride": 2, "output_padding": 1,
    },
    "MaxPool1d": {"kernel_size": 2},
    "AvgPool1d": {"kernel_size": 2},
    "AdaptiveAvgPool1d": {"output_size": 2},
    "AdaptiveMaxPool2d": {"output_size": 2},
    "Upsample": {"scale_factor": [2], "mode": "bilinear"},
    "LSTM": {"input_size": 6, "hidden_size": 4, "num_layers": 2},
    "GRU": {"input_size": 6, "hidden_size": 4, "bidirectional": True},
    "MaskedAttention": {"embed_dim": 6, "num_heads": 2, "causal": True},
    "Adapter": {"rank": 2, "layers": [6, 4, 3, 5]},
    "Linear": {"in_features": 6, "out_features": 4},
    "LayerNorm": {"normalized_shape": 6},
    "RMSNorm": {"normalized_shape": 6},
    "BatchNorm1d": {"num_features": 2},
    "BatchNorm2d": {"num_features": 2},
    "Conv2d": {"in_channels": 2, "out_channels": 4, "kernel_size": 3, "stride": 2, "padding": 1},
    "MaxPool2d": {"kernel_size": 2},
    "AvgPool2d": {"kernel_size": 2, "padding": 1},
    "AdaptiveAvgPool2d": {"output_size": 2},
    "Embedding": {"num_embeddings": 7, "embedding_dim": 6},
    "PositionalEmbedding": {"num_embeddings": 9, "embedding_dim": 6},
    "MultiheadAttention": {"embed_dim": 6, "num_heads": 2, "causal": True},
    "ScaledDotProductAttention": {"causal": True},
    "RotaryAttention": {"embed_dim": 6, "num_heads": 2, "num_kv_heads": 1, "head_dim": 4},
    "GatedDeltaNet": {
        "embed_dim": 6, "num_heads": 2, "num_key_heads": 1, "key_dim": 3, "value_dim": 4,
        "kernel_size": 2,
    },
    "ShortConv": {"embed_dim": 6},
    "KVProjection": {"embed_dim": 6, "num_kv_heads": 1, "head_dim": 4},
    "SharedKVAttention": {"embed_dim": 6, "num_heads": 2, "num_kv_heads": 1, "head_dim": 4},
    "TokenEmbedding": {"num_embeddings": 7, "embedding_dim": 6},
    "GatedMLP": {"in_features": 6, "hidden": 5},
    "Router": {"in_features": 6, "experts": 3, "top": 2},
    "Experts": {"in_features": 6, "hidden": 5, "first": 1, "count": 2, "top": 2},
    "Scale": {"factor": -0.3},
    "Mean": {"dim": -1},
    "Transpose": {"dim0": 1, "dim1": 2},
    "Permute": {"dims": [0, 2, 1]},
    "Reshape": {"shape": [0, 3, -1]},
    "Narrow": {"dim": 2, "start": 1, "length": 3},
    "Dropout": {"p": 0.0},
    "HivemindExpert": {"uid": "ffn.0"},
    "LocalHead": {"over": "all", "in_features": 12, "out_features": 3},
}  # fmt: skip
SAMPLE: Shape = (2, 6)
IMAGE: Shape = (2, 6, 4)
SAMPLES: dict[str, list[Shape]] = {
    "Add": [SAMPLE] * 3,
    "Mul": [SAMPLE] * 3,
    "Concat": [SAMPLE] * 2,
    "ScaledDotProductAttention": [SAMPLE] * 3,
    "BatchNorm2d": [IMAGE],
    "Conv2d": [IMAGE],
    "MaxPool2d": [IMAGE],
    "AvgPool2d": [IMAGE],
    "AdaptiveAvgPool2d": [IMAGE],
    "AdaptiveMaxPool2d": [IMAGE],
    "ConvTranspose2d": [IMAGE],
    "Upsample": [IMAGE],
    "MaskedAttention": [SAMPLE, SAMPLE[:1]],
    "Experts": [SAMPLE, (2, 3)],
}


LANGUAGE_TYPES = {
    "RotaryAttention", "KVProjection", "SharedKVAttention", "GatedDeltaNet", "GatedMLP", "Router",
    "Experts", "ShortConv",
}  # fmt: skip


class Read(nn.Module):
    """A recurrent layer's output without its state."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.layer(x)[0]
        return found


def make_component(type: str, **changes: Any) -> Component:
    own = ("optimizer", "optimizer_config", "stash", "device")
    options = {key: changes.pop(key) for key in own if key in changes}
    return Component("v", type, CONFIGS.get(type, {}) | changes, seed=0, **options)


def check_matches_torch(type: str, create: Callable[[], Callable[..., Tensor]]) -> None:
    """Checks a training step and inference against a plain torch module, bit for bit."""
    torch.manual_seed(3)
    inputs = [torch.randn(5, *shape) for shape in SAMPLES.get(type, [SAMPLE])]
    if type in ("Embedding", "Lookup"):
        inputs = [torch.randint(7, (5, 4))]
    if type == "MaskedAttention":
        inputs[1] = torch.tensor([[1.0, 0.0]] * 5)
    component = make_component(type)
    torch.manual_seed(init_seed(0, "v"))
    plain = create()
    learning = isinstance(plain, nn.Module)
    whole = not inputs[0].is_floating_point() or COMPONENTS[type].stops_gradient
    copies = [tensor.clone().requires_grad_(not whole) for tensor in inputs[:1]] + [
        tensor.clone().requires_grad_(type != "MaskedAttention") for tensor in inputs[1:]
    ]
    expected = plain(*copies)
    gradient = torch.randn(expected.shape)
    if expected.requires_grad:
        expected.backward(gradient)

    output, metrics = component.forward("k", inputs, [copy.requires_grad for copy in copies])
    assert metrics is None
    assert torch.equal(output, expected)
    assert not output.requires_grad
    got, params = component.backward("k", [gradient])
    for mine, theirs in zip(got, copies, strict=True):
        assert (mine is None) != theirs.requires_grad
        assert mine is None or torch.equal(mine, theirs.grad)
    plain_params = list(plain.parameters()) if learning else []
    assert all(torch.equal(a, b.grad) for a, b in zip(params, plain_params, strict=True))
    assert not any(tensor.requires_grad for tensor in inputs)
    before = component.state()
    for name, tensor in plain.named_buffers() if learning else ():
        assert torch.equal(component.held_buffers()[name], tensor)
        assert not np.array_equal(before[f"buffer.{name}"], tensor.numpy())
    component.apply(params)
    for name, tensor in plain.named_buffers() if learning else ():
        assert np.array_equal(component.state()[f"buffer.{name}"], tensor.numpy())
    if learning:
        inner = plain.layer if isinstance(plain, Read) else plain
        inner.load_state_dict(
            {
                name.partition(".")[2]: torch.from_numpy(array)
                for name, array in component.state().items()
            }
        )
        plain.eval()
    with torch.no_grad() if isinstance(plain, Read) else torch.enable_grad():
        assert torch.equal(component.infer(inputs), plain(*inputs))


def check_param_shapes(type: str) -> None:
    """Checks the module's parameters against the catalogue's, in order."""
    kind = COMPONENTS[type]
    config = fill("v", kind.keys, CONFIGS.get(type, {}))
    shapes = {name: tuple(param.shape) for name, param in make_component(type).params.items()}
    assert list(shapes.items()) == list(kind.params(config).items())


def check_same(run: Callable[[str], Sequence[Tensor]]) -> None:
    wanted = run("cpu")
    with other_device():
        found = [tensor.cpu() for tensor in run(DEVICE)]
    torch.testing.assert_close(found, wanted, atol=1e-4, rtol=1e-4)


def inputs_for(type: str, shapes: Sequence[tuple[int, ...]] = ()) -> list[Tensor]:
    torch.manual_seed(0)
    inputs = [torch.rand(3, *shape) for shape in shapes or SAMPLES.get(type, [SAMPLE])]
    if type == "Embedding":
        return [torch.randint(7, (3, 4))]
    if type in ("LocalHead", "TokenEmbedding"):
        return [inputs[0], torch.randint(3, (3,) if type == "LocalHead" else (3, 2))]
    if type == "SharedKVAttention":
        return [inputs[0], torch.rand(3, 2, 8)]
    return inputs


def run_step(component: Component, inputs: Sequence[Tensor]) -> list[Tensor]:
    """The output and the gradients of a training step, then the output of inference."""
    wanted = [True, False] if component.type == "MaskedAttention" else None
    output, _ = component.forward(0, inputs, wanted)
    if component.type in ("Constant", "Compare"):
        return [output]
    back, held = component.backward(0, [] if component.is_loss else [torch.ones_like(output)])
    component.apply(held)
    component.load(component.state(), 1)
    found = [output, *(gradient for gradient in back if gradient is not None), *held]
    return found if component.is_loss else [*found, component.infer(inputs)]


GROUPED = [(4, 5, 6), (2, 5, 6), (2, 5, 6)]  # four heads of queries, two of keys and values
