"""Hosts compute tokens in few calls, and get what transformers gets."""

import gc
import weakref
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from test_families import MODELS, TOKENS, outputs, runner, saved

from p2pnet.errors import MalformedError
from p2pnet.vnode import components, lean_layers, onnx_calls, packed_layers
from p2pnet.vnode.caches import Cache, Caches
from p2pnet.vnode.onnx_calls import Heads
from p2pnet.vnode.stage_runner import StageRunner
from p2pnet.vnode.tapes import Tape, just_do

NODE = "layers.0.self_attn"


def wide(name: str) -> tuple[str, dict[str, Any]]:
    """With heads of a size that the library takes."""
    kind, settings = MODELS[name]
    return kind, settings if kind == "gpt2" else {**settings, "head_dim": 32}


def session(lm: StageRunner) -> dict[str, Cache]:
    return lm.do_cache(lm.graph.vnodes()[:-1])


def together(*sessions: dict[str, Cache]) -> dict[str, Caches]:
    return {node: Caches([it[node] for it in sessions]) for node in sessions[0]}


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """How often the library has attended, by the number of sequences."""
    counted, call = Counter[int](), onnx_calls.Attention.__call__

    def counting(self: onnx_calls.Attention, x: Any, ends: Any) -> Any:
        counted[len(x)] += 1
        return call(self, x, ends)

    monkeypatch.setattr(onnx_calls.Attention, "__call__", counting)
    return counted


@pytest.mark.parametrize("weights", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", MODELS)
def test_logits_are_those_of_transformers(
    name: str,
    weights: torch.dtype,
    tmp_path: Path,
    calls: Counter[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(components, "is_faster", lambda kind: packed_layers._has_halves())
    model = saved(tmp_path, *wide(name))
    with torch.no_grad():
        for param in model.parameters():  # few digits, so that they stay when 1 is added
            param.copy_((param * 64).round() / 64)
        wanted = model(TOKENS).logits.numpy()
    model.to(weights).save_pretrained(tmp_path)  # type: ignore[operator]
    lm = runner(tmp_path)
    calls.clear()
    caches = together(session(lm))
    parts = [outputs(lm, part, caches) for part in TOKENS.split([6, 1, 3, 1, 1, 1], dim=1)]
    np.testing.assert_allclose(np.concatenate(parts, 1), wanted, atol=1e-4)
    assert bool(calls) != name.startswith("qwen3.5"), "whose attention has gates"


@pytest.mark.parametrize("name", ["qwen3", "mistral", "gpt-oss", "gpt2"])
def test_texts_join_grow_go_back_and_part(
    name: str, tmp_path: Path, calls: Counter[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their caches move meanwhile, and torch takes over where a part is long."""
    monkeypatch.setattr("p2pnet.vnode.caches._ROOM", 4)
    monkeypatch.setattr("p2pnet.vnode.caches._SOON", 1)
    monkeypatch.setattr("p2pnet.vnode.caches._SHORT", 1)
    monkeypatch.setattr(lean_layers, "_WORK", 128 * 3 * 40)
    model = saved(tmp_path, *wide(name))
    texts = torch.randint(96, (3, 40), generator=torch.Generator().manual_seed(1))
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

    for row, count in enumerate((1, 3, 12)):
        read([row], count)
    for rows in [[0, 1, 2]] * 9 + [[0]] * 3 + [[0, 1]] * 9 + [[1], [2]] * 3:
        read(rows)
    at[0] -= 5
    read([0], 2)
    read([0], 12)
    read([0, 1, 2])
    assert calls.keys() == {1, 2, 3}


def test_a_session_keeps_its_number_of_samples(tmp_path: Path) -> None:
    saved(tmp_path, *wide("llama"))
    lm = runner(tmp_path)
    caches = together(session(lm))
    outputs(lm, TOKENS[:, :2], caches)
    with pytest.raises(MalformedError, match=f"{NODE} .* cannot take"):
        outputs(lm, TOKENS[:, :1].repeat(2, 1), caches)


def test_an_attention_that_the_library_lacks_or_gets_wrong_is_torchs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    is_right = lean_layers._is_right.__wrapped__
    assert is_right(Heads(4, 2, 32, window=9), None)
    assert not is_right(Heads(4, 2, 3), None)
    made = onnx_calls._attention
    monkeypatch.setattr(onnx_calls, "_attention", lambda heads: made(Heads(4, 2, 32, window=4)))
    assert not is_right(Heads(4, 2, 32, window=9), None)


def test_without_the_library_logits_are_the_same(
    tmp_path: Path, calls: Counter[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lean_layers, "has_onnx", lambda: False)
    model = saved(tmp_path, *wide("qwen3"))
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    lm = runner(tmp_path)
    caches = together(session(lm))
    parts = [outputs(lm, part, caches) for part in TOKENS.split([11, 1, 1], dim=1)]
    np.testing.assert_allclose(np.concatenate(parts, 1), wanted, atol=1e-4)
    assert not calls


@pytest.mark.parametrize("weights", ["bfloat16", "int4"])
@pytest.mark.parametrize("name", MODELS)
def test_a_tape_repeats_a_token_to_the_bit(
    name: str, weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two texts take turns on it, then go on together."""
    monkeypatch.setattr(components, "is_faster", lambda kind: True)
    saved(tmp_path, *wide(name))
    lm, played, play = runner(tmp_path, weights), [], Tape.play
    monkeypatch.setattr(Tape, "play", lambda *given: played.append(1) or play(*given))
    texts = torch.randint(96, (2, 24), generator=torch.Generator().manual_seed(1))

    def read() -> list[Any]:
        sessions = [session(lm), session(lm)]
        found = [
            outputs(lm, texts[row, None, at, None], together(sessions[row]), last=True)
            for at in range(12)
            for row in (0, 1)
        ]
        return found + [outputs(lm, it, together(*sessions)) for it in texts[:, 12:].split(1, 1)]

    taped = read()
    assert len(played) > 18
    monkeypatch.setattr(lm, "_next_token", partial(lm._compute, just_do))
    for found, wanted in zip(taped, read(), strict=True):
        np.testing.assert_array_equal(found, wanted)


def test_a_tape_checks_its_tokens_and_keeps_no_session(tmp_path: Path) -> None:
    saved(tmp_path, *wide("llama"))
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
