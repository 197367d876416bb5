"""A conversion that differs from its module is refused, and one that only rounds never is."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from memory_client import InMemory
from memory_swarm import MemorySwarm
from scale import SCALE
from torch import Tensor, nn

from p2pnet.client import submission
from p2pnet.data.fitting import fitted
from p2pnet.errors import ResourceError, SpecError
from p2pnet.from_torch import check, conversion
from p2pnet.from_torch.models import spec_and_loss
from p2pnet.from_torch.reference import Reference
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.component import Component

Spec = dict[str, Any]
pytestmark = pytest.mark.medium


def convert(model: nn.Module, shape: object = (6,), **options: Any) -> Spec:
    usual = {"name": "n", "loss": "CrossEntropyLoss", "optimizer": {"type": "Adam", "lr": 0.01}}
    return conversion.convert(model, input_shape=shape, **usual | options)[0]


def layers(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.LeakyReLU(0.1), nn.Dropout(0.3), nn.Linear(8, 8),
        nn.Tanh(), nn.Linear(8, 3),
    )  # fmt: skip


def node(spec: Spec, id: str) -> Spec:
    return next(each for each in spec["nodes"] if each["id"] == id)


FAULTS: dict[str, Callable[[Spec], None]] = {
    "layer whose output differs is 2,": lambda s: node(s, "2")["config"].update(negative_slope=0.2),
    "layer whose output differs is 3,": lambda s: node(s, "3")["config"].update(p=0.4),
    "the buffer 1.running_mean differs": lambda s: node(s, "1")["config"].update(momentum=0.2),
    "the gradient of 4.bias differs": lambda s: node(s, "4").update(trainable=False),
    "the gradient of 6.bias differs": lambda s: s["loss"]["config"].update(label_smoothing=0.01),
    "the update of 0.weight differs": lambda s: s["optimizer"].update(betas=[0.8, 0.999]),
}


@pytest.mark.parametrize("message", FAULTS)
def test_fault_of_the_converter_is_named(message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def faulty(*given: Any, **options: Any) -> Any:
        spec, loss = spec_and_loss(*given, **options)
        FAULTS[message](spec)
        return spec, loss

    monkeypatch.setattr(conversion, "spec_and_loss", faulty)
    with pytest.raises(SpecError, match=f"would differ from the module in training: .*{message}"):
        convert(layers())


def test_fault_in_inference_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def faulty(self: Component, *given: Any, right: Any = Component.infer, **more: Any) -> Any:
        return right(self, *given, **more) * (1.01 if self.vnode == "4" else 1)

    monkeypatch.setattr(Component, "infer", faulty)
    with pytest.raises(SpecError, match=r"in inference .* whose output differs is 4, by 1%"):
        convert(layers())


class Around(nn.Module):
    """Two layers with a function of the module and the features between them."""

    def __init__(self, function: Callable[[Any, Tensor], Tensor]) -> None:
        super().__init__()
        self.body, self.head, self.function, self.steps = (
            nn.Linear(6, 6),
            nn.Linear(6, 3),
            function,
            0,
        )

    def forward(self, x: Tensor) -> Any:
        return self.head(self.function(self, self.body(x)))


def hooked(_: Around, x: Tensor) -> Tensor:
    if x.requires_grad:
        x.register_hook(lambda gradient: gradient.clamp(-100, 100))  # type: ignore[no-untyped-call]
    return x


def counting(self: Around, x: Tensor) -> Tensor:
    self.steps += 1
    return x if self.steps < 1000 else x.tanh()


@pytest.mark.parametrize(
    ("function", "message"),
    [(hooked, "registers a gradient hook"), (counting, "steps changes in every step")],
)
def test_effects_that_a_few_steps_would_not_show_are_refused(function: Any, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        convert(Around(function))


def test_loss_that_reaches_the_users_module_is_refused_and_leaves_it_alone() -> None:
    model = Around(lambda _, x: x)

    def penalized(logits: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(logits, y) + model.head.weight.abs().sum()

    def annealed(logits: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(counting(model, logits), y)

    for loss, message in (penalized, "uses head.weight directly"), (annealed, "steps changes"):
        with pytest.raises(SpecError, match=message):
            convert(model, loss=loss)
    assert (model.steps, model.head.weight.grad) == (0, None)


@pytest.mark.parametrize(
    ("attach", "message"),
    [
        (lambda m, hook: m[4].weight.register_hook(hook), "4.weight has a gradient hook"),
        (lambda m, hook: m[4].bias.register_post_accumulate_grad_hook(hook), "4.bias has a gra"),
        (lambda m, hook: m[4].register_full_backward_hook(hook), "layer 4 has a backward hook"),
        (lambda m, hook: m.register_full_backward_pre_hook(hook), "the model has a backward hook"),
    ],
)
def test_gradient_hooks_are_refused(attach: Any, message: str) -> None:
    attach(model := layers(), lambda *_: None)
    with pytest.raises(SpecError, match=message):
        convert(model)


def test_module_optimizer_and_random_state_are_untouched() -> None:
    model = layers()
    optimizer = torch.optim.Adam(model[1:].parameters())
    model(torch.randn(4, 6)).sum().backward()
    optimizer.step()
    model.eval()

    def everything() -> Any:
        flags = [each.training for each in model.modules()]
        flags += [each.requires_grad for each in model.parameters()]
        gradients = [each.grad for each in model.parameters()]
        kept = optimizer.state_dict()["state"]
        drawn = [torch.get_rng_state(), random.getstate()[1], list(np.random.get_state()[1:3])]
        return copy.deepcopy([model.state_dict(), flags, gradients, kept, drawn])

    before = everything()
    convert(model, optimizer=optimizer)
    torch.testing.assert_close(everything(), before, rtol=0, atol=0)


class Pooled(nn.Module):
    """Tokens, a mask, dropout in attention, and a score's bias, which cannot have a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.score, self.out = nn.Embedding(3, 8, 0), nn.Linear(8, 1), nn.Linear(8, 2)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.2, batch_first=True)

    def forward(self, ids: Tensor, mask: Tensor) -> Any:
        x = self.layer(self.tokens(ids), src_key_padding_mask=mask == 0)
        return self.out((x * self.score(x).softmax(1)).sum(1))


def ill_conditioned() -> nn.Module:
    """Normalizes features that hardly vary, again and again."""
    blocks = [(nn.Linear(6, 6), nn.BatchNorm1d(6, eps=1e-12), nn.ReLU()) for _ in range(4)]
    nn.init.constant_(blocks[0][0].bias, 1000)
    return nn.Sequential(*(layer for block in blocks for layer in block), nn.Linear(6, 3))


HONEST: dict[str, tuple[Callable[[], nn.Module], dict[str, Any]]] = {
    "dropout and batch norm": (lambda: layers(int(torch.randint(1000, ()))), {}),
    "tokens": (Pooled, {"shape": {"ids": (5,), "mask": (5,)}}),
    "ill-conditioned": (ill_conditioned, {}),
    "diverging": (ill_conditioned, {"loss": "MSELoss", "optimizer": {"type": "SGD", "lr": 1e6}}),
    "logarithm": (lambda: nn.Sequential(Log(), nn.Linear(6, 3)), {}),
}


class Log(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x.log()


@pytest.mark.parametrize("kind", HONEST)
def test_rounding_is_never_refused(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The network rounds otherwise in every layer, as it may with another order of operations."""
    generator = torch.Generator().manual_seed(0)

    def rounded(self: Component, *given: Any, exact: Any = Component._compute) -> Any:
        output = exact(self, *given)
        if not self.params:
            return output
        return output + output * 1e-7 * torch.randn(output.shape, generator=generator)

    monkeypatch.setattr(Component, "_compute", rounded)
    make, options = HONEST[kind]
    for seed in range(50 if SCALE.as_written else 1):
        torch.manual_seed(seed)
        assert convert(make(), **options)["nodes"]


def test_mask_may_have_integers() -> None:
    graph = load_spec(convert(Pooled(), {"ids": (5,), "mask": (5,)}))
    mask = fitted(graph, "mask", np.array([[1, 1, 1, 0, 0]]))
    assert (mask.dtype, mask.tolist()) == (np.float32, [[1, 1, 1, 0, 0]])


def test_module_that_fails_on_all_random_batches_is_refused() -> None:
    with pytest.raises(SpecError, match=r"cannot be checked.* NaN or infinity"):
        convert(Around(lambda _, x: (-F.softplus(x)).sqrt()))


def test_large_model_gets_fewer_samples_and_needs_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []

    def counted(self: Reference, batch: Any, *, run: Any = Reference.run, **more: Any) -> Any:
        sizes.append(len(batch["y"]))
        return run(self, batch, **more)

    monkeypatch.setattr(
        Reference, "run", lambda s, b, seed, trains: counted(s, b, seed=seed, trains=trains)
    )
    monkeypatch.setattr(check, "FLOPS_MAX", 1)
    convert(layers())
    assert set(sizes) == {1, 2, 3}
    assert sum(sizes) <= 25
    monkeypatch.setattr(check, "free_memory_bytes", lambda: 1000)
    with pytest.raises(ResourceError, match="of memory, but"):
        convert(layers())


@pytest.mark.runs_on("virtual asyncio")
async def test_submit_refuses_before_uploading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submission, "submit", lambda *_: pytest.fail("it was uploaded"))
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        with pytest.raises(SpecError, match="gradient hook"):
            await client.submit(Around(hooked))
