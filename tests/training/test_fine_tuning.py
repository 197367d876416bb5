"""Fine-tuning some layers of an imported model matches transformers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MODELS, saved
from scripted_model import config, tokenizer_files
from tuned_models import batch

from p2pnet.compute.state import decode_state, weights_of
from p2pnet.data.packing import pack
from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.language.models.families import design, with_trainable_nodes
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.training.data import language_samples
from p2pnet.training.data.training_data import TrainingData
from p2pnet.vnode.training.local_trainer import LocalTrainer

SGD = {"type": "SGD", "lr": 0.1}


def learn(model: torch.nn.Module, steps: int) -> None:
    """Trains the parameters that require gradients, in torch."""
    optimizer = torch.optim.SGD(
        [param for param in model.parameters() if param.requires_grad], lr=0.1
    )
    for step in range(1, steps + 1):
        x, y = map(torch.from_numpy, batch(step))
        optimizer.zero_grad()
        logits = model(x).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@pytest.mark.parametrize(
    ("name", "trained"),
    [
        ("llama", ["layers.2", "norm"]),
        ("llama", ["lm_head"]),  # tied to the embedding
        ("gpt2", ["h.1.mlp.*"]),
        ("qwen3", ["layers.0.self_attn"]),
    ],
)
@pytest.mark.parametrize("max_length", [0, None], ids=["windows", "packed"])
def test_selected_layers_train_as_in_torch(
    name: str, trained: list[str], max_length: int | None, tmp_path: Path
) -> None:
    model = saved(tmp_path, *MODELS[name])
    checkpoint = open_checkpoint(tmp_path)
    graph, plan = network_of(checkpoint, "lm", train=trained, optimizer=SGD, max_length=max_length)
    assert (graph.max_length, graph.batch_max) == ((0, 8) if max_length == 0 else (64, 1))
    learning = [node.id for node in graph.nodes if node.param_shapes and not node.frozen]
    weights = {
        plan.sources[f"{vnode}.{param}"]
        for vnode in learning
        for param in graph.node(vnode).param_shapes
    }
    for param, tensor in model.named_parameters():
        tensor.requires_grad_(any(param.endswith(source.tensor) for source in weights))
    before = {param: tensor.detach().clone() for param, tensor in model.named_parameters()}
    learn(model, 3)
    trainer = LocalTrainer(graph, dict(States(graph, checkpoint, plan)), 0)
    for step in range(1, 4):
        x, y = batch(step)
        trainer.step(pack(graph, x, y) if graph.max_length else [{"tokens": x, "y": y}])
    found: dict[str, Any] = {}
    for vnode, state in trainer.states().items():
        for key, array in weights_of(vnode, decode_state(state)[0]).items():
            source = plan.sources[key]
            found[source.tensor] = array.T if source.turned else array
    for param, tensor in model.named_parameters():
        array = next(value for source, value in found.items() if param.endswith(source))
        assert torch.equal(tensor, before[param]) != tensor.requires_grad, param
        np.testing.assert_allclose(array, tensor.detach().numpy(), atol=1e-5, err_msg=param)


def test_unknown_layers_cannot_be_trained() -> None:
    with pytest.raises(SpecError, match=r"has no 'layer.1' to train: it has embed_tokens, layers"):
        with_trainable_nodes(design(config()).spec, ["layer.1"])


def speaker(**more: Any) -> CompiledGraph:
    spec = with_trainable_nodes(design(config()).spec, ["norm"])
    return load_spec({"name": "lm", "tokenizer": "00" * 16, **spec, **more})


def test_training_text_uses_the_models_tokenizer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def tokenizer_of(session: Any, graph: CompiledGraph) -> PretrainedTokenizer:
        return PretrainedTokenizer(tokenizer_files())

    monkeypatch.setattr(language_samples, "tokenizer_of", tokenizer_of)
    monkeypatch.setattr(language_samples, "_CHUNK_CHARS", 100)  # characters tokenized at a time
    nobody: Any = None
    path = tmp_path / "text"
    path.write_text("größer " * 60)
    x, y = asyncio.run(TrainingData(f"text:{path}").samples(nobody, speaker()))
    tokenizer = PretrainedTokenizer(tokenizer_files())
    assert x.shape == y.shape == (4, 128)
    assert np.array_equal(x.flatten()[1:], y.flatten()[:-1])
    decoder = tokenizer.decoder()
    read = "".join(decoder.feed(int(token)) for token in x.flatten())
    assert read.encode() == path.read_bytes()[: x.size]
    path.write_text("short")
    with pytest.raises(UsageError, match="too short"):
        asyncio.run(TrainingData(f"text:{path}").samples(nobody, speaker()))
