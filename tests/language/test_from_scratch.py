"""A model for pre-training is initialized as in transformers, and follows its tokenizer."""

from __future__ import annotations

import asyncio
import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from exports import export
from model_families import LLAMA, MODELS, outputs
from scale import first
from scripted_model import as_published, config, tokenizer_files

from p2pnet.errors import SpecError, UsageError
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.from_scratch import new_model
from p2pnet.language.import_export import States, network_of
from p2pnet.language.models.pretraining import pretraining_files, pretraining_optimizer
from p2pnet.vnode.training.stage_runner import StageRunner

VOCABULARY, END = 259, 258
FROM_TOKENIZER = ("vocab_size", "vocab_size_per_layer_input", "bos_token_id", "eos_token_id")
EXAMPLE = Path(__file__).parents[2] / "examples" / "llama_15m.json"


def completed(given: dict[str, Any], **files: str) -> dict[str, Any]:
    made = pretraining_files(given, tokenizer_files() | files)
    return dict(json.loads(made["config.json"]))


@pytest.mark.parametrize("name", first(sorted(MODELS, key=lambda name: "gpt" not in name), 2))
def test_weights_are_distributed_as_in_transformers_and_export(name: str, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    family, settings = MODELS[name]
    given = copy.deepcopy({**({} if family == "gpt2" else LLAMA), **settings})
    given = {key: value for key, value in given.items() if key not in FROM_TOKENIZER}
    given |= {"model_type": family, "initializer_range": 0.1}
    model = RandomWeights(pretraining_files(given, tokenizer_files()), seed=1)
    graph, plan = network_of(model, "lm", train=["*"])
    states, runner = States(graph, model, plan), StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        runner.do_make(vnode, states.get(vnode))
    export(tmp_path, graph, states, model.files)
    ours = as_published(tmp_path)
    assert [type(ours).__name__] == model.config["architectures"]
    tokens = torch.arange(3, 250, 19)[None]
    expected = ours(tokens).logits.detach()
    torch.testing.assert_close(torch.tensor(outputs(runner, tokens)), expected, atol=1e-4, rtol=0)
    torch.manual_seed(0)
    theirs = AutoModelForCausalLM.from_config(ours.config).state_dict()
    for key, tensor in ours.state_dict().items():
        if key.endswith("A_log"):
            assert tensor.std() > 0
            assert bool(((tensor.exp() >= 0.01) & (tensor.exp() <= 16)).all())
        elif len(theirs[key].unique()) == 1:
            torch.testing.assert_close(tensor, theirs[key], msg=key)
        else:  # within five standard errors
            ratio = float(tensor.norm() / theirs[key].norm())
            assert abs(ratio - 1) < 5 / tensor.numel() ** 0.5, key
            assert tensor.std() > 0


def test_weights_depend_on_the_seed_and_the_tensor() -> None:
    files = pretraining_files(config(), tokenizer_files())
    up, gate = (f"layers.0.mlp.{name}_proj.weight" for name in ("up", "gate"))
    same, again, other = (RandomWeights(files, seed) for seed in (1, 1, 2))
    assert (same.read(up) == again.read(up)).all()
    assert (same.read(up) != other.read(up)).any()
    assert (same.read(up) != same.read(gate)).any()


def test_config_follows_the_tokenizer() -> None:
    found = completed({"model_type": "smollm3", "quantization_config": {"quant_method": "awq"}})
    assert found == {
        "model_type": "smollm3", "architectures": ["SmolLM3ForCausalLM"], "vocab_size": VOCABULARY,
        "bos_token_id": None, "eos_token_id": END, "pad_token_id": None,
    }  # fmt: skip
    assert completed(config(vocab_size=320, eos_token_id=[END]))["vocab_size"] == 320
    own = {"config.json": json.dumps({"vocab_size": 5000, "bos_token_id": 257})}
    assert completed(config(vocab_size=5000), **own)["bos_token_id"] == 257


def test_sampling_defaults_of_the_tokenizers_model_are_dropped() -> None:
    files = pretraining_files(config(), tokenizer_files())
    assert json.loads(files["generation_config.json"]) == {"eos_token_id": END}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"vocab_size": 258}, "vocab_size 258, but the tokenizer has 259 tokens"),
        ({"vocab_size": 32_000}, "vocab_size 32000, but the tokenizer has 259 tokens"),
        ({"eos_token_id": 2}, "eos_token_id 2, but the tokenizer's is 258"),
        ({"pad_token_id": 259}, "pad_token_id 259, which the tokenizer does not have"),
        ({"model_type": "bert"}, "'bert' cannot be pre-trained"),
    ],
)
def test_conflicts_are_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        completed(config(**changes))


def test_optimizer_settings_replace_the_defaults_one_by_one() -> None:
    usual = {"type": "AdamW", "lr": 0.001, "betas": [0.9, 0.95], "weight_decay": 0.1}
    adamw = {"type": "AdamW"}
    assert pretraining_optimizer(config(), adamw) == usual
    assert pretraining_optimizer(config(hidden_size=2000), adamw) == usual | {"lr": 0.00025}
    muon = pretraining_optimizer(config(), None)
    assert muon["type"] == "Muon"
    assert pretraining_optimizer(config(), {"lr": 0.5}) == muon | {"lr": 0.5}
    assert pretraining_optimizer(config(), {"type": "AdamW", "lr": 0.5}) == usual | {"lr": 0.5}
    assert pretraining_optimizer(config(), {"type": "SGD"}) == {"type": "SGD"}


def test_config_and_tokenizer_are_found_without_weights(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def model(path: Path, tokenizer: Path | str = "") -> RandomWeights:
        nobody: Any = None
        return asyncio.run(new_model(nobody, path, str(tokenizer), 0))

    for name, text in tokenizer_files().items():
        (tmp_path / name).write_text(text)
    assert model(EXAMPLE, tmp_path).config["vocab_size"] == VOCABULARY
    with pytest.raises(UsageError, match="needs a tokenizer"):
        model(EXAMPLE)
    with pytest.raises(UsageError, match="no tokenizer at"):
        model(EXAMPLE, EXAMPLE.parent)
    with pytest.raises(UsageError, match="no config at"):
        model(tmp_path)
    assert not caplog.text
    mixture = config(model_type="qwen3_moe", num_experts=8, attention_dropout=0.1)
    (tmp_path / "config.json").write_text(json.dumps(mixture))
    assert model(tmp_path).config["eos_token_id"] == END
    assert "without dropout" in caplog.text
    assert "no auxiliary load-balancing loss" in caplog.text
