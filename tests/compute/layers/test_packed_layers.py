"""The layers' passes for packs equal their plain ones, on each sample alone, and save less."""

import pytest
import torch
from other_device import DEVICE, other_device
from torch import nn

from p2pnet.compute import packed_forward
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.batch import Batch, SharedPrefixes
from p2pnet.compute.components import InferenceComponent
from p2pnet.compute.layers.rotary_attention import RotaryAttention
from p2pnet.compute.operations import packed_attention
from p2pnet.compute.packed_forward import forward_packed, forward_tokens
from p2pnet.compute.parallel import tiling
from p2pnet.compute.quantization import KINDS, quantize
from p2pnet.compute.state import PARAM

LENGTHS, WIDTH, RANK = (1, 21, 8, 13), 32, 2
POSITIONS = torch.cat([*map(torch.arange, LENGTHS)])[None]
ATTENTION = {"embed_dim": WIDTH, "num_heads": 4, "num_kv_heads": 2, "head_dim": 8}
MLP = {"in_features": WIDTH, "hidden": 64}
CASES = [
    ("RotaryAttention", ATTENTION),
    ("RotaryAttention", ATTENTION | {"bias": True, "out_bias": True, "qk_norm": True}),
    ("RotaryAttention", ATTENTION | {"gated": True, "turned": 4, "window": 11}),
    ("RotaryAttention", ATTENTION | {"num_kv_heads": 4, "rope": "none", "window": 3}),
    ("RotaryAttention", ATTENTION | {"sinks": True, "window": 5}),
    *(("GatedMLP", MLP | {"activation": name}) for name in ("silu", "gelu", "gelu_tanh")),
    ("GatedMLP", MLP | {"bias": True}),
    ("RMSNorm", {"normalized_shape": [WIDTH]}),
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(packed_attention, "_QUERIES", 8)
    monkeypatch.setattr(packed_attention, "_SCORES", 300)
    torch.manual_seed(0)


def inputs_of(module):
    """A pack, and an adapter's output if the module takes one."""
    sizes = [layer.weight.shape for layer in module.children() if isinstance(layer, nn.Linear)]
    adapter = [torch.randn(1, RANK * sum(map(sum, sizes))) / 8] if sizes else []
    return [each.requires_grad_() for each in (torch.randn(1, sum(LENGTHS), WIDTH), *adapter)]


def packed(module, inputs):
    if isinstance(module, RotaryAttention):
        return forward_packed(module, inputs, POSITIONS)
    return forward_tokens(module, inputs)


def with_gradients(output, tensors):
    gradient = torch.randn(output.shape, generator=torch.Generator().manual_seed(1))
    return output, *torch.autograd.grad(output, tensors, gradient.to(output.device))


@pytest.mark.parametrize(("kind", "config"), CASES)
def test_output_and_gradients_equal_those_of_each_sample_alone(kind, config):
    module = InferenceComponent("layer", kind, config, seed=0).module
    for param in module.parameters():
        param.data += torch.randn_like(param) / 8
    x, *adapter = inputs = inputs_of(module)
    alone = torch.cat([module(sample, *adapter) for sample in x.split(LENGTHS, 1)], 1)
    found, wanted = (
        with_gradients(output, [*inputs, *module.parameters()])
        for output in (packed(module, inputs), alone)
    )
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("tile_workers", [0, 1])
@pytest.mark.parametrize("config", [config for kind, config in CASES if kind == "RotaryAttention"])
def test_shared_queries_give_the_gradients_of_repeated_ones(config, tile_workers, monkeypatch):
    monkeypatch.setattr(packed_attention, "TILE_WORK_MIN", 1)
    module = InferenceComponent("layer", "RotaryAttention", config, seed=0).module
    positions = torch.tensor([[*range(20), *range(13, 31), 17, *range(2, 9), *range(4)]])
    inputs = [torch.randn(*positions.shape, WIDTH, requires_grad=True), *inputs_of(module)[1:]]

    def gradients(*, shares_queries):
        shared = SharedPrefixes(positions, positions.device)
        shared.shares_queries = shares_queries
        backend = FLOAT32.of(Batch.of(shared.lengths, positions.device, shared))
        output = module(*inputs, backend=backend)
        return with_gradients(output, [*inputs, *module.parameters()])

    with tiling(tile_workers):
        found, wanted = gradients(shares_queries=True), gradients(shares_queries=False)
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(("kind", "config"), CASES)
def test_another_device_gives_the_same_results(kind, config):
    module = InferenceComponent("layer", kind, config, seed=0).module
    inputs = inputs_of(module)
    wanted = with_gradients(packed(module, inputs), [*inputs, *module.parameters()])
    with other_device():
        module = InferenceComponent("layer", kind, config, seed=0, device=DEVICE).module
        inputs = [each.detach().to(DEVICE).requires_grad_() for each in inputs]
        found = with_gradients(packed(module, inputs), [*inputs, *module.parameters()])
        found = [each.detach().cpu() for each in found]
    packed_forward._batch.cache_clear()
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-4)


def frozen(kind, config, weights, *, kernels):
    state = {}
    for name, param in (
        InferenceComponent("layer", kind, config, seed=0).module.state_dict().items()
    ):
        parts = quantize(param.numpy(), weights) if param.ndim == 2 else {"": param.numpy()}
        state |= {f"{PARAM}{name}:{suffix}".rstrip(":"): part for suffix, part in parts.items()}
    component = InferenceComponent("layer", kind, config, seed=None, kernels=kernels)
    component.load_frozen(state, exact=True)
    assert component.is_exact
    return component.module


@pytest.mark.parametrize("weights", KINDS)
@pytest.mark.parametrize(("kind", "config"), [CASES[1], CASES[-2]])
@pytest.mark.more
def test_bits_do_not_depend_on_the_kernels_and_their_fused_layers(kind, config, weights):
    inputs = inputs_of(InferenceComponent("layer", kind, config, seed=0).module)
    modules = [frozen(kind, config, weights, kernels=kernels) for kernels in (True, False)]
    assert [module.joined is None for module in modules] == [False, True]
    for run in (packed, lambda module, inputs: module(*inputs)):
        found = (with_gradients(run(module, inputs), inputs) for module in modules)
        assert all(map(torch.equal, *found))


@pytest.mark.parametrize(
    ("kind", "config", "per_token"),
    [
        # the input, queries, keys, values, the output, RoPE's angles (shared by all layers), LoRA
        ("RotaryAttention", ATTENTION, WIDTH + 32 + 16 + 16 + 32 + 8 + 4 * RANK),
        ("GatedMLP", MLP, WIDTH + 2 * 64 + 3 * RANK),
        (*CASES[-1], WIDTH + 1),
    ],
)
def test_saved_values_per_token(kind, config, per_token):
    inputs = inputs_of(InferenceComponent("layer", kind, config, seed=0).module)
    module, saved = frozen(kind, config, "int4", kernels=False), {}

    def note(tensor):
        if sum(LENGTHS) in tensor.shape:
            saved[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        packed(module, inputs)
    assert sum(map(torch.numel, saved.values())) == per_token * sum(LENGTHS)
