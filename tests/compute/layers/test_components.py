"""Components match torch in initialization, forward and backward pass, and optimizer step."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from component_cases import (
    CONFIGS,
    LANGUAGE_TYPES,
    NUMBERS,
    Read,
    check_matches_torch,
    check_param_shapes,
    make_component,
)
from torch import Tensor, nn

from p2pnet.compute.components import draw_seed, init_seed
from p2pnet.compute.layers.modules import MODULES
from p2pnet.compute.optimizers import Optimizer, clip_scale, gradient_squares
from p2pnet.errors import MalformedError, ResourceError, SpecError
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.losses_and_optimizers import LOSSES
from p2pnet.vnode.training.component import Component
from p2pnet.vnode.training.step_events import Metrics


class Places(nn.Embedding):
    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(torch.arange(x.shape[1]))


class Attention(nn.MultiheadAttention):
    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        return super().forward(x, x, x, attn_mask=mask, is_causal=True, need_weights=False)[0]


class Alone(nn.Module):
    """A bare parameter, such as a class token."""

    def __init__(self, *shape: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(shape))
        nn.init.normal_(self.weight, std=0.02)

    def forward(self, x: Tensor) -> Tensor:
        return self.weight.expand(len(x), -1, -1)


class Scaled(Alone):
    def forward(self, x: Tensor) -> Tensor:
        return x * self.weight


class Padded(nn.MultiheadAttention):
    """The first token is never masked, as a fully masked row would be NaN."""

    def forward(self, x: Tensor, seen: Tensor) -> Tensor:  # type: ignore[override]
        later = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
        return super().forward(
            x, x, x, key_padding_mask=seen == 0, attn_mask=later, need_weights=False
        )[0]


def attended(*inputs: Tensor) -> Tensor:
    return F.scaled_dot_product_attention(*inputs, is_causal=True)


# The plain torch equivalent of each type
MAKES: dict[str, Callable[[], Callable[..., Tensor]]] = {
    "Linear": lambda: nn.Linear(6, 4),
    "LayerNorm": lambda: nn.LayerNorm(6),
    "RMSNorm": lambda: nn.RMSNorm(6),
    "BatchNorm1d": lambda: nn.BatchNorm1d(2),
    "BatchNorm2d": lambda: nn.BatchNorm2d(2),
    "Conv2d": lambda: nn.Conv2d(2, 4, 3, stride=2, padding=1),
    "MaxPool2d": lambda: nn.MaxPool2d(2),
    "AvgPool2d": lambda: nn.AvgPool2d(2, padding=1),
    "AdaptiveAvgPool2d": lambda: nn.AdaptiveAvgPool2d(2),
    "Embedding": lambda: nn.Embedding(7, 6),
    "PositionalEmbedding": lambda: Places(9, 6),
    "MultiheadAttention": lambda: Attention(6, 2, batch_first=True),
    "ScaledDotProductAttention": lambda: attended,
    "Softmax": lambda: nn.Softmax(-1),
    "SoftCap": lambda: lambda x: (x / 30).tanh() * 30,
    "Scale": lambda: lambda x: x * -0.3,
    "Mean": lambda: lambda x: x.mean(-1),
    "Transpose": lambda: lambda x: x.transpose(1, 2),
    "Permute": lambda: lambda x: x.permute(0, 2, 1),
    "Reshape": lambda: lambda x: x.reshape(5, 2, 3, 2),
    "Narrow": lambda: lambda x: x[:, :, 1:4],
    "Add": lambda: lambda a, b, c: a + b + c,
    "Mul": lambda: lambda a, b, c: a * b * c,
    "Concat": lambda: lambda *inputs: torch.cat(inputs, dim=1),
    "Dropout": lambda: nn.Dropout(0.0),
    "StochasticDepth": lambda: lambda x: x,
    "LogSoftmax": lambda: nn.LogSoftmax(-1),
    "LeakyReLU": lambda: nn.LeakyReLU(0.2),
    "Softplus": lambda: nn.Softplus(2.0),
    "PReLU": lambda: nn.PReLU(2),
    "GroupNorm": lambda: nn.GroupNorm(1, 2),
    "Function": lambda: lambda x: x / 3,
    "Compare": lambda: lambda x: (x > 0.3).float(),
    "Parameter": lambda: Alone(2, 6),
    "Weighted": lambda: Scaled(6),
    "Constant": lambda: lambda x: torch.from_numpy(NUMBERS).expand(len(x), -1, -1),
    "Lookup": lambda: nn.Embedding(7, 6, padding_idx=1),
    "Conv1d": lambda: nn.Conv1d(2, 4, 3, padding=1),
    "ConvTranspose2d": lambda: nn.ConvTranspose2d(2, 4, 3, stride=2, output_padding=1),
    "MaxPool1d": lambda: nn.MaxPool1d(2),
    "AvgPool1d": lambda: nn.AvgPool1d(2),
    "AdaptiveAvgPool1d": lambda: nn.AdaptiveAvgPool1d(2),
    "AdaptiveMaxPool2d": lambda: nn.AdaptiveMaxPool2d(2),
    "Upsample": lambda: nn.Upsample(scale_factor=2, mode="bilinear"),
    "LSTM": lambda: Read(nn.LSTM(6, 4, num_layers=2, batch_first=True)),
    "GRU": lambda: Read(nn.GRU(6, 4, bidirectional=True, batch_first=True)),
    "MaskedAttention": lambda: Padded(6, 2, batch_first=True),
} | {
    name: getattr(nn, name)
    for name in (
        "Flatten", "ReLU", "GELU", "SiLU", "Tanh", "Sigmoid", "Identity", "ELU", "SELU", "ReLU6",
        "Hardswish", "Hardsigmoid", "Hardtanh", "Mish", "LogSigmoid",
    )
}  # fmt: skip


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def test_the_catalogue_and_torch_agree() -> None:
    assert set(MODULES) == {*COMPONENTS, *LOSSES} - LANGUAGE_TYPES - {"TiedLinear"}
    assert set(MAKES) == set(COMPONENTS) - LANGUAGE_TYPES - {
        "TiedLinear", "LocalHead", "HivemindExpert", "Adapter",
        "TokenEmbedding",  # compared with transformers
        "OperatorGraph",  # compared in tests/from_torch
    }  # fmt: skip
    for type in set(COMPONENTS) - LANGUAGE_TYPES - {"TiedLinear"}:
        check_param_shapes(type)


def test_the_seed_is_pinned() -> None:
    assert init_seed(0, "fc1") == 0xB06938C8C66D17B0
    assert init_seed(2**63 - 1, "ümlaut") == 0x8B0A83A01308A5B


def test_initial_weights_match_torch() -> None:
    torch.manual_seed(init_seed(5, "v"))
    plain = nn.Linear(6, 4)
    torch.manual_seed(1)
    before = torch.random.get_rng_state()
    made = Component("v", "Linear", CONFIGS["Linear"], seed=5).state()
    assert torch.equal(torch.random.get_rng_state(), before)
    assert np.array_equal(made["param.weight"], plain.weight.detach().numpy())
    assert np.array_equal(made["param.bias"], plain.bias.detach().numpy())
    other = Component("w", "Linear", CONFIGS["Linear"], seed=5).state()
    assert not np.array_equal(made["param.weight"], other["param.weight"])


@pytest.mark.parametrize("type", sorted(MAKES))
def test_forward_and_backward_match_torch(type: str) -> None:
    check_matches_torch(type, MAKES[type])


def test_outputs_and_gradients_are_contiguous() -> None:
    """As after a hop, since later results may depend on the memory layout."""
    component = make_component("Transpose")
    output, _ = component.forward(0, [torch.randn(3, 2, 6)])
    (gradient,), _ = component.backward(0, [torch.randn(3, 6, 2)])
    assert output.is_contiguous()
    assert gradient is not None
    assert gradient.is_contiguous()


def test_a_tied_weight_has_two_entries_and_one_gradient() -> None:
    component = make_component("Embedding")
    torch.manual_seed(init_seed(0, "v"))
    plain = nn.Embedding(7, 6)
    tokens = torch.tensor([[1, 1], [6, 2]])
    hidden, _ = component.forward("in", [tokens])
    scores, _ = component.forward("out", [hidden], entry=1)
    expected = F.linear(plain(tokens), plain.weight)
    assert torch.equal(scores, expected)
    gradient = torch.randn(scores.shape)
    expected.backward(gradient)
    (back,), head = component.backward("out", [gradient])
    assert back is not None
    (none,), embedding = component.backward("in", [back])
    assert none is None
    assert torch.equal(head[0] + embedding[0], plain.weight.grad)
    assert torch.equal(component.infer([hidden], entry=1), scores)


def test_running_statistics_are_held_until_the_step() -> None:
    component, plain = make_component("BatchNorm1d"), nn.BatchNorm1d(2)
    fresh = component.state()
    for part in range(3):
        x = torch.randn(5, 2, 6) + part
        component.forward(part, [x])
        plain(x)
        seen = component.infer([x])
        assert torch.equal(seen, nn.BatchNorm1d(2).eval()(x))  # still the old statistics
    for part in range(3):
        component.backward(part, [torch.zeros(5, 2, 6)])
    assert all(np.array_equal(component.state()[name], fresh[name]) for name in fresh)
    held = component.held_buffers()
    assert int(held["num_batches_tracked"]) == 3
    assert torch.equal(held["running_var"], plain.running_var)
    component.forget()
    assert component.held_buffers() == {}
    component.apply([torch.zeros(2), torch.zeros(2)], buffers=held)
    assert np.array_equal(component.state()["buffer.running_mean"], plain.running_mean.numpy())


def test_stashing_component_keeps_held_buffers_across_steps() -> None:
    component = make_component("BatchNorm1d", stash=1)
    component.forward(1, [torch.randn(5, 2, 6)])
    held = component.held_buffers()
    component.forward(2, [torch.randn(5, 2, 6)])  # of the next step
    component.apply(component.backward(1, [torch.ones(5, 2, 6)])[1], buffers=held)
    assert int(component.held_buffers()["num_batches_tracked"]) == 2
    assert component.state()["buffer.num_batches_tracked"] == 1


def test_a_stashed_pass_keeps_the_weights_of_its_forward() -> None:
    options: dict[str, Any] = {"optimizer": "SGD", "optimizer_config": {"lr": 1.0}}
    component = make_component("Linear", stash=1, **options)
    plain = make_component("Linear", **options)
    x, gradient = torch.randn(2, 6), torch.randn(2, 4)
    component.forward(1, [x])
    component.forward(2, [x])
    plain.forward(2, [x])
    expected = plain.backward(2, [gradient])
    before = component.state()["param.weight"]
    component.apply(component.backward(1, [gradient])[1])
    assert not np.array_equal(component.state()["param.weight"], before)
    (back,), params = component.backward(2, [gradient])
    assert torch.equal(back, expected[0][0])  # type: ignore[arg-type]
    assert all(torch.equal(a, b) for a, b in zip(params, expected[1], strict=True))


def test_random_numbers_follow_the_seed() -> None:
    component = make_component("Dropout", p=0.5)
    assert component.draws
    x = torch.ones(4, 50)
    before = torch.random.get_rng_state()
    one, again, other = (component.forward(i, [x], draw=d)[0] for i, d in enumerate((5, 5, 6)))
    assert torch.equal(torch.random.get_rng_state(), before)
    assert torch.equal(one, again)
    assert not torch.equal(one, other)
    torch.manual_seed(5)
    assert torch.equal(one, F.dropout(x, 0.5))
    assert torch.equal(component.infer([x]), x)
    assert draw_seed(0, "drop", 3, 1) == 0xDCC41052ADE2870B
    assert not make_component("Linear").draws


def test_gradient_clipping_matches_torch() -> None:
    component = make_component("Linear", optimizer_config={"lr": 1.0})
    torch.manual_seed(init_seed(0, "v"))
    plain = nn.Linear(6, 4)
    x, gradient = torch.randn(3, 6), torch.randn(3, 4)
    plain(x).backward(gradient)
    component.forward(0, [x])
    _, params = component.backward(0, [gradient])
    squares = gradient_squares(params)
    norm = math.sqrt(math.fsum(squares))
    assert norm == pytest.approx(
        float(nn.utils.get_total_norm([p.grad for p in plain.parameters()]))
    )
    nn.utils.clip_grads_with_norm_(plain.parameters(), 0.5, torch.tensor(norm))
    torch.optim.SGD(plain.parameters(), lr=1.0).step()
    component.apply(params, norm=norm, clip_norm=0.5)
    assert np.array_equal(component.state()["param.weight"], plain.weight.detach().numpy())
    assert clip_scale(0.1, 0.5) == 1.0
    assert gradient_squares([]) == []


def test_token_embedding_validates_its_tokens() -> None:
    with pytest.raises(MalformedError, match="got tokens 0 to 7, but it has 7"):
        make_component("TokenEmbedding").infer([torch.zeros(1, 2, 6), torch.tensor([[0, 7]])])


@pytest.mark.parametrize("hidden", [0, 5])
@pytest.mark.parametrize("over", ["all", "last", "picture"])
@pytest.mark.parametrize("loss", ["CrossEntropyLoss", "MSELoss"])
def test_local_head_is_a_loss_with_weights(loss: str, over: str, hidden: int) -> None:
    shape = {"all": (2, 6), "last": (4, 6), "picture": (3, 5, 2)}[over]
    config = {
        "loss": loss, "over": over, "hidden": hidden, "in_features": 6 if over == "last" else 12,
        "out_features": 3, "class_dim": -1,
    }  # fmt: skip
    head = make_component("LocalHead", **config)
    assert head.is_loss
    x = torch.randn(2, *shape)
    places = (2, 4) if over == "last" else (2,)
    y = torch.randint(3, places) if loss == "CrossEntropyLoss" else torch.randn(*places, 3)
    value, metrics = head.forward(0, [x, y], [True, False])
    assert metrics is not None
    assert metrics.loss == float(value)
    (back, none), params = head.backward(0, [], 0.5)
    assert back is not None
    assert back.shape == x.shape
    assert none is None
    assert len(params) == (6 if hidden else 4)
    head.forward(0, [x, y], [True, False])
    twice, _ = head.backward(0, [], 1.0)
    assert torch.allclose(twice[0], 2 * back)  # type: ignore[arg-type, operator]


def test_gradients_are_held_until_applied() -> None:
    component = make_component("Linear", optimizer="SGD", optimizer_config={"lr": 1.0})
    before = component.state()
    component.forward("k", [torch.ones(2, 6)])
    _, gradients = component.backward("k", [torch.ones(2, 4)])
    assert all(np.array_equal(component.state()[name], before[name]) for name in before)
    component.apply(gradients)
    assert np.allclose(component.state()["param.weight"], before["param.weight"] - 2)


def test_backward_pass_stays_within_the_component() -> None:
    source = torch.ones(2, 6, requires_grad=True)
    component = make_component("Linear")
    component.forward("k", [source * 2])
    component.backward("k", [torch.ones(2, 4)])
    assert source.grad is None


def test_only_requested_gradients_are_computed() -> None:
    component = make_component("Add")
    component.forward("k", [torch.ones(2, 3)] * 2, [True, False])
    (wanted, unwanted), params = component.backward("k", [torch.ones(2, 3)])
    assert wanted is not None
    assert unwanted is None
    assert params == []
    component.forward("k", [torch.ones(2, 3)] * 2, [False, False])  # no gradients
    assert component.backward("k", [torch.ones(2, 3)]) == ([None, None], [])


def test_gradients_of_several_consumers_are_summed_in_order() -> None:
    component = make_component("ReLU")
    component.forward("k", [torch.ones(1, 1)])
    big, small = torch.full((1, 1), 1e8), torch.full((1, 1), 1.0)
    (in_order,), _ = component.backward("k", [big, -big, small])
    component.forward("k", [torch.ones(1, 1)])
    (otherwise,), _ = component.backward("k", [big, small, -big])
    assert float(in_order) == 1
    assert float(otherwise) == 0


def test_losses() -> None:
    prediction = torch.tensor([[2.0, 1.0], [0.0, 3.0], [1.0, 0.0]])
    loss, metrics = make_component("CrossEntropyLoss").forward(
        0, [prediction, torch.tensor([0, 0, 0])], [True, False]
    )
    expected = nn.functional.cross_entropy(prediction, torch.tensor([0, 0, 0]))
    assert torch.equal(loss, expected)
    assert metrics == Metrics(float(expected), 2, 3)
    component = make_component("MSELoss")
    _, metrics = component.forward(0, [prediction, torch.zeros(3, 2)], [True, False])
    assert metrics == Metrics(2.5, 0, 3)
    (half, target), _ = component.backward(0, [], 0.5)
    assert target is None
    assert torch.allclose(half, prediction / 6)


OTHER_LOSSES: dict[str, list[dict[str, Any]]] = {
    "L1Loss": [{}],
    "HuberLoss": [{"delta": 0.3}],
    "SmoothL1Loss": [{"beta": 0.3}],
    "BCEWithLogitsLoss": [{}, {"pos_weight": (2.0, 0.5, 1.0)}],
    "CrossEntropyLoss": [{"weight": (2.0, 0.5, 1.0), "label_smoothing": 0.1}, {"ignore_index": 1}],
    "NLLLoss": [{}, {"weight": (2.0, 0.5, 1.0), "ignore_index": 1}],
}


@pytest.mark.parametrize(
    ("type", "config"),
    [(type, config) for type, configs in OTHER_LOSSES.items() for config in configs],
    ids=str,
)
def test_losses_are_bit_identical_to_torch(type: str, config: dict[str, Any]) -> None:
    torch.manual_seed(5)
    prediction = torch.randn(6, 3).log_softmax(-1).requires_grad_()
    classes = torch.tensor([0, 1, 2, -100, 2, 0])
    target = classes if LOSSES[type].target({"class_dim": 1}, (3,))[1] == "int64" else None
    if config.get("ignore_index") == 1 and target is not None:
        target = target.clamp(min=0)
    target = torch.rand(6, 3).round() if target is None else target
    tensors = {key: torch.tensor(value) for key, value in config.items() if "weight" in key}
    expected = getattr(nn, type)(**config | tensors)(prediction, target)
    expected.backward()
    component = make_component(type, **config)
    loss, metrics = component.forward(0, [prediction, target], [True, False])
    assert torch.equal(loss, expected)
    assert torch.equal(component.backward(0, [])[0][0], prediction.grad)  # type: ignore[arg-type]
    assert metrics is not None
    if target.dtype == torch.int64:
        assert metrics.samples == int((target != config.get("ignore_index", -100)).sum())


def test_fully_ignored_targets_give_zero_loss() -> None:
    component = make_component("CrossEntropyLoss")
    target = torch.full((2,), -100)
    _, metrics = component.forward(0, [torch.ones(2, 3), target], [True, False])
    assert metrics == Metrics(0.0, 0, 1)
    assert not bool(component.backward(0, [])[0][0].any())  # type: ignore[union-attr]


def test_pixelwise_classes() -> None:
    prediction, target = torch.randn(2, 3, 4), torch.zeros(2, 4, dtype=torch.int64)
    loss, metrics = make_component("CrossEntropyLoss").forward(0, [prediction, target])
    assert torch.equal(loss, nn.functional.cross_entropy(prediction, target))
    assert metrics is not None
    assert metrics.samples == 8


BAD_INPUTS = {
    "width": ("Linear", [torch.ones(2, 5)]),
    "dtype": ("Linear", [torch.ones(2, 6, dtype=torch.float64)]),
    "no batch": ("ReLU", [torch.tensor(1.0)]),
    "add broadcasts": ("Add", [torch.ones(2, 3), torch.ones(2, 1)]),
    "mse broadcasts": ("MSELoss", [torch.ones(2, 3), torch.ones(2, 1)]),
    "batches differ": ("CrossEntropyLoss", [torch.ones(2, 3), torch.zeros(3, dtype=torch.int64)]),
    "empty batch": ("CrossEntropyLoss", [torch.ones(0, 3), torch.zeros(0, dtype=torch.int64)]),
    "probabilities": ("CrossEntropyLoss", [torch.ones(2, 3), torch.ones(2, 3)]),
    "short target": ("CrossEntropyLoss", [torch.ones(2, 3), torch.zeros(2, dtype=torch.int32)]),
    "class too high": ("CrossEntropyLoss", [torch.ones(2, 3), torch.tensor([0, 3])]),
    "class below 0": ("CrossEntropyLoss", [torch.ones(2, 3), torch.tensor([0, -1])]),
    "one input": ("MSELoss", [torch.ones(2, 3)]),
    "no samples": ("Linear", [torch.ones(0, 6)]),
    "numbers for tokens": ("Embedding", [torch.ones(2, 3)]),
    "token too high": ("Embedding", [torch.tensor([[0, 7]])]),
    "token too low": ("Embedding", [torch.tensor([[0, -1]])]),
    "no batch of pictures": ("MaxPool2d", [torch.ones(2, 6, 4)]),
    "channels": ("Conv2d", [torch.ones(2, 3, 6, 4)]),
    "too long": ("PositionalEmbedding", [torch.ones(2, 10, 6)]),
    "places broadcast": ("PositionalEmbedding", [torch.ones(2, 3, 1)]),
    "mul broadcasts": ("Mul", [torch.ones(2, 3), torch.ones(2, 1)]),
    "two queries": ("MultiheadAttention", [torch.ones(2, 3, 6), torch.ones(2, 3, 6)]),
    "head's class": ("LocalHead", [torch.ones(2, 12), torch.tensor([0, 3])]),
    "head's target": ("LocalHead", [torch.ones(2, 12), torch.ones(2)]),
    "mixed shapes": ("CrossEntropyLoss", [torch.ones(2, 3, 4), torch.tensor([0, 1])]),
}


@pytest.mark.parametrize("name", BAD_INPUTS)
def test_invalid_inputs_are_refused(name: str) -> None:
    type, inputs = BAD_INPUTS[name]
    component = make_component(type)
    with pytest.raises(MalformedError, match=r"^v "):
        component.forward("k", inputs)
    with pytest.raises(MalformedError, match=r"^v "):
        component.infer(inputs)


@pytest.mark.parametrize(
    ("type", "few", "enough"),
    [("BatchNorm1d", (1, 2), (2, 2)), ("BatchNorm2d", (1, 2, 1, 1), (1, 2, 1, 2))],
)
def test_batch_norm_refuses_one_value_per_channel(
    type: str, few: tuple[int, ...], enough: tuple[int, ...]
) -> None:
    component = make_component(type)
    with pytest.raises(
        MalformedError, match=rf"^v \({type}\) got one value per channel, .* larger b"
    ):
        component.forward("k", [torch.ones(few)])
    component.forward("k", [torch.ones(enough)])
    assert component.infer([torch.ones(few)]).shape == few


def test_mismatched_gradient_leaves_the_pass_intact() -> None:
    component = make_component("Linear")
    component.forward("k", [torch.ones(2, 6)])
    for gradient in (torch.ones(2, 1), torch.ones(1, 4), torch.ones(2, 4, dtype=torch.float64)):
        with pytest.raises(MalformedError, match=r"v got a gradient"):
            component.backward("k", [torch.ones(2, 4), gradient])
    component.backward("k", [torch.ones(2, 4)])
    with pytest.raises(KeyError):
        component.backward("k", [torch.ones(2, 4)])


@pytest.mark.parametrize(
    ("type", "config"),
    [("Conv9d", {}), ("Linear", {"in_features": 3}), ("ReLU", {"inplace": True}),
     ("Linear", {"in_features": 2, "out_features": 2, "device": "meta"})],
)  # fmt: skip
def test_the_catalogue_is_closed(type: str, config: dict[str, object]) -> None:
    with pytest.raises(SpecError, match=r"^v "):
        Component("v", type, config, seed=0)


def test_oversized_component_raises_a_resource_error() -> None:
    with pytest.raises(ResourceError, match="not enough memory for v"):
        Component("v", "Linear", {"in_features": 2**30, "out_features": 2**30}, seed=0)


def stepped(optimizer: str, config: dict[str, object], steps: int = 2) -> Component:
    component = make_component("Linear", optimizer=optimizer, optimizer_config=config)
    for _ in range(steps):
        component.forward(0, [torch.ones(2, 6)])
        component.apply(component.backward(0, [torch.ones(2, 4)])[1])
    return component


OPTIMIZER_STATES = {
    "Adam": ("Adam", {}, {"exp_avg", "exp_avg_sq", "step"}),
    "SGD": ("SGD", {}, set()),
    "SGD with momentum": ("SGD", {"momentum": 0.9, "nesterov": True}, {"momentum_buffer"}),
}


@pytest.mark.parametrize("name", OPTIMIZER_STATES)
def test_training_resumes_from_a_saved_state(name: str) -> None:
    optimizer, config, keys = OPTIMIZER_STATES[name]
    component = stepped(optimizer, config)
    state = component.state()
    assert set(state) == {"param.weight", "param.bias"} | {
        f"opt.{param}.{key}" for param in ("weight", "bias") for key in keys
    }
    other = stepped(optimizer, config, steps=5)
    other.load(state, 2)
    for one in (component, other):
        one.forward(0, [torch.ones(2, 6)])
        one.apply(one.backward(0, [torch.ones(2, 4)])[1])
    after, also = component.state(), other.state()
    assert set(after) == set(also)
    for tensor in after:
        assert np.array_equal(after[tensor], also[tensor]), tensor
        assert tensor.endswith("step") or not np.array_equal(after[tensor], state[tensor])


@pytest.mark.parametrize(
    ("type", "config"),
    [
        ("Adam", {}),
        ("AdamW", {}),
        ("AdamW", {"lr": 0.1, "weight_decay": 0.3}),
        ("Adam", {"lr": 0.1, "betas": (0.5, 0.9), "eps": 1e-3, "weight_decay": 0.1}),
        ("SGD", {"lr": 0.1}),
        ("SGD", {"lr": 0.1, "momentum": 0.9, "dampening": 0.2, "weight_decay": 0.1}),
        ("SGD", {"lr": 0.1, "momentum": 0.9, "nesterov": True}),
        ("RMSprop", {}),
        ("RMSprop", {"lr": 0.1, "alpha": 0.9, "momentum": 0.9, "centered": True}),
    ],
    ids=str,
)
def test_optimizers_are_bit_identical_to_torch(type: str, config: dict[str, object]) -> None:
    torch.manual_seed(4)
    params = {"a": torch.randn(7, 5), "b": torch.randn(3)}
    plain = [nn.Parameter(param.clone()) for param in params.values()]
    theirs = getattr(torch.optim, type)(plain, **config)
    ours = Optimizer(type, config)
    for _ in range(5):
        gradients = [torch.randn(param.shape) for param in plain]
        for param, gradient in zip(plain, gradients, strict=True):
            param.grad = gradient.clone()
        theirs.step()
        ours.step(params, gradients)
    for (name, param), other in zip(params.items(), plain, strict=True):
        assert torch.equal(param, other)
        kept = {key: value for key, value in theirs.state[other].items() if value is not None}
        assert sorted(ours.state[name]) == sorted(kept)
        assert all(torch.equal(ours.state[name][key], kept[key]) for key in kept)
        shapes = {key: tuple(value.shape) for key, value in kept.items()}
        assert ours.kept(param.shape) == shapes


def test_state_without_optimizer_loads_only_at_step_0() -> None:
    weights = {name: a for name, a in stepped("Adam", {}).state().items() if "param." in name}
    component = stepped("Adam", {})
    component.load(weights, 0)
    assert set(component.state()) == set(weights)
    with pytest.raises(MalformedError, match=r"lacks the tensor opt\."):
        component.load(weights, 2)


def test_mismatched_state_changes_nothing() -> None:
    component = stepped("Adam", {})
    before = component.state()
    good = stepped("Adam", {}, steps=4).state()
    bad_states = {
        "missing": {name: array for name, array in good.items() if name != "param.bias"},
        "unknown": good | {"buffer.b": np.zeros(1, np.float32)},
        "shape": good | {"param.bias": np.zeros(5, np.float32)},
        "dtype": good | {"opt.bias.exp_avg": np.zeros(4)},
        "scalar": good | {"opt.bias.step": np.zeros(1, np.float32)},
        "negative": good | {"opt.bias.step": np.array(-1, np.float32)},
        "nan": good | {"opt.bias.step": np.array(np.nan, np.float32)},
        "half": good | {"opt.weight.step": np.array(0.5, np.float32)},
    }
    for name, state in bad_states.items():
        with pytest.raises(MalformedError):
            component.load(state, 4)
        after = component.state()
        assert all(np.array_equal(after[key], before[key]) for key in before), name
    component.load(good, 4)


@pytest.mark.parametrize("shape", [(2, 6), (3, 5, 6)])
def test_a_linears_gradients_are_within_the_bound(shape: tuple[int, ...]) -> None:
    generator = torch.Generator().manual_seed(11)
    component = make_component("Linear")
    for scale in (1e-3, 1.0, 1e3):
        x = scale * torch.randn(shape, generator=generator)
        output, _ = component.forward(0, [x])
        _, gradients = component.backward(0, [torch.randn(output.shape, generator=generator)])
        largest = max(float(gradient.abs().max()) for gradient in gradients)
        assert largest <= component.bound < 1e6


def test_other_layers_have_no_gradient_bound() -> None:
    component = make_component("Linear")
    output, _ = component.forward(0, [torch.full((2, 6), 1e30)])
    _, gradients = component.backward(0, [torch.full_like(output, 1e30)])
    assert not all(bool(torch.isfinite(gradient).all()) for gradient in gradients)
    assert component.bound > 1e37, "it overflows, and the bound says that it might"
    norm = make_component("LayerNorm")
    output, _ = norm.forward(0, [torch.randn(2, 6)])
    norm.backward(0, [torch.ones_like(output)])
    assert norm.bound == float("inf")
