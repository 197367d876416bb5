"""A user's own layers and losses train as in torch, and their weights load strictly."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from own_code import VAE, FocalLoss, classifier, evidence_loss
from torch import Tensor, nn

from p2pnet.compute.state import decode_state, weights_of
from p2pnet.data.fitting import fitted
from p2pnet.errors import SpecError, UsageError
from p2pnet.from_torch.conversion import convert
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.default_split import is_splittable
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = pytest.mark.medium

SGD = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}


def converted(
    model: nn.Module, loss: Any, **options: Any
) -> tuple[CompiledGraph, dict[str, bytes]]:
    """`convert` itself compares both, also with noise and in eval mode."""
    options = {"input_shape": (6,), "optimizer": {"type": "SGD", **SGD}} | options
    spec, states = convert(model, name="n", loss=loss, **options)
    graph = load_spec(spec)
    assert from_json(graph.to_json()) == graph
    return graph, states


def trains_alike(model: nn.Module, loss: Any, **options: Any) -> CompiledGraph:
    """Three steps of the network and of torch give the same state_dict."""
    graph, states = converted(model, loss, **options)
    trainer, loaded = LocalTrainer(graph, states, 0), copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), **SGD)  # type: ignore[arg-type]
    for samples in (8, 3, 6):
        x = torch.randn(samples, *graph.inputs["x"].shape)
        y = torch.rand(samples, *graph.target.shape)
        y = (3 * y).long() if graph.target.dtype == "int64" else y
        trainer.step([{"x": x.numpy(), "y": y.numpy()}])
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
    weights = {}
    for vnode, state in (states | trainer.states()).items():
        weights |= weights_of(vnode, decode_state(state)[0])
    found = {key: torch.tensor(array) for key, array in torch_names(graph, weights).items()}
    loaded.load_state_dict(found, strict=True)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=1e-5, atol=1e-6)
    return graph


class Around(nn.Module):
    """A function of the module and the input."""

    def __init__(self, function: Callable[[Any, Tensor], Any], **parts: nn.Module) -> None:
        super().__init__()
        self.a, self.b, self.function = nn.Linear(6, 6), nn.Linear(6, 6), function
        for name, part in parts.items():
            self.add_module(name, part)
        self.register_buffer("mean", torch.arange(6.0))
        self.register_buffer("hidden", torch.ones(6, 6).triu(1) > 0)
        self.register_buffer("infinite", torch.tensor([0, 0, 0, 0, 0, -torch.inf]))
        self.register_buffer("steps", torch.tensor(0), persistent=False)

    def forward(self, x: Tensor) -> Any:
        return self.function(self, x)


def without_gradients(m: Any, x: Tensor) -> Any:
    with torch.no_grad():
        features = m.a(x)
    return m.b(features)


def assigned(m: Any, x: Tensor) -> Any:
    h = m.a(x)
    view = h.view(-1, 2, 3)
    h[:, 0] = 1
    h[:, 1:3] += x[:, :2]
    return m.b(view.flatten(1))


def faded_in(m: Any, x: Tensor) -> Any:
    if m.training:
        m.steps += 1
    return m.b(x + m.a(x) * m.steps / 4)


def tied() -> nn.Module:
    model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
    model[2].weight = model[0].weight
    return model


def normed(*, training: bool, trained: bool) -> nn.Module:
    model = nn.Sequential(
        nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.5).eval(), nn.Linear(6, 6)
    )
    model[1](torch.randn(9, 6))
    model[1].train(training).requires_grad_(trained)
    return model


def images(m: Any, x: Tensor) -> Any:
    found = m.pixels(m.a(x).view(-1, 1, 2, 3))
    return found.mean(torch.arange(1, 3).tolist())


MODELS: dict[str, Callable[[], nn.Module]] = {
    "straight-through": lambda: Around(lambda m, x: m.b((h := m.a(x)) + (h.round() - h).detach())),
    "no_grad": lambda: Around(without_gradients),
    "assignment": lambda: Around(assigned),
    "counter": lambda: Around(faded_in),
    "constant buffers": lambda: Around(
        lambda m, x: (m.a(x - m.mean).masked_fill(m.hidden[3], 2.0) + m.infinite).softmax(1)
    ),
    "transposed weight": lambda: Around(lambda m, x: m.a(x).relu() @ m.a.weight),
    "float64 within": lambda: Around(lambda m, x: m.a(x).double().cumsum(1).float() / len(x)),
    "shared weight": tied,
    "frozen statistics": lambda: normed(training=False, trained=True),
    "frozen norm": lambda: normed(training=False, trained=False),
    "frozen scale": lambda: normed(training=True, trained=False),
    "spectral norm": lambda: nn.Sequential(
        nn.utils.parametrizations.spectral_norm(nn.Linear(6, 4))
    ),
    "spectral hook": lambda: nn.Sequential(nn.utils.spectral_norm(nn.Linear(6, 4))),
    "other layers": lambda: Around(
        images,
        pixels=nn.Sequential(
            nn.Conv2d(1, 4, 3, padding=1, padding_mode="reflect"),
            nn.InstanceNorm2d(4, track_running_stats=True),
            nn.PixelShuffle(2),
        ),
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_model_trains_as_in_torch(name: str) -> None:
    torch.manual_seed(0)
    trains_alike(MODELS[name](), nn.MSELoss())


def contrastive(found: Tensor, y: Tensor) -> Tensor:
    return F.cross_entropy(found @ y.T, torch.arange(len(y)))


@pytest.mark.parametrize(
    ("loss", "target", "class_dim"),
    [
        (FocalLoss(), ((), "int64"), 1),
        (nn.BCELoss(reduction="sum"), ((3,), "float32"), 0),
        (contrastive, ((3,), "float32"), 0),
    ],
    ids=["focal", "sum", "contrastive"],
)
def test_loss_trains_as_in_torch(loss: Any, target: object, class_dim: int) -> None:
    torch.manual_seed(0)
    graph = trains_alike(nn.Sequential(classifier(), nn.Sigmoid()), loss)
    assert ((graph.target.shape, graph.target.dtype), graph.class_dim) == (target, class_dim)
    assert not is_splittable(graph)


def test_target_is_not_one_that_only_broadcasts() -> None:
    graph, _ = converted(
        nn.Conv2d(1, 1, 1), lambda out, y: (out - y).abs().mean(), input_shape=(1, 4, 4)
    )
    assert graph.target.shape == (1, 4, 4)
    with pytest.raises(UsageError, match=r"not \[2\]: .* again with example="):
        fitted(graph, "y", np.zeros((3, 2), np.float32))


def test_loss_that_takes_labels_or_one_hot_targets_gets_labels() -> None:
    def either(logits: Tensor, y: Tensor) -> Tensor:
        dense = y if y.shape == logits.shape else F.one_hot(y.long(), 3).float()
        return F.binary_cross_entropy_with_logits(logits, dense)

    graph, _ = converted(nn.Linear(6, 3), either)
    assert fitted(graph, "y", np.array([2, 0])).tolist() == [2, 0]


def test_loss_that_ignores_the_target_takes_any() -> None:
    graph, _ = converted(Around(lambda m, x: m.a(x).square().mean()), lambda out, y: out)
    assert fitted(graph, "y", np.ones((3, 9, 9), np.int64)).tolist() == [0, 0, 0]


def test_outputs_need_not_have_the_batch_or_a_gradient() -> None:
    def outputs(m: Any, x: Tensor) -> dict[str, Tensor]:
        return {"y": m.a(x), "penalty": m.a.weight.square().sum(), "unused": m.b(x)}

    torch.manual_seed(0)
    trains_alike(Around(outputs), lambda out, y: F.l1_loss(out["y"], y) + out["penalty"] / 9)


def test_layers_beside_operator_graphs_keep_their_names_and_types() -> None:
    graph, _ = converted(VAE(), evidence_loss)
    kinds = {node.id: node.type for node in graph.nodes}
    assert [id for id in kinds if kinds[id] == "Linear"] == [
        "encoder.0", "encoder.2", "decoder.0", "decoder.2",
    ]  # fmt: skip
    assert (kinds["encoder.1"], kinds["decoder.1"]) == ("OperatorGraph", "ReLU")
    assert not graph.mixes_samples


def test_network_that_mixes_samples_is_not_split() -> None:
    graph, _ = converted(Around(lambda m, x: m.b(m.a(x).softmax(0))), "MSELoss")
    assert graph.mixes_samples
    assert not is_splittable(graph)


@pytest.mark.parametrize(
    ("loss", "options", "words"),
    [
        (nn.Bilinear(3, 3, 1), {}, "the loss has the parameter weight, .* move it into the model"),
        (nn.MSELoss(reduction="none"), {}, "must return one number for a batch"),
        (lambda out, y: (out - y[:, 9, 9]).sum(), {}, "the loss fails .* pass example="),
        (3, {}, "int is not a loss"),
        ("MSELoss", {"blocks": ["body"]}, "blocks has 'body', which is not a module"),
        ("MSELoss", {"lanes": 2, "replicas": 2}, "changes buffers .* needs micro_batches: 1"),
    ],
)
def test_refusal_says_what_to_do(loss: Any, options: dict[str, Any], words: str) -> None:
    with pytest.raises(SpecError, match=words):
        converted(classifier(), loss, **options)
