"""A rollout depends only on the weights, its prompt, its seed and the temperature."""

import gc
import hashlib
import json
from collections.abc import Generator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import LLAMA, MODELS, outputs, saved
from random_adapters import adapted_runner

from p2pnet.compute.backends.cpu.kernels import codegen, matmul
from p2pnet.compute.backends.cpu.kernels.codegen import Cpu
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.training_mode import Packed
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.generation import rollouts
from p2pnet.language.generation.rollouts import (
    Reply,
    draw,
    sample,
    sample_groups,
    why_not_deterministic,
    why_not_here,
)
from p2pnet.language.import_export import network_of
from p2pnet.vnode.training.stage_runner import StageRunner

CONFIG = LLAMA | {"model_type": "llama", "intermediate_size": 96, "num_hidden_layers": 2}
TINY = RandomWeights({"config.json": json.dumps(CONFIG)}, 0)
PROMPTS = [[5, 17, 80, 3], [5, 17, 80, 9, 41, 41, 2], [5, 17, 80]]
SEEDS = [[0, 1, 2, 3], [4, 5, 2**64 - 1], [7, 8, 9, 10, 11]]
LIMITS, ENDS, TEMPERATURE = [6, 9, 12], range(0, 96, 12), 0.05
PLAIN_CPU = Cpu("generic", ("+avx", "+fma", "+f16c"))


def started(lm: StageRunner, temperature: float = TEMPERATURE) -> Generator[None, None, Any]:
    return sample_groups(lm, PROMPTS, SEEDS, temperature=temperature, max_tokens=LIMITS, ends=ENDS)


def finished(steps: Generator[None, None, Any]) -> list[tuple[list[int], list[float]]]:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            replies: list[Reply] = [reply for group in end.value for reply in group]
            return [(reply.tokens, reply.logprobs.tolist()) for reply in replies]


def alone(lm: StageRunner, prompt: Sequence[int], seed: int, limit: int, temperature: float) -> Any:
    """A reply without batches and shared caches."""
    new = lm.decoder.do_new_caches(lm.graph.vnodes()[:-1])
    caches = {node: KVCacheBatch([cache]) for node, cache in new.items()}
    tokens, logprobs = list[int](), []
    while len(tokens) < limit and not (tokens and tokens[-1] in ENDS):
        logits = outputs(lm, torch.tensor([tokens[-1:] or prompt]), caches)[0, -1]
        ((token, logprob),) = sample(logits, temperature, [draw(seed, len(tokens))])
        tokens.append(token)
        logprobs.append(float(np.float32(logprob)))
    return tokens, logprobs


def each_alone(lm: StageRunner, temperature: float = TEMPERATURE) -> list[Any]:
    groups = zip(PROMPTS, SEEDS, LIMITS, strict=True)
    return [alone(lm, p, seed, limit, temperature) for p, seeds, limit in groups for seed in seeds]


def live_caches() -> list[KVCache]:
    return [each for each in gc.get_objects() if type(each) is KVCache]


@pytest.fixture(scope="module")
def lm() -> StageRunner:
    return adapted_runner(TINY, "int4")


@pytest.fixture(params=["this", "without AVX2"])
def any_cpu(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "this":
        if not codegen.this_cpu().has("avx", "fma", "f16c"):
            pytest.skip("this CPU cannot stand for that one")
        for module in (codegen, matmul):
            monkeypatch.setattr(module, "this_cpu", lambda: PLAIN_CPU)


@pytest.mark.usefixtures("any_cpu")
def test_sampler_matches_its_test_vector() -> None:
    """Peers of different versions can replay each other only while this is unchanged."""
    logits = (np.arange(1001) * 7919 % 1001 / 128).astype(np.float32)
    draws = [draw(seed, position) for seed in (0, 2**64 - 1) for position in range(3)]
    assert draws[0] == 0x374708FFF7719DD5 // 2**11 / 2**53  # SHA-256 of 16 zero bytes
    assert [token for token, _ in sample(logits, 0.7, draws)] == [203, 451, 384, 350, 463, 946]


@pytest.mark.parametrize("temperature", [0.5, 1.0, 3.0])
def test_tokens_follow_the_softmax(temperature: float) -> None:
    logits = np.array([-1e30, 1, 3, 2.5, -2, -1e30], np.float32)
    wanted = torch.log_softmax(torch.tensor(logits) / temperature, 0).numpy()
    draws = [draw(1, position) for position in range(20_000)] + [1e-12, 1 - 2**-53]
    tokens, logprobs = map(np.array, zip(*sample(logits, temperature, draws), strict=True))
    np.testing.assert_allclose(logprobs, wanted[tokens], atol=1e-6)
    shares = np.bincount(tokens, minlength=6) / len(draws)
    np.testing.assert_allclose(shares, np.exp(wanted), atol=0.01)
    assert shares[0] == shares[-1] == 0


@pytest.mark.parametrize("temperature", [0, 1e-42, 1e-300])
def test_cold_sampling_is_greedy(temperature: float) -> None:
    assert sample(np.array([1, 3, 2], np.float32), temperature, [0.01, 0.99]) == [(1, 0.0)] * 2


def test_replies_equal_those_sampled_alone(lm: StageRunner) -> None:
    found = finished(started(lm))
    assert found == each_alone(lm)
    assert len({len(tokens) for tokens, _ in found}) > 3
    assert 3 < len({tokens[0] for tokens, _ in found}) < len(found)


def test_equal_tokens_are_computed_once(lm: StageRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, forward = [], rollouts._Batch._forward

    def counted(batch: Any, tokens: Any, caches: Any) -> Any:
        sizes.append(np.size(tokens))
        return forward(batch, tokens, caches)

    monkeypatch.setattr(rollouts._Batch, "_forward", counted)
    replies = iter(finished(started(lm)))
    prefixes = set[tuple[int, ...]]()
    for number, seeds in enumerate(SEEDS):
        for _, (tokens, _) in zip(seeds, replies, strict=False):
            prefixes |= {(number, *tokens[:end]) for end in range(1, len(tokens))}
    assert sum(sizes) == 2 + sum(len(prompt) - 2 for prompt in PROMPTS) + len(prefixes)


@pytest.mark.parametrize("room_bytes", [40_000, 100_000])
@pytest.mark.medium
def test_memory_limits_the_batch_but_changes_no_reply(
    room_bytes: int, lm: StageRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted, before, sizes = finished(started(lm)), live_caches(), []
    monkeypatch.setattr(Packed, "pass_bytes", lambda *_: room_bytes)
    forward = rollouts._Batch._forward

    def measured(batch: Any, tokens: Any, caches: Any) -> Any:
        held = [*caches, *(branch.caches for branch in batch._branches)]
        sizes.append(sum(c.size_bytes for c in {c for each in held for c in each.values()}))
        return forward(batch, tokens, caches)

    monkeypatch.setattr(rollouts._Batch, "_forward", measured)
    assert finished(started(lm)) == wanted
    assert room_bytes / 4 < max(sizes) <= room_bytes
    assert len(live_caches()) <= len(before)


def test_dropping_it_frees_the_memory(lm: StageRunner) -> None:
    before, steps = live_caches(), started(lm)
    for _ in range(7):
        next(steps)
    assert len(live_caches()) > len(before)
    steps.close()
    assert len(live_caches()) == len(before)
    assert not lm.decoder.captured_bytes


DIGESTS = {
    "float32": "84defe3758485731",
    "bfloat16": "792245c6d9552646",
    "int8": "26ee50c51931b162",
    "int4": "5e37f19ae397b733",
}


@pytest.mark.more
@pytest.mark.usefixtures("any_cpu")
@pytest.mark.parametrize("weights", DIGESTS)
def test_every_cpu_samples_the_same_replies(weights: str) -> None:
    found = finished(started(adapted_runner(TINY, weights)))
    assert hashlib.sha256(json.dumps(found).encode()).hexdigest()[:16] == DIGESTS[weights]


@pytest.mark.more
@pytest.mark.parametrize("name", ["qwen3.5, a mixture", "gemma4 E2B", "gpt2", "lfm2"])
def test_caches_of_every_kind_are_shared_and_copied(name: str, tmp_path: Path) -> None:
    saved(tmp_path, *MODELS[name])
    lm = adapted_runner(open_checkpoint(tmp_path))
    assert finished(started(lm, 0.5)) == each_alone(lm, 0.5)


def test_what_would_sample_other_tokens_is_named(lm: StageRunner) -> None:
    base, _ = network_of(TINY, "lm", 0, "")
    assert why_not_deterministic(lm.graph) == why_not_here(lm) == ""
    assert "not an adapter" in why_not_deterministic(replace(base, trainable=True))
    lossy = with_adapters(replace(base, codec="int8"), Adaptation())
    assert "lossy codec" in why_not_deterministic(lossy)
    nodes = [replace(n, type="Tanh") if n.id == "norm" else n for n in lm.graph.nodes]
    assert "norm (Tanh)" in why_not_deterministic(replace(lm.graph, nodes=tuple(nodes)))
    assert "raise --memory" in why_not_here(adapted_runner(TINY, kernels=False))
    assert "--device auto" in why_not_here(StageRunner(lm.graph, (), "cuda:0"))
