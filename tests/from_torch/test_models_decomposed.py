"""Any traceable module becomes nodes whose outputs and training are bit-identical to torch's.

Three models are trained for 16 steps in the short form, and for 50 in the full one.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from in_process_network import InProcessNetwork
from models_zoo import EXAMPLES, Example
from scale import Scale
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import at_length, from_json
from p2pnet.graph.incremental_decoding import first_noncausal_node
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array

STEPS, SHORT_STEPS = 50, 16


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def graph_of(model: nn.Module, shape: object, **settings: Any) -> CompiledGraph:
    options: dict[str, Any] = {"loss": "CrossEntropyLoss", "optimizer": {"type": "SGD", "lr": 0.1}}
    graph = load_spec(spec_of(model, name="n", input_shape=shape, **(options | settings)))
    assert from_json(graph.to_json()) == graph
    return graph


def types(graph: CompiledGraph) -> list[tuple[str, str]]:
    return [(node.id, node.type) for node in graph.nodes]


def same(
    model: nn.Module, shape: tuple[int, ...], tokens: int = 0, within: float = 0.0
) -> CompiledGraph:
    """Returns a model's graph, after checking outputs and gradients: exactly, or `within`."""
    graph = graph_of(model, shape, loss="MSELoss")
    torch.manual_seed(2)
    x = torch.randint(tokens, (4, *shape)) if tokens else torch.randn(4, *shape)
    in_process = InProcessNetwork(graph, states_of(model, graph))
    model.eval()
    with torch.no_grad():
        assert torch.equal(in_process.infer(x.numpy()), model(x))
    model.train()
    target = torch.randn(4, *graph.target.shape)
    F.mse_loss(model(x), target).backward()  # type: ignore[no-untyped-call]
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    in_process.train(x.numpy(), target.numpy())
    same_weights(graph, in_process, model, within)
    return graph


def same_weights(
    graph: CompiledGraph, in_process: InProcessNetwork, model: nn.Module, within: float = 0.0
) -> None:
    found = torch_names(graph, in_process.weights())
    expected = model.state_dict()
    assert sorted(found) == sorted(expected)
    for name, tensor in expected.items():
        assert np.allclose(found[name], tensor.numpy(), rtol=0, atol=within), name


# --- three models -------------------------------------------------------------


def train_in_torch(
    example: Example, model: nn.Module, steps: int, parts: int, clip: float
) -> list[float]:
    """Plain torch with the same micro-batches, each loss weighted by its number of samples."""
    optimizer = example.plain_optimizer(model)
    losses = []
    for x, y in example.batches(steps):
        optimizer.zero_grad()
        loss = 0.0
        for part_x, part_y in zip(np.array_split(x, parts), np.array_split(y, parts), strict=True):
            weight = len(part_x) / len(x)
            value = example.measure(model(torch.from_numpy(part_x)), torch.from_numpy(part_y))
            value.backward(torch.full_like(value, weight))  # type: ignore[no-untyped-call]
            loss += float(value.detach()) * weight
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        losses.append(loss)
    return losses


@pytest.mark.parametrize(("parts", "clip"), [(4, 0.0), (3, 0.3)])
@pytest.mark.parametrize("name", list(EXAMPLES))
@pytest.mark.more
def test_every_step_matches_torch(name: str, parts: int, clip: float, scale: Scale) -> None:
    steps = STEPS if scale.as_written else SHORT_STEPS
    example = EXAMPLES[name]
    model = example.make()
    graph = graph_of(
        model, example.input_shape, loss=example.loss, optimizer=example.optimizer,
        micro_batches=parts, clip_norm=clip,
    )  # fmt: skip
    in_process = InProcessNetwork(graph, states_of(model, graph))
    x, _ = example.batches(1)[0]
    assert torch.equal(in_process.infer(x), model.eval()(torch.from_numpy(x)))
    expected = train_in_torch(example, model.train(), steps, parts, clip)
    losses = [in_process.train(x, y) for x, y in example.batches(steps)]
    assert sum(losses[-8:]) < sum(losses[:8])
    if not clip:  # the global norm is summed in another order than in torch
        assert losses == expected
        same_weights(graph, in_process, model)
        return
    found = torch_names(graph, in_process.weights())
    for key, tensor in model.state_dict().items():
        separate = np.linalg.norm(found[key] - tensor.numpy())
        assert separate <= 1e-6 * np.linalg.norm(tensor.numpy()), key


@pytest.mark.medium
def test_cheap_operations_join_their_inputs_group() -> None:
    graph = graph_of(EXAMPLES["resnet"].make(), (3, 8, 8))
    assert {node.id: node.group for node in graph.nodes if node.id.startswith("layer1")} == {
        "layer1.conv1": "layer1.conv1", "layer1.bn1": "layer1.conv1",
        "layer1.relu": "layer1.conv1", "layer1.conv2": "layer1.conv2",
        "layer1.bn2": "layer1.conv2", "layer1.add": "layer1.conv2",
        "layer1.relu_1": "layer1.conv2",
    }  # fmt: skip
    assert graph.loss.group == graph.node(graph.output).group
    separate = graph_of(EXAMPLES["resnet"].make(), (3, 8, 8), fuse=False)
    assert not any(node.group for node in (*separate.nodes, separate.loss))


@pytest.mark.medium
def test_tied_head_shares_the_embeddings_weight() -> None:
    graph = graph_of(EXAMPLES["transformer"].make(), (12,))
    assert graph.home("head") == "tokens"
    assert graph.entries("tokens") == ("tokens", "head")
    assert "head" not in graph.vnodes()
    assert graph.target.shape == (12,)
    assert graph.loss.config["class_dim"] == -1
    assert graph.tensor("x").dtype == "int64"
    shorter = at_length(graph, 3)
    assert shorter.tensor("head").shape == (3, 17)
    assert shorter.vnodes() == graph.vnodes()
    with pytest.raises(
        SpecError, match="places: PositionalEmbedding expects a sequence of at most"
    ):
        at_length(graph, 13)


# --- operations, one by one ---------------------------------------------------


class Lambda(nn.Module):
    def __init__(self, function: Any) -> None:
        super().__init__()
        self.fc = nn.Linear(6, 6)
        self.function = function

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.function(self.fc(x))
        return found


def masked(x: Tensor, mask: Tensor) -> Tensor:
    """Here True means attend, whereas for torch's modules it means mask out."""
    return F.scaled_dot_product_attention(x, x, x, attn_mask=mask)


def chunked(x: Tensor) -> Tensor:
    one, other, last = x.chunk(3, dim=-1)
    return one * other + last


def heads(x: Tensor) -> Tensor:
    samples, tokens, width = x.shape
    split = x.view(samples, tokens, 2, width // 2).transpose(1, 2)
    found = F.scaled_dot_product_attention(split, split, split, is_causal=True)
    return found.transpose(1, 2).contiguous().view(samples, tokens, width)


# A few operations that the catalogue has become its components.
FUNCTIONS: dict[str, tuple[Any, list[str]]] = {
    "method": (lambda x: x.relu().sigmoid(), ["ReLU", "Sigmoid"]),
    "gelu": (lambda x: F.gelu(x, approximate="tanh").softmax(-1), ["GELU", "Softmax"]),
    "cat": (lambda x: torch.cat([x, x.tanh()], dim=1), ["Tanh", "Concat"]),
    "mul": (lambda x: x * torch.sigmoid(x), ["Sigmoid", "Mul"]),
    "scale": (lambda x: (0.3 * x).mean(dim=(1, 2), keepdim=True), ["Scale", "Mean"]),
    "flatten": (lambda x: torch.flatten(x.permute(0, 2, 1), 1), ["Permute", "Flatten"]),
    "reshape": (lambda x: x.transpose(1, 2).reshape(len(x), -1), ["Transpose", "Reshape"]),
    "slice": (lambda x: x[:, 1:, :4], ["Narrow", "Narrow"]),
    "broadcast": (lambda x: x - x.mean(1, keepdim=True), ["Mean", "Function"]),
    "no dropout": (lambda x: F.dropout(x, 0.5, False), []),
    "chunk": (chunked, ["OperatorGraph"]),
    "attention": (heads, ["OperatorGraph"]),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", FUNCTIONS)
def test_functions_and_methods(name: str) -> None:
    function, expected = FUNCTIONS[name]
    graph = same(Lambda(function), (3, 6))
    assert [node.type for node in graph.nodes] == ["Linear", *expected]


class WrittenOut(nn.Module):
    """A language model whose attention and norm are functions, as in nanoGPT and Llama."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(9, 6), nn.Embedding(8, 6)
        self.qkv, self.head = nn.Linear(6, 18), nn.Linear(6, 9)
        self.scale, self.unused = nn.Parameter(torch.randn(6)), nn.Linear(2, 2)

    def forward(self, x: Tensor) -> Tensor:
        h = self.tokens(x) + self.places(torch.arange(x.shape[1]))
        normed = h * (h.pow(2).mean(-1, keepdim=True) + 1e-6).rsqrt() * self.scale
        split = (part.view(*x.shape, 2, 3).transpose(1, 2) for part in self.qkv(normed).split(6, 2))
        found = F.scaled_dot_product_attention(*split, is_causal=True)  # type: ignore[arg-type]
        return self.head(h + found.transpose(1, 2).contiguous().view(h.shape))  # type: ignore[no-any-return]


@pytest.mark.medium
def test_language_model_takes_any_length() -> None:
    graph = same(WrittenOut(), (5,), tokens=9, within=1e-7)
    assert at_length(graph, 1).tensor(graph.output).shape == (1, 9)
    assert not first_noncausal_node(graph)


class Learned(nn.Module):
    def __init__(self, batched: bool) -> None:
        super().__init__()
        self.fc = nn.Linear(6, 6)
        self.places = nn.Parameter(torch.randn(*([1] if batched else []), 8, 6))
        self.batched = batched

    def forward(self, x: Tensor) -> Tensor:
        length = x.shape[1]
        part = self.places[:, :length] if self.batched else self.places[:length]
        return self.fc(x) + part  # type: ignore[no-any-return]


@pytest.mark.parametrize("batched", [False, True])
@pytest.mark.medium
def test_a_parameter_may_be_a_positional_embedding(batched: bool) -> None:
    graph = same(Learned(batched), (5, 6))
    assert types(graph) == [("fc", "Linear"), ("places", "PositionalEmbedding")]
    assert graph.node("places").param_shapes == {"weight": (8, 6)}


class LargerImage(nn.Module):
    """Vision transformers interpolate their learned positional embedding for a larger image."""

    def __init__(self) -> None:
        super().__init__()
        self.fc, self.places = nn.Linear(6, 6), nn.Parameter(torch.randn(1, 1 + 4, 6))

    def forward(self, x: Tensor) -> Tensor:
        squares = self.places[:, 1:].reshape(1, 2, 2, 6).permute(0, 3, 1, 2)
        larger = F.interpolate(squares, size=(3, 3), mode="bicubic", align_corners=False)
        places = larger.permute(0, 2, 3, 1).view(1, -1, 6)
        return self.fc(x) + torch.cat([self.places[:, :1], places], dim=1)


@pytest.mark.medium
def test_weights_can_be_interpolated() -> None:
    graph = same(LargerImage(), (10, 6), within=1e-6)
    assert [node.param_shapes for node in graph.nodes[1:]] == [{"places": (1, 5, 6)}]


class Tokens(nn.Module):
    """Uses weights and constants directly, as vision transformers do."""

    def __init__(self) -> None:
        super().__init__()
        self.fc, self.norm = nn.Linear(6, 6), nn.LayerNorm(6)
        self.first = nn.Parameter(torch.randn(1, 1, 6))
        self.places = nn.Parameter(torch.randn(1, 4, 6))
        self.scale = nn.Parameter(torch.randn(6))
        self.table = nn.Parameter(torch.randn(4, 2))
        self.register_buffer("mean", torch.arange(6.0), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        x = self.fc((x - self.mean) / 3)
        x = torch.cat([self.first.expand(len(x), -1, -1), x], dim=1) + self.places
        bias = self.table[torch.tensor([0, 1, 2, 3, 1, 0, 1, 2, 2, 1, 0, 1, 3, 2, 1, 0])]
        bias = bias.view(4, 4, 2).permute(2, 0, 1).unsqueeze(0)
        split = x.view(len(x), 4, 2, 3).transpose(1, 2)
        found = F.scaled_dot_product_attention(split, split, split, attn_mask=bias)
        x = x + self.scale * found.transpose(1, 2).reshape(x.shape)
        norm = self.norm
        return F.layer_norm(x, (6,), norm.weight, norm.bias, norm.eps)[:, 0]


@pytest.mark.medium
def test_weights_used_directly_in_a_forward() -> None:
    graph = same(Tokens(), (3, 6))
    kinds = dict(types(graph))
    assert (kinds["fc"], kinds["places"], kinds["norm"]) == (
        "Linear", "PositionalEmbedding", "LayerNorm",
    )  # fmt: skip


@pytest.mark.parametrize(
    "layer", [nn.LSTM(6, 4), nn.GRU(6, 4, 2), nn.GRU(6, 4, bidirectional=True)]
)
@pytest.mark.medium
def test_the_last_state_of_a_recurrent_layer(layer: nn.RNNBase) -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = layer

        def forward(self, x: Tensor) -> Tensor:
            output, state = self.layer(x.transpose(0, 1))
            state = state[0] if isinstance(state, tuple) else state
            return output.transpose(0, 1).mean(1)[:, :4] + state[-1]  # type: ignore[no-any-return]

    assert types(same(Model(), (3, 6)))[0] == ("layer", "OperatorGraph")


@pytest.mark.medium
def test_padding_is_masked() -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.tokens = nn.Embedding(9, 8, padding_idx=0)
            layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
            self.encoder = nn.TransformerEncoder(layer, 1, enable_nested_tensor=False)

        def forward(self, x: Tensor) -> Tensor:
            padding = x == 0
            out = self.encoder(self.tokens(x), src_key_padding_mask=padding)
            seen = (~padding).unsqueeze(-1).float()
            return (out * seen).sum(1) / seen.sum(1)  # type: ignore[no-any-return]

    class Filled(Model):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(torch.cat([x[:, :1].clamp(min=1), x[:, 1:]], dim=1))

    graph = same_in_training(Model(), (5,), tokens=9)
    assert graph.node("encoder.layers.0.self_attn").type == "OperatorGraph"
    same_in_training(Filled(), (5,), tokens=9)


@pytest.mark.parametrize("norm_first", [False, True])
@pytest.mark.medium
def test_transformer_encoder(norm_first: bool) -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.tokens = nn.Embedding(9, 8)
            layer = nn.TransformerEncoderLayer(
                8, 2, 16, dropout=0.0, batch_first=True, norm_first=norm_first, activation="gelu"
            )
            self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)

        def forward(self, x: Tensor) -> Tensor:
            assert x.shape[1] <= 20, "too long"
            mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
            out: Tensor = self.encoder(self.tokens(x), mask=mask)
            return F.linear(out, self.tokens.weight)

    graph = same_in_training(Model(), (5,), tokens=9)
    assert graph.home("linear") == "tokens"
    assert graph.node("encoder.layers.1.self_attn").config["causal"] is True


def same_in_training(model: nn.Module, shape: tuple[int, ...], tokens: int) -> CompiledGraph:
    """Compares only training, since torch's encoder takes another code path in inference."""
    graph = graph_of(model, shape, loss="MSELoss")
    torch.manual_seed(2)
    x = torch.randint(tokens, (4, *shape))
    target = torch.randn(4, *graph.target.shape)
    in_process = InProcessNetwork(graph, states_of(model, graph))
    F.mse_loss(model(x), target).backward()  # type: ignore[no-untyped-call]
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    in_process.train(x.numpy(), target.numpy())
    same_weights(graph, in_process, model)
    return graph


@pytest.mark.medium
def test_attention_with_need_weights_stays_bit_identical() -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.attention = nn.MultiheadAttention(8, 2, batch_first=True)

        def forward(self, x: Tensor) -> Tensor:
            mask = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
            found: Tensor = self.attention(x, x, x, attn_mask=mask)[0]
            return found

    graph = same_in_training_with_floats(Model(), (5, 8))
    assert graph.node("attention").config["need_weights"] is True


def same_in_training_with_floats(model: nn.Module, shape: tuple[int, ...]) -> CompiledGraph:
    graph = graph_of(model, shape, loss="MSELoss")
    torch.manual_seed(2)
    x, target = torch.randn(4, *shape), torch.randn(4, *shape)
    in_process = InProcessNetwork(graph, states_of(model, graph))
    F.mse_loss(model(x), target).backward()  # type: ignore[no-untyped-call]
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    in_process.train(x.numpy(), target.numpy())
    same_weights(graph, in_process, model)
    return graph


def test_dropout_applies_only_in_training() -> None:
    model = nn.Sequential(nn.Linear(6, 50), nn.Dropout(0.5), nn.Linear(50, 2))
    graph = graph_of(model, None, loss="MSELoss")
    in_process, again = (InProcessNetwork(graph, states_of(model, graph)) for _ in range(2))
    x, y = np.ones((4, 6), np.float32), np.ones((4, 2), np.float32)
    assert torch.equal(in_process.infer(x), model.eval()(torch.from_numpy(x)))
    assert in_process.train(x, y) == again.train(x, y)  # the seed depends on the step
    assert in_process.train(x, y) != in_process.train(x, y)


def test_several_inputs_and_arguments_with_defaults() -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.words, self.fc = nn.Embedding(5, 4), nn.Linear(3, 4)

        def forward(self, word: Tensor, numbers: Tensor, targets: Tensor | None = None) -> Tensor:
            if targets is not None:
                raise AssertionError
            return self.words(word) + self.fc(numbers)  # type: ignore[no-any-return]

    graph = graph_of(Model(), {"word": (), "numbers": (3,)})
    assert {name: (spec.shape, spec.dtype) for name, spec in graph.inputs.items()} == {
        "word": ((), "int64"), "numbers": ((3,), "float32"),
    }  # fmt: skip
    assert types(graph) == [("words", "Embedding"), ("fc", "Linear"), ("add", "Add")]


@pytest.mark.parametrize("batched", [True, False])
@pytest.mark.medium
def test_positional_parameter_can_be_frozen(batched: bool) -> None:
    model = Learned(batched=batched)
    model.places.requires_grad_(False)
    frozen = [node.id for node in graph_of(model, (5, 6)).nodes if node.frozen]
    assert frozen == ["places"]


# --- unsupported models -------------------------------------------------------


class Frozen(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.fc = nn.Linear(6, 6).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        return self.fc(x)  # type: ignore[no-any-return]


def branching(x: Tensor) -> Tensor:
    return x if x.sum() > 0 else x * 2


def random_branch(x: Tensor) -> Tensor:
    return x if torch.rand([]) > 0.1 else x * 2


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x * 2

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient * 2


class Mixed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a = nn.Linear(6, 6)
        self.scale = nn.Parameter(torch.ones(6))

    def forward(self, x: Tensor) -> Tensor:
        return self.a(x) * self.scale  # type: ignore[no-any-return]


def in_half_precision(x: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        return x.relu()


BAD: dict[str, tuple[nn.Module, str]] = {
    "autocast": (Lambda(in_half_precision), "chooses dtypes by the device, .* cast explicitly"),
    "a function": (
        Lambda(torch.cumsum), r"the forward of Lambda fails .*, line \d+\)",
    ),
    "an operator": (
        Lambda(torch.i0),
        r"i0 in the forward \(test_models_decomposed.py, line \d+\) needs the operator i0.default",
    ),
    "strides": (Lambda(lambda x: x.as_strided(x.shape, x.stride())), "as_strided.default"),
    "a mask as an index": (
        Lambda(lambda x: x * x[x > 0].mean()), r"index in .*line \d+\) gives a shape .* depends",
    ),
    "a number": (Lambda(lambda x: x * x.max().item()), "depends on the values of tensors"),
    "a root of the batch size": (Lambda(lambda x: x / len(x) ** 0.5), "depends on the batch size"),
    "a loop over the samples": (
        Lambda(lambda x: torch.stack([row * 2 for row in x])), "depends on the batch size",
    ),
    "the batch is mixed": (Lambda(lambda x: x.reshape(-1, 6)), "with the batch first"),
    "the batch is transposed": (Lambda(lambda x: x.transpose(0, 1)), "with the batch first"),
    "branch": (Lambda(branching), r"control flow .* on the values of tensors \(.*line \d+\)"),
    "chance": (Lambda(random_branch), "control flow or a shape depends on the values"),
    "a gradient of its own": (
        Lambda(lambda x: Doubled.apply(x) + 1), "Doubled is an autograd.Function, .* the same gra",
    ),
    "a wrapper": (nn.DataParallel(nn.Linear(6, 6)), r"pass the model in it, model\.module"),
    "two outputs": (Lambda(lambda x: (x, x)), "pass a function as the loss"),
    "frozen": (Frozen(), "no node can be trained: write trainable: false"),
    "float64": (nn.Linear(6, 6).double(), "weight is float64, but networks keep and send float32"),
    "shapes": (
        nn.Sequential(nn.Linear(6, 6), nn.Linear(5, 6)), r"layer 1 fails for samples of \[3, 6\]",
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", BAD)
def test_unsupported_operation_is_reported_with_its_location(name: str) -> None:
    model, words = BAD[name]
    with pytest.raises(SpecError, match=words) as error:
        graph_of(model, (3, 6))
    assert "\n" not in str(error.value)
    assert len(str(error.value)) < 500


class Random(nn.Module):
    """A random sequence of operations and layers on inputs of shape [4, 6]."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = random.Random(seed)
        later = torch.ones(4, 4, dtype=torch.bool).triu(1)
        layers: list[Callable[[], nn.Module]] = [
            lambda: nn.Linear(6, 6, bias=rng.random() < 0.5),
            lambda: nn.LayerNorm(6, eps=rng.choice((1e-5, 1e-2))),
            lambda: nn.BatchNorm1d(4, momentum=rng.choice((0.1, 0.4))),
            lambda: nn.GELU(rng.choice(("none", "tanh"))),
            lambda: nn.Softmax(rng.choice((1, 2, -1))),
            lambda: nn.ReLU(inplace=True),
        ]
        functions: list[Callable[[Tensor], Tensor]] = [
            lambda x: F.softmax(x, dim=1),
            lambda x: x + F.gelu(x, approximate="tanh"),
            lambda x: torch.sigmoid(x) * x,
            lambda x: x - x.tanh() / 4,
            lambda x: F.avg_pool2d(x.unsqueeze(1), 3, 1, 1, False, False).squeeze(1),
            lambda x: masked(x, ~later),
            lambda x: masked(x, torch.zeros(4, 4).masked_fill(later, -math.inf)),
            lambda x: torch.cat((x[:, 2:], x[:, :2]), dim=1),
            lambda x: masked(x, torch.eye(4)),
            lambda x: masked(x, torch.eye(4) > 0),
        ]
        self.layers = nn.ModuleList([nn.Linear(6, 6), *(rng.choice(layers)() for _ in range(3))])
        self.functions = [rng.choice(functions) for _ in self.layers]

    def forward(self, x: Tensor) -> Tensor:
        for layer, function in zip(self.layers, self.functions, strict=True):
            x = function(layer(x))
        return x


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
def test_random_model_matches_its_network(seed: int) -> None:
    """Up to rounding, since gradients are summed and attention is masked in another order."""
    torch.manual_seed(seed)
    model, x = Random(seed), torch.randn(4, 4, 6)
    graph = graph_of(model, (4, 6), loss="MSELoss")
    in_process = InProcessNetwork(graph, states_of(model, graph))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        target = torch.randn(4, *graph.target.shape)
        optimizer.zero_grad()
        F.mse_loss(model(x), target).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        in_process.train(x.numpy(), target.numpy())
    found = torch_names(graph, in_process.weights())
    for name, tensor in model.state_dict().items():
        assert np.allclose(found[name], tensor.numpy(), rtol=1e-4, atol=1e-6), name
    assert torch.allclose(in_process.infer(x.numpy()), model.eval()(x), rtol=1e-4, atol=1e-5)


class Changing(nn.Module):
    """Passes on an in-place operation's result, its operand, or a view of the operand."""

    def __init__(self, change: Callable[[Tensor], Tensor] | None, given: str) -> None:
        super().__init__()
        self.fc, self.relu = nn.Linear(6, 6), nn.ReLU(inplace=True)
        self.change, self.given = change, given

    def forward(self, x: Tensor) -> Tensor:
        before = self.fc(x)
        part = before.view(before.shape)
        after = self.relu(before) if self.change is None else self.change(before)
        return {"after": after, "before": before, "part": part}[self.given]


CHANGES: dict[str, Callable[[Tensor], Tensor] | None] = {
    "a method": lambda x: x.relu_(),
    "a function": lambda x: F.relu(x, inplace=True),
    "a sum": lambda x: x.add_(x.tanh()),
    "out=": lambda x: torch.sigmoid(x, out=x),
    "a module": None,
}


@pytest.mark.medium
@pytest.mark.parametrize("change", [name for name in CHANGES if name != "out="])
@pytest.mark.parametrize("given", ["before", "part"])
def test_change_in_place_reaches_the_operand_and_its_views(change: str, given: str) -> None:
    same(Changing(CHANGES[change], given), (6,))


def test_model_that_torch_cannot_train_is_rejected() -> None:
    with pytest.raises(SpecError, match="don't support automatic differentiation"):
        graph_of(Changing(CHANGES["out="], "after"), (6,))


def test_a_forward_that_changes_its_own_weights_is_refused() -> None:
    class Model(Mixed):
        def forward(self, x: Tensor) -> Tensor:
            self.scale.data.mul_(0.9)
            return super().forward(x)

    with pytest.raises(SpecError, match="changes scale, but a forward may change only buffers"):
        graph_of(Model(), (6,))


@pytest.mark.medium
def test_attention_with_another_mask_is_an_operator_graph() -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.attention = nn.MultiheadAttention(8, 2, batch_first=True)

        def forward(self, x: Tensor) -> Tensor:
            mask = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(2)
            found: Tensor = self.attention(x, x, x, attn_mask=mask, need_weights=False)[0]
            return found

    graph = same_in_training_with_floats(Model(), (5, 8))
    assert {node.type for node in graph.nodes} == {"OperatorGraph"}


@pytest.mark.medium
def test_tracing_leaves_the_model_as_it_was() -> None:
    model = EXAMPLES["resnet"].make().eval()
    before: dict[str, Array] = {k: v.numpy().copy() for k, v in model.state_dict().items()}
    state = torch.random.get_rng_state()
    graph_of(model, (3, 8, 8))
    assert not model.training
    assert torch.equal(torch.random.get_rng_state(), state)
    assert all(np.array_equal(before[k], v.numpy()) for k, v in model.state_dict().items())
