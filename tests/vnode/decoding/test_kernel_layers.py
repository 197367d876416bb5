"""The kernel layers and captured graphs match transformers, and are batch-invariant."""

import gc
import weakref
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MODELS, TOKENS, outputs, runner, saved

from p2pnet.compute.backends.cpu.graph_capture import CapturedGraph, run_eagerly
from p2pnet.compute.backends.cpu.kernels import launch
from p2pnet.compute.backends.cpu.kernels.threads import ThreadGovernor
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch
from p2pnet.compute.weights import quantized_kernels
from p2pnet.errors import MalformedError
from p2pnet.vnode.training.stage_runner import StageRunner

NODE = "layers.0.self_attn"
NAMES = [pytest.param(name, marks=[pytest.mark.more] * ("26B" in name)) for name in MODELS]


def session(lm: StageRunner) -> dict[str, KVCache]:
    return lm.decoder.do_new_caches(lm.graph.vnodes()[:-1])


def together(*sessions: dict[str, KVCache]) -> dict[str, KVCacheBatch]:
    return {node: KVCacheBatch([caches[node] for caches in sessions]) for node in sessions[0]}


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.more
def test_logits_with_bfloat16_are_near_those_of_transformers(name: str, tmp_path: Path) -> None:
    """transformers computes with the same weights in float32."""
    model = saved(tmp_path, *MODELS[name])
    with torch.no_grad():
        for param in model.parameters():  # few bits, so that adding 1 is exact
            param.copy_((param * 64).round() / 64)
        wanted = model(TOKENS).logits.numpy()
    model.to(torch.bfloat16).save_pretrained(tmp_path)  # type: ignore[operator]
    lm = runner(tmp_path)
    caches = together(session(lm))
    parts = [outputs(lm, part, caches) for part in TOKENS.split([6, 1, 3, 1, 1, 1], dim=1)]
    near = 3e-2 if name.startswith("qwen3.5") else 3e-3  # its norms amplify small outputs
    np.testing.assert_allclose(np.concatenate(parts, 1), wanted, atol=near)


@pytest.mark.parametrize("weights", ["float32", "bfloat16", "int8", "int4"])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.more
@pytest.mark.ci_cases(
    "llama-float32",
    "llama, untied, with biases-int4",
    "qwen3.5, a mixture-int8",
    "gpt-oss-bfloat16",
    "gemma4 E2B-int4",
    "gemma4 26B-int8",
    "granite 4-bfloat16",
    "lfm2-int8",
    "gpt2-float32",
    "mistral-int4",
)
def test_logits_are_batch_invariant(name: str, weights: str, tmp_path: Path) -> None:
    """A text in one prefill, in chunks as for drafts, and batched with another text."""
    saved(tmp_path, *MODELS[name])
    lm = runner(tmp_path, weights)
    texts = torch.randint(96, (2, 30), generator=torch.Generator().manual_seed(1))
    wanted = np.concatenate([outputs(lm, text[None], together(session(lm))) for text in texts])
    for sizes in ([1] * 30, [3, 17, 1, 1, 1, 1, 6]):
        sessions = [session(lm), session(lm)]
        parts = [outputs(lm, chunk, together(*sessions)) for chunk in texts.split(sizes, dim=1)]
        np.testing.assert_array_equal(np.concatenate(parts, 1), wanted)


@pytest.mark.parametrize("kernels", [True, False])
@pytest.mark.parametrize("name", ["qwen3", "mistral", "gpt-oss", "gpt2"])
@pytest.mark.more
def test_sequences_join_grow_rewind_and_leave(
    name: str, kernels: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their KV caches are reallocated meanwhile."""
    monkeypatch.setattr(quantized_kernels, "has_kernels", lambda: kernels)
    kind, settings = MODELS[name]
    model = saved(tmp_path, kind, {**settings, "max_position_embeddings": 160})
    texts = torch.randint(96, (3, 160), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        wanted = model(texts).logits.numpy()
    lm, at = runner(tmp_path), [0, 0, 0]
    sessions = [session(lm) for _ in texts]

    def read(rows: list[int], count: int = 1) -> None:
        tokens = torch.stack([texts[row, at[row] : at[row] + count] for row in rows])
        for row in rows:
            for cache in sessions[row].values():
                cache.tokens = at[row]
        found = outputs(lm, tokens, together(*(sessions[row] for row in rows)))
        for row, logits in zip(rows, found, strict=True):
            np.testing.assert_allclose(logits, wanted[row, at[row] : at[row] + count], atol=1e-4)
            at[row] += count

    for row, count in enumerate((1, 58, 120)):
        read([row], count)
    for rows in [[0, 1, 2]] * 9 + [[0]] * 3 + [[0, 1]] * 9 + [[1], [2]] * 3:
        read(rows)
    at[0] -= 5
    read([0], 2)
    read([0], 12)
    read([0, 1, 2])


def test_a_session_keeps_its_number_of_samples(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    lm = runner(tmp_path)
    caches = together(session(lm))
    outputs(lm, TOKENS[:, :2], caches)
    with pytest.raises(MalformedError, match=f"{NODE} .* cannot take"):
        outputs(lm, TOKENS[:, :1].repeat(2, 1), caches)


def test_a_session_of_several_samples_gives_each_its_own(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    lm, texts = runner(tmp_path), torch.cat([TOKENS, TOKENS.flip(1)])
    caches = together(session(lm))
    found = np.concatenate(
        [outputs(lm, chunk, caches) for chunk in texts.split([9, 1, 1, 1, 1], 1)], 1
    )
    np.testing.assert_allclose(found, outputs(lm, texts), atol=1e-4)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.more
@pytest.mark.ci_cases(
    "llama", "qwen3.5, a mixture", "gpt-oss", "gemma4 E2B", "gpt2", "lfm2", "phi3"
)
def test_captured_graph_replays_bit_identically(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two sequences alternate on the graphs of decode and prefill, then continue in a batch."""
    saved(tmp_path, *MODELS[name])
    lm, played, replay = runner(tmp_path, "int4"), [], CapturedGraph.replay
    monkeypatch.setattr(CapturedGraph, "replay", lambda *given: played.append(1) or replay(*given))
    texts = torch.randint(96, (2, 24), generator=torch.Generator().manual_seed(1))

    def read() -> list[Any]:
        sessions = [session(lm), session(lm)]
        found = [
            outputs(lm, texts[row, None, at : at + size], together(sessions[row]), last=True)
            for at, size in ((0, 3), (3, 1), (4, 1), (5, 3), (8, 1), (9, 3))
            for row in (0, 1)
        ]
        return found + [
            outputs(lm, chunk, together(*sessions)) for chunk in texts[:, 12:].split(1, 1)
        ]

    taped = read()
    assert len(played) == 4 + 4 + 10
    monkeypatch.setattr(lm.decoder, "_decode", partial(lm.decoder._forward, run_eagerly))
    for found, wanted in zip(taped, read(), strict=True):
        np.testing.assert_array_equal(found, wanted)


def test_captured_graph_validates_tokens_and_keeps_no_cache_alive(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    lm = runner(tmp_path)
    own = session(lm)
    for token in TOKENS[:, :7].split(1, dim=1):
        outputs(lm, token, together(own))
    with pytest.raises(MalformedError, match="got tokens 9999 to 9999"):
        outputs(lm, torch.tensor([[9999]]), together(own))
    cache = weakref.ref(own[NODE])
    del own
    gc.collect()
    assert cache() is None


@pytest.mark.parametrize("weights", ["float32", "bfloat16", "int8", "int4"])
def test_any_number_of_threads_gives_the_same_bits(
    weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launch, "_SHARED", 0)
    monkeypatch.setattr(launch, "_PART", 1 << 12)
    used: set[int] = set()
    monkeypatch.setattr(ThreadGovernor, "threads", lambda _, cores: used.add(cores) or cores)
    saved(tmp_path, *MODELS["qwen3.5, a mixture"])
    lm, found = runner(tmp_path, weights), []
    for cores in (1, 2, 3, 8):
        lm.cores, caches = cores, together(session(lm))
        found.append([outputs(lm, chunk, caches) for chunk in TOKENS.split([9, 1, 1, 1, 1], dim=1)])
    assert used == {2, 3, 8}
    for one, *others in zip(*found, strict=True):
        np.testing.assert_array_equal(others, [one] * 3)
