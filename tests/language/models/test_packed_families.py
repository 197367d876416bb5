"""Packed training of every family matches transformers + peft, which compute each sample alone."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import GEMMA4, LONGROPE, MODELS, saved
from peft_comparison import LONG, SHORT, STEPS, AdapterPair, Difference, batch_of, full_training
from scale import SCALE, first

from p2pnet.compute.layers.feedforward import Experts

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out is set")

CONTEXT = 1536
TOKENS = np.random.default_rng(0).integers(0, 96, 5000)
FAMILIES = MODELS | {
    "phi3, longrope": ("phi3", LONGROPE),
    "gemma4, unified": ("gemma4_unified_text", GEMMA4),
}
# One for each kind of layer that mixes tokens, and for experts.
MIXERS = ["qwen3.5, a mixture", "gpt2", "gemma4 E2B", "gpt-oss", "llama", "lfm2"]
NAMES = list(dict.fromkeys([*MIXERS, *FAMILIES]))
ONE_PER_TYPE = {FAMILIES[name][0]: name for name in reversed(NAMES)}.values()


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """On a busy machine, threads would wait for each other in every small operation."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def model(path: Path, name: str) -> Path:
    """Saves a tiny model whose matrices can be quantized."""
    kind, settings = FAMILIES[name]
    sizes: dict[str, Any] = {"max_position_embeddings": CONTEXT, "intermediate_size": 64}
    if "moe_intermediate_size" in settings:
        sizes["moe_intermediate_size"] = 32
    made = saved(
        path / "model", kind, settings | ({"n_positions": CONTEXT} if kind == "gpt2" else sizes)
    )
    with torch.no_grad():  # a state that decays at once would not carry over to the next sample
        for key, param in made.named_parameters():
            param.sub_(5 * key.endswith("A_log"))
    made.save_pretrained(path / "model")  # type: ignore[operator]
    return path / "model"


def check(found: Difference) -> None:
    assert max(found.loss, found.gradient) < 1e-4, found
    # For small gradients. In Gemma 4, two of transformers' attention kernels differ by 5e-5.
    assert found.relative < 1e-3, found


@pytest.mark.parametrize("name", first(NAMES, 3))
@pytest.mark.medium
def test_adapter_gradients_of_long_and_short_samples(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Among so many tokens, two experts may tie within rounding. Then either choice is right."""
    path, ties = model(tmp_path, name), []

    def references_choice(scores: torch.Tensor, k: int, dim: int = -1, **how: bool) -> Any:
        last, runner_up = scores.topk(k + 1, dim).values[..., -2:].unbind(dim)
        ties.append(torch.isclose(last, runner_up, rtol=5e-6, atol=0).any())
        return scores.topk(k, dim, **how)

    monkeypatch.setattr(torch, "topk", references_choice)
    for seed in range(5):
        pair = AdapterPair(path, tmp_path / str(seed), context=CONTEXT)
        found = pair.gradients(batch_of(TOKENS, LONG, seed))
        if not any(ties):
            break
        ties.clear()
    check(found)


@pytest.mark.parametrize("name", first(ONE_PER_TYPE, 0))
@pytest.mark.ci_cases("llama", "qwen3.5, a mixture")
def test_adapter_training_ends_at_the_same_loss(name: str, tmp_path: Path) -> None:
    pair = AdapterPair(model(tmp_path, name), tmp_path, context=CONTEXT)
    batch = batch_of(TOKENS, LONG if SCALE.as_written else (30, 40))
    losses = pair.train([batch] * STEPS)
    assert losses[-1][0] < losses[0][0] - 0.01
    assert losses[-1][0] == pytest.approx(losses[-1][1], abs=1e-3)


@pytest.mark.parametrize(
    ("name", "weights"),
    first([(name, weights) for weights in ("int8", "int4", "bfloat16") for name in MIXERS], 2),
)
@pytest.mark.ci_cases(
    "qwen3.5, a mixture-int8",
    "gpt2-int8",
    "gemma4 E2B-int4",
    "gpt-oss-bfloat16",
    "llama-int4",
    "lfm2-bfloat16",
)
@pytest.mark.medium
def test_quantized_base_is_like_its_dequantized_weights(
    name: str, weights: str, tmp_path: Path
) -> None:
    pair = AdapterPair(model(tmp_path, name), tmp_path, weights, CONTEXT)
    check(pair.gradients(batch_of(TOKENS, SHORT)))


@pytest.mark.parametrize("name", first(NAMES, 4))
def test_gradients_of_all_weights(name: str, tmp_path: Path) -> None:
    check(full_training(model(tmp_path, name), tmp_path, batch_of(TOKENS, SHORT), CONTEXT))


@pytest.mark.parametrize("name", first(["qwen3, a mixture", "gpt-oss", "gemma4 26B"]))
def test_experts_without_tokens_get_no_gradient(name: str, tmp_path: Path) -> None:
    path, one_token = model(tmp_path, name), batch_of(TOKENS, [1])
    assert full_training(path, tmp_path, one_token).gradient < 1e-4
    assert AdapterPair(path, tmp_path / "adapter", "int8").gradients(one_token).gradient < 1e-4


def test_experts_without_tokens_train_without_packing() -> None:
    experts = Experts(4, 4, "silu", first=0, count=2, top=1, bias=False)
    x = torch.ones(1, 3, 4, requires_grad=True)
    output = experts(x, torch.zeros(1, 3, 2))
    assert not any(
        each.any() for each in torch.autograd.grad(output.sum(), [x, *experts.parameters()])
    )
