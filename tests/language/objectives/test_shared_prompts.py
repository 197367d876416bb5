"""A pack computes a prompt once for all its replies, with the gradients of separate samples."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MODELS, saved
from random_adapters import adapted_runner, random_state
from tiny_language import language_graph

from p2pnet.compute.packed_forward import forward_packed
from p2pnet.compute.state import decode_state
from p2pnet.compute.token_weights import TokenWeights
from p2pnet.data.packing import pack, pack_sharing, trained_tokens
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import Optimizer
from p2pnet.graph.packed import POSITIONS
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.data.preferences import Completion
from p2pnet.language.objectives import packs
from p2pnet.language.objectives.packs import inputs_and_targets, pack_items
from p2pnet.vnode.training.local_trainer import LocalTrainer

PROMPTS = [[5, 17, 80, 3, 9, 41, 41, 2], [5, 17, 80, 7], [5, 17, 80, 7, 11, 13], [60]]
REPLIES = [[33, 7, 11], [33], [95, 4]]
ITEMS = [[Completion(prompt, reply)] for prompt in PROMPTS for reply in REPLIES]


class Ones(TokenWeights):
    def of(self, logprobs: Any) -> Any:
        return np.ones_like(logprobs)


class Graph:
    inputs, max_length = ("tokens",), 64


@pytest.mark.more
@pytest.mark.parametrize("name", ["qwen3.5, a mixture", "gpt2", "gemma4 E2B", "gpt-oss", "lfm2"])
def test_gradients_equal_those_of_separate_samples(name: str, tmp_path: Path) -> None:
    saved(tmp_path, *MODELS[name])
    loaded = adapted_runner(open_checkpoint(tmp_path))
    graph = replace(loaded.graph, optimizer=Optimizer("SGD", {"lr": 1.0}))
    states = {node.id: random_state(node) for node in adapters_of(graph).values()}
    x, y = np.zeros((len(ITEMS), 10), np.int64), np.full((len(ITEMS), 10), IGNORED)
    for row, (each,) in enumerate(ITEMS):
        tokens, targets = inputs_and_targets(each)
        x[row, : len(tokens)], y[row, : len(tokens)] = tokens, targets

    def gradient(micro_batches: Any, weights: Any) -> Any:
        trainer = LocalTrainer(graph, states, 0, frozen=loaded)
        list(trainer.passes(micro_batches, token_weights=weights))
        after = {v: decode_state(state)[0] for v, state in trainer.states(list(states)).items()}
        before = [(v, *each) for v in states for each in decode_state(states[v])[0].items()]
        return np.concatenate([(array - after[v][key]).ravel() for v, key, array in before])

    wanted = gradient(pack(graph, x, y), ())
    assert np.linalg.norm(wanted) > 0
    in_order = [each.arrays for each in pack_items(graph, ITEMS)]
    by_prefix = pack_sharing(graph, x, y)
    for shared in (in_order, by_prefix):
        found = gradient(shared, [Ones() for _ in shared])
        assert np.linalg.norm(found - wanted) < 1e-4 * np.linalg.norm(wanted)


@pytest.mark.parametrize(
    ("max_length", "prompts", "sizes"),
    [
        (2048, [0] * 8, [500]),
        (1024, [0] * 8, [400, 200]),  # memory is reserved for no more complete samples
        (600, [0, 1] * 4, [300, 300]),
        (8192, [0] * 20, [1000, 200]),
        (2048, range(8), [900, 300]),
    ],
)
def test_a_common_prompt_counts_once_in_a_packs_size(
    max_length: int, prompts: Any, sizes: list[int]
) -> None:
    graph = replace(language_graph(), max_length=max_length)
    x = np.array([[prompt] * 100 + [row] * 50 for row, prompt in enumerate(prompts)])
    y = np.where(np.arange(150) < 100, IGNORED, x)
    targets = [each["y"] for each in pack_sharing(graph, x, y)]
    assert [each.size for each in targets] == sizes
    assert sum(map(trained_tokens, targets)) == 50 * len(x)


def test_each_prompt_is_in_a_pack_once() -> None:
    graph: Any = Graph()
    (found,) = pack_items(graph, ITEMS[:6])
    assert found.arrays[POSITIONS].tolist() == [[*range(10), 7, 7, 8, 3, 4, 5, 3, 3, 4]]
    assert found.reply_lengths == [3, 1, 2] * 2


def test_packs_are_limited_with_and_without_shared_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    graph: Any = Graph()
    graph.max_length = 20
    assert [each.items for each in pack_items(graph, ITEMS[:4])] == [[0, 1], [2, 3]]
    graph.max_length = 64
    monkeypatch.setattr(packs, "PACK_TOKENS", 12)
    assert [each.items for each in pack_items(graph, ITEMS[:4])] == [[0, 1, 2], [3]]


@pytest.mark.parametrize(
    ("positions", "may_share"), [([0, 1, 1], False), ([0, 3, 4], True), ([1, 2, 3], True)]
)
def test_only_local_packs_share_and_only_what_is_there(positions: Any, may_share: bool) -> None:
    inputs = [torch.zeros(1, 3, 2)]
    with pytest.raises(ValueError, match=r"count up|shares more"):
        forward_packed(torch.nn.Identity(), inputs, torch.tensor([positions]), may_share=may_share)


@pytest.mark.more
@pytest.mark.parametrize("name", ["qwen3.5, a mixture", "gpt2", "gemma4 E2B", "gpt-oss", "lfm2"])
def test_the_spare_memory_covers_the_tokens_that_layers_repeat(name: str, tmp_path: Path) -> None:
    saved(tmp_path, *MODELS[name])
    loaded = adapted_runner(open_checkpoint(tmp_path))
    graph = loaded.graph
    x = np.ones((4, graph.max_length // 4), np.int64)
    y = np.full_like(x, IGNORED)
    y[:, -2:] = 1
    (arrays,) = pack_sharing(graph, x, y)
    runner, storages = LocalTrainer(graph, {}, 0, frozen=loaded, is_inner_loop=True).runner, {}
    runner.recomputation.spare_bytes = 1 << 40

    def note(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        runner.do_forward(0, 1, 0, [arrays[e.source] for e in runner.stages[0].inputs], 8, 1)
    for vnode in graph.vnodes():
        for weight in runner.component(vnode).module.parameters():
            storages.pop(weight.untyped_storage().data_ptr(), None)
    assert 0.4 < sum(storages.values()) / runner.recomputation.held_bytes <= 1
