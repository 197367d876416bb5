"""Training with the frozen weights on the disk gives the bits of training with them in memory."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from model_families import MODELS, saved
from random_states import random_state

from p2pnet.base.keys import sha256
from p2pnet.compute.weights.disk_state import CheckedFile, DiskState
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import least_memory_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.graph.streaming import streamed_vnodes
from p2pnet.language.models.families import design
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner


def adapter_of(config: dict, weights: str) -> CompiledGraph:
    base = load_spec({**design(config).spec, "name": "m", "weights": weights})
    return with_adapters(base, Adaptation())


def llama(*sizes: int, is_tied: bool = False) -> dict:
    keys = (
        "vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers",
        "num_attention_heads", "num_key_value_heads",
    )  # fmt: skip
    usual = {"model_type": "llama", "max_position_embeddings": 8192, "tie_word_embeddings": is_tied}
    return usual | dict(zip(keys, sizes, strict=True))


def trained(graph: CompiledGraph, folder: Path | None, tokens: int, kernels: bool = True) -> dict:
    """The adapters' states after two steps; with a folder, the weights stay there."""
    frozen, window = StageRunner(graph, graph.vnodes()), LayerWindow()
    frozen.kernels, layers = kernels, streamed_vnodes(graph)
    for vnode in filter(graph.is_frozen, graph.vnodes()):
        state = random_state(graph, graph.node(vnode))
        if folder is None or vnode not in layers:
            frozen.do_make(vnode, state)
            continue
        (folder / vnode).write_bytes(state)
        file = CheckedFile(partial(open, folder / vnode, "rb"), sha256(state))
        frozen.do_make_streamed(vnode, DiskState(file, window, layers[vnode]))
    trainer = LocalTrainer(graph, {}, 0, frozen=frozen, is_inner_loop=True)
    assert trainer.runner.recomputation.streams == (folder is not None)
    for x, y in np.random.default_rng(0).integers(0, 90, (2, 2, 2, tokens)):
        trainer.step(pack(graph, x, y))
    return trainer.states([vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode)])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("weights", "is_tied", "tokens", "kernels"),
    [
        ("int4", False, 9, True),
        ("int4", True, 1100, True),  # a long pack is multiplied by the BLAS
        ("int8", True, 9, True),
        ("bfloat16", False, 9, True),
        ("int4", False, 9, False),
    ],
)
def test_every_format_gives_the_same_bits(
    tmp_path: Path, weights: str, is_tied: bool, tokens: int, kernels: bool
) -> None:
    graph = adapter_of(llama(96, 64, 96, 4, 4, 2, is_tied=is_tied), weights)
    assert trained(graph, tmp_path, tokens, kernels) == trained(graph, None, tokens, kernels)


@pytest.mark.more
@pytest.mark.parametrize("family", MODELS)
def test_every_family_gives_the_same_bits(tmp_path: Path, family: str) -> None:
    saved(tmp_path / "model", *MODELS[family])
    graph = adapter_of(json.loads((tmp_path / "model" / "config.json").read_text()), "int8")
    assert trained(graph, tmp_path, 9) == trained(graph, None, 9)


def test_real_models_fit_small_volunteers() -> None:
    smol = adapter_of(llama(49152, 2048, 8192, 24, 32, 32, is_tied=True), "int4")
    assert least_memory_bytes(smol, 1024, aggregates=False) <= 1 << 30
    llama_8b = adapter_of(llama(128256, 4096, 14336, 32, 32, 8), "int4")
    assert least_memory_bytes(llama_8b, 512, aggregates=False) <= 2 << 30
