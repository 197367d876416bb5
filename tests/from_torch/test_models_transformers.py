"""Unmodified transformers models become networks with the same outputs and gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from in_process_network import InProcessNetwork
from torch import Tensor, nn

from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.spec import load_spec

pytestmark = pytest.mark.more  # the import alone takes seconds

SMALL = {
    "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 48,
    "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0,
}  # fmt: skip
IMAGE = {"image_size": 16, "patch_size": 8}


def made(kind: str, config: str, **settings: Any) -> nn.Module:
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(4)
    model: nn.Module = getattr(transformers, kind)(getattr(transformers, config)(**settings))
    return model


MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "BERT": (lambda: made("BertModel", "BertConfig", vocab_size=50, **SMALL), (9,)),
    "RoBERTa": (
        lambda: made("RobertaForSequenceClassification", "RobertaConfig", vocab_size=50, **SMALL),
        (9,),
    ),
    "T5": (
        lambda: made(
            "T5EncoderModel", "T5Config", vocab_size=50, d_model=32, d_kv=16, d_ff=48, num_layers=2,
            num_heads=2, dropout_rate=0.0,
        ),
        (9,),
    ),
    "ViT": (lambda: made("ViTModel", "ViTConfig", **SMALL, **IMAGE), (3, 16, 16)),
    "DINOv2": (lambda: made("Dinov2Model", "Dinov2Config", **SMALL, **IMAGE), (3, 16, 16)),
}  # fmt: skip


def predicted(model: nn.Module, x: Tensor, **more: Tensor) -> Tensor:
    found = model(x, **more)
    prediction: Tensor = found["logits"] if "logits" in found else found[0]
    return prediction


@pytest.mark.parametrize("name", MODELS)
def test_published_architecture_converts_unmodified(name: str) -> None:
    make, shape = MODELS[name]
    model = make()
    options: dict[str, Any] = {"loss": "MSELoss", "optimizer": {"type": "SGD", "lr": 0.1}}
    graph = load_spec(spec_of(model, name="n", input_shape=shape, **options))
    in_process = InProcessNetwork(graph, states_of(model, graph))
    x = torch.randint(2, 50, (4, *shape)) if len(shape) == 1 else torch.randn(4, *shape)
    with torch.no_grad():
        expected = predicted(model.eval(), x)
    assert torch.equal(in_process.infer(x.numpy()), expected)
    target = torch.randn(expected.shape)
    F.mse_loss(predicted(model.train(), x), target).backward()  # type: ignore[no-untyped-call]
    for weight in model.parameters():
        if weight.grad is not None:
            weight.data -= 0.1 * weight.grad
    in_process.train(x.numpy(), target.numpy())
    found, weights = torch_names(graph, in_process.weights()), model.state_dict()
    assert len(found) > 15
    for key, array in found.items():
        np.testing.assert_allclose(array, weights[key].numpy(), atol=1e-6, err_msg=key)


def test_padding_is_an_input() -> None:
    model = MODELS["BERT"][0]().eval()
    shapes = {"input_ids": (9,), "attention_mask": (9,)}
    options: dict[str, Any] = {"loss": "MSELoss", "optimizer": {"type": "SGD"}}
    graph = load_spec(spec_of(model, name="n", input_shape=shapes, **options))
    in_process = InProcessNetwork(graph, states_of(model, graph))
    x, seen = torch.randint(2, 50, (3, 9)), torch.arange(9) < torch.tensor([[9], [4], [1]])
    given = {"input_ids": x.numpy(), "attention_mask": seen.float().numpy()}
    found = in_process.infer(*(given[ref] for ref in graph.inputs))
    with torch.no_grad():
        expected = predicted(model, x, attention_mask=seen.long())
    assert torch.allclose(found[seen], expected[seen], atol=1e-6)
    with torch.no_grad():
        assert not torch.allclose(found[1], predicted(model, x)[1], atol=1e-3)
