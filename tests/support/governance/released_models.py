"""A tiny language model, whose adapters are trained and released."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from charter_club import STEP, Club
from model_families import saved
from tokenizer_files import KINDS, files

from p2pnet import AsyncNetwork
from p2pnet.graph import memory

TOKENS = np.random.default_rng(0).integers(6, 90, (8 * STEP, 16))
X = np.arange(6, 70)[None]
MODEL_BYTES = 1 << 30


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    saved(path, "llama", {"vocab_size": 384, "intermediate_size": 64, "num_hidden_layers": 1})
    for name, text in files(KINDS["GPT-2"]()).items():
        if name != "config.json":
            (path / name).write_text(text)
    return path


async def trained(club: Club, model: Path, **options: Any) -> AsyncNetwork:
    base = await club.ann.import_model(model, name="lm", **options)
    adapter = await base.adapter(2, lr=0.02)
    await adapter.train((TOKENS, TOKENS), batch_size=8)
    return adapter


@pytest.fixture(autouse=True)
def large_models(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the tiny model, its adapters and its releases reserve about MODEL_BYTES each."""
    real = memory._vnode_bytes
    monkeypatch.setattr(
        memory,
        "_vnode_bytes",
        lambda graph, mode, vnode: real(graph, mode, vnode) + MODEL_BYTES * (vnode == "norm"),
    )
