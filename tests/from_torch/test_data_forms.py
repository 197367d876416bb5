"""Data of any dtype, shape and batch size trains as in the module, or is refused with a remedy."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from composed_models import Function
from job_swarm import FedSwarm, ended
from memory_client import InMemory
from memory_swarm import MemorySwarm
from safetensors.torch import load_file
from torch import Tensor, nn

from p2pnet.compute.state import decode_state, weights_of
from p2pnet.data.fitting import fit
from p2pnet.errors import SpecError, UsageError
from p2pnet.from_torch.conversion import convert
from p2pnet.from_torch.models import spec_of
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.frozen_graphs import frozen
from p2pnet.graph.spec import load_spec
from p2pnet.training.batches import validate_batch
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = pytest.mark.medium

SGD = {"type": "SGD", "lr": 0.1}
LABELS = torch.arange(12) % 3
CROSS_ENTROPY = nn.CrossEntropyLoss()
Converted = tuple[CompiledGraph, dict[str, bytes]]


@pytest.fixture(autouse=True)
def seeded() -> None:
    torch.manual_seed(0)


def converted(model: nn.Module, loss: Any = CROSS_ENTROPY, **options: Any) -> Converted:
    spec, states = convert(model, name="n", loss=loss, optimizer=SGD, **options)
    return from_json(load_spec(spec).to_json()), states  # as a later command gets it


def stepped(model: nn.Module, x: Any, y: Tensor, loss: Any = CROSS_ENTROPY) -> dict[str, Tensor]:
    """The weights after a step in plain torch."""
    model = copy.deepcopy(model)
    loss(model(**x) if isinstance(x, dict) else model(x), y).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return model.state_dict()


def assert_steps_to(wanted: dict[str, Tensor], network: Converted, x: Any, y: Any) -> None:
    graph, states = network
    trainer, weights = LocalTrainer(graph, states, 0), {}
    trainer.step(validate_batch(graph, x, y).micro_batches)
    for vnode, state in (states | trainer.states()).items():
        weights |= weights_of(vnode, decode_state(state)[0])
    found = {key: torch.tensor(array) for key, array in torch_names(graph, weights).items()}
    torch.testing.assert_close(found, wanted)


def reading(read: Callable[[Tensor], Tensor]) -> nn.Module:
    return Function(lambda self, x: self.head(read(x)), head=nn.Linear(4, 3))


def pixels(x: Tensor) -> Tensor:
    return x / 255 if x.dtype == torch.uint8 else x.float()


class Padded(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention = nn.MultiheadAttention(4, 1, batch_first=True)

    def forward(self, items: Tensor, padding: Tensor) -> Any:
        return self.attention(items, items, items, key_padding_mask=padding)[0][:, 0, :3]


class Filled(nn.Linear):
    def forward(self, items: Tensor, padding: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(items).masked_fill(padding[..., None], 0).mean(1)


def padded() -> dict[str, Tensor]:
    return {"items": torch.randn(12, 7, 4), "padding": torch.arange(7) > LABELS[:, None]}


# Dtypes


def test_boolean_mask_masks_or_is_refused() -> None:
    model, x = Padded(), padded()
    assert_steps_to(stepped(model, x, LABELS), converted(model, example=(x, LABELS)), x, LABELS)
    guessed, _ = converted(model, input_shape={"items": (7, 4), "padding": (7,)})
    for graph in guessed, frozen(guessed, "release"):
        with pytest.raises(UsageError, match=r"padding is bool, .* float32 .* example="):
            validate_batch(graph, x, LABELS)


def test_input_that_must_be_boolean_needs_no_example() -> None:
    model, x = Filled(4, 3), padded()
    network = converted(model, input_shape={"items": (7, 4), "padding": (7,)})
    wanted = stepped(model, x, LABELS)
    assert_steps_to(wanted, network, x, LABELS)
    assert_steps_to(wanted, network, x | {"padding": x["padding"].long()}, LABELS)
    with pytest.raises(UsageError, match="padding has 2, but the network takes bool, 0 to 1"):
        validate_batch(network[0], x | {"padding": 2 * x["padding"]}, LABELS)


def test_bytes_are_scaled_or_refused() -> None:
    model, x = reading(pixels), torch.randint(256, (12, 4), dtype=torch.uint8)
    network = converted(model, example=(x, LABELS))
    assert_steps_to(stepped(model, x, LABELS), network, x, LABELS)
    for other in x.long(), x.float():
        with pytest.raises(UsageError, match="otherwise than the uint8"):
            fit(network[0], other.numpy(), LABELS.numpy())
    with pytest.raises(UsageError, match=r"x is uint8, .* example="):
        fit(converted(model, input_shape=(4,))[0], x.numpy(), LABELS.numpy())


def test_module_that_takes_only_floats_gets_any_numbers_as_floats() -> None:
    graph, _ = converted(nn.Sequential(nn.Linear(4, 3)))
    assert b"data_dtypes" not in graph.to_json()
    for dtype in "bool", "uint8", "int64":
        assert fit(graph, np.ones((12, 4), dtype), LABELS.numpy())[0].dtype == np.float32


def test_large_ids_are_never_rounded() -> None:
    model = reading(lambda ids: (ids.long() % 7).float())
    x = torch.arange(48).view(12, 4) + 10**8 + 1
    network = converted(model, example=(x, LABELS))
    assert_steps_to(stepped(model, x, LABELS), network, x, LABELS)
    with pytest.raises(UsageError, match=r"as a float, which may be rounded"):
        fit(network[0], x.float().numpy(), LABELS.numpy())
    with pytest.raises(UsageError, match=r"x has 100000001, which float32 would round"):
        fit(converted(model, input_shape=(4,))[0], x.numpy(), LABELS.numpy())


def test_target_may_be_boolean() -> None:
    def hidden(output: Tensor, y: Tensor) -> Tensor:
        return output.masked_fill(y, 0).square().mean()

    model, x, y = nn.Linear(4, 3), torch.randn(12, 4), torch.rand(12, 3) < 0.5
    assert_steps_to(stepped(model, x, y, hidden), converted(model, hidden, example=(x, y)), x, y)


@pytest.mark.more
@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("dtype", [torch.uint8, torch.bool])
async def test_job_on_a_file_keeps_its_dtype(tmp_path: Path, dtype: torch.dtype) -> None:
    model = reading(lambda x: x / 255 if x.dtype == dtype else x.float())
    x = torch.randint(0, 2, (12, 4)).to(dtype)
    np.savez(own := tmp_path / "own.npz", x=x.numpy(), y=LABELS.numpy())
    np.savez(other := tmp_path / "other.npz", x=x.long().numpy(), y=LABELS.numpy())
    async with FedSwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        await client.submit(model, name="n", example=(x, LABELS), optimizer=SGD)
        net = await client.network("n")
        with pytest.raises(UsageError, match="x is int64"):
            await net.begin_job(str(other), epochs=1, batch_size=12)
        await net.begin_job(str(own), epochs=1, batch_size=12)
        assert (await ended(net))["state"] == "done"
        torch.testing.assert_close(await net.state_dict(), stepped(model, x, LABELS))


# Shapes


@pytest.mark.parametrize(
    ("loss", "shape"),
    [
        (lambda output, y: (output.squeeze(1) - y).square().mean(), ()),
        (lambda output, y: (output - y).square().mean(), (1,)),
    ],
    ids=["squeezed", "column"],
)
def test_regression_compares_each_sample_with_its_target(loss: Any, shape: tuple[int, ...]) -> None:
    model, x, y = nn.Sequential(nn.Linear(4, 1)), torch.randn(12, 4), torch.randn(12)
    network = converted(model, loss)
    assert network[0].target.shape == shape
    wanted = stepped(model, x, y.view(12, *shape), loss)
    assert_steps_to(wanted, network, *fit(network[0], x.numpy(), y.numpy()))


def test_target_is_not_reshaped_if_that_changes_the_loss() -> None:
    def pairs(output: Tensor, y: Tensor) -> Tensor:
        return ((output @ output.T) * (y == y.transpose(0, -1))).mean()

    model, x, y = nn.Sequential(nn.Linear(4, 3)), torch.randn(12, 4), LABELS[:, None]
    with pytest.raises(UsageError, match=r"y must be \[\] per sample, not \[1\]: .* example="):
        fit(converted(model, pairs)[0], x.numpy(), y.numpy())
    assert_steps_to(stepped(model, x, y, pairs), converted(model, pairs, example=(x, y)), x, y)


def test_example_may_have_the_probabilities_of_classes() -> None:
    model, x, y = nn.Linear(4, 3), torch.randn(12, 4), torch.randn(12, 3).softmax(1)
    assert_steps_to(stepped(model, x, y), converted(model, example=(x, y)), x, y)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"example": torch.zeros(2, 7, 4)}, r"must be a batch \(x, y\)"),
        ({"example": (padded(), LABELS[:5])}, "12 samples in items and 5 in y"),
        ({"example": ({"thing": LABELS}, LABELS)}, "'thing', but the forward takes items, padding"),
        ({"example": ((LABELS,) * 3, LABELS)}, "as a dict"),
        ({"example": (padded(), LABELS), "input_shape": (4,)}, "leave out input_shape"),
    ],
)
def test_wrong_example_is_explained(options: dict[str, Any], words: str) -> None:
    with pytest.raises(SpecError, match=words):
        converted(Padded(), **options)


# Batch sizes


def hardest(output: Tensor, y: Tensor) -> Tensor:
    losses = F.cross_entropy(output, y, reduction="none")
    return losses.topk(min(16, len(losses))).values.mean()


def test_loss_that_changes_with_large_batches_needs_a_limit() -> None:
    model, x = nn.Sequential(nn.Linear(4, 3)), torch.randn(12, 4)
    with pytest.raises(SpecError, match=r"topk depends on the batch size .* batch_max=16$"):
        converted(model, hardest)
    network = converted(model, hardest, batch_max=16)
    assert_steps_to(stepped(model, x, LABELS, hardest), network, x, LABELS)


@pytest.mark.parametrize(
    "read",
    [
        lambda x: torch.cat([each - each.mean(0) for each in x.chunk(-(-len(x) // 16))]),
        lambda x: x * min(1.0, 16 / len(x)),
        lambda x: x.tanh() if len(x) == 17 else x,
    ],
    ids=["ghost batches", "factor", "the example's size"],
)
def test_forward_that_changes_with_large_batches_is_refused(read: Any) -> None:
    example = torch.zeros(17, 4), torch.zeros(17).long()
    with pytest.raises(SpecError, match=r"batch_max=16$"):
        converted(reading(read), example=example)


def test_forward_may_fail_for_large_batches() -> None:
    def limited(x: Tensor) -> Tensor:
        assert len(x) <= 12
        return x

    assert converted(reading(limited), input_shape=(4,), batch_max=14)


def test_batches_that_the_module_guards_against_are_refused() -> None:
    def guarded(output: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(output, y) * (len(y) > 2)

    graph, _ = converted(nn.Sequential(nn.Linear(4, 3)), guarded)
    validate_batch(graph, torch.zeros(3, 4), LABELS[:3])
    with pytest.raises(UsageError, match="give batches of at least 3"):
        validate_batch(graph, torch.zeros(2, 4), LABELS[:2])


# torch's losses


def tagger(tags: int) -> nn.Module:
    """Returns [batch, tags, tokens]."""
    parts = {"words": nn.Embedding(9, 4), "head": nn.Conv1d(4, tags, 1)}
    return Function(lambda self, x: self.head(self.words(x).transpose(1, 2)), **parts)


@pytest.mark.parametrize("tags", [7, 3])
def test_classes_of_torchs_loss_are_in_dimension_1(tags: int) -> None:
    model, x, y = tagger(tags), torch.randint(9, (12, 7)), torch.randint(tags, (12, 7))
    assert_steps_to(stepped(model, x, y), converted(model, input_shape=(7,)), x, y)


@pytest.mark.parametrize(("loss", "tokens"), [(CROSS_ENTROPY, 7), ("CrossEntropyLoss", 9)])
def test_classes_of_a_language_model_are_last(loss: Any, tokens: int) -> None:
    model = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 9))
    spec = spec_of(model, name="n", loss=loss, optimizer=SGD, input_shape=(tokens,))
    assert load_spec(spec).class_dim == -1


@pytest.mark.runs_on("virtual asyncio")
async def test_evaluation_has_torchs_weights_and_ignored_labels(tmp_path: Path) -> None:
    loss = nn.CrossEntropyLoss(torch.tensor([0.4, 0.0, 10.0]), ignore_index=255)
    model, x = nn.Sequential(nn.Linear(4, 3)), torch.randn(36, 4)
    y = torch.tensor([0] * 12 + [1] * 8 + [255] * 12 + [2] * 4)
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(model, loss=loss, batch_max=4)
        found = await net.evaluate((x, y))
        with pytest.raises(UsageError, match="there is a label 254"):
            await net.evaluate((x, y.clamp(max=254)))
    assert found["loss"] == pytest.approx(loss(model(x), y).item())
    assert found["accuracy"] == pytest.approx((model(x).argmax(1) == y).sum().item() / 24)


# Exports


@pytest.mark.runs_on("virtual asyncio")
async def test_exported_files_load_strictly(tmp_path: Path) -> None:
    model = Function(
        lambda self, x: self.head(self.body((self.gain * x).sin().masked_fill(self.hidden, 0))),
        gain=nn.Parameter(torch.randn(4)),
        hidden=torch.arange(4) > 2,
        body=nn.Linear(4, 4),
        head=nn.Linear(4, 3),
    )
    readers: dict[str, Callable[[Path], Any]] = {
        "pt": torch.load,
        "safetensors": load_file,
        "npz": lambda path: {key: torch.tensor(each) for key, each in np.load(path).items()},
    }
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(model, learning="local", blocks=["body", "head"])
        for suffix, read in readers.items():
            written = await net.export(path := tmp_path / f"weights.{suffix}")
            assert written.model_digest == await net.digest()
            loaded = copy.deepcopy(model)
            nn.init.zeros_(loaded.get_parameter("gain"))
            loaded.load_state_dict(read(path), strict=True)
            torch.testing.assert_close(loaded.state_dict(), model.state_dict())
