"""Jobs on nodes whose stand-in for a GPU has fast float16, beside nodes with CPUs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from community_rounds import quarantined
from gpu_nodes import fast_float16, install_gpu, stand_in_driver
from objective_jobs import imported, pairs
from other_device import DEVICE

from p2pnet.compute.backends import choice
from p2pnet.graph import gpu_memory
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.streaming import looked_up_vnodes
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import network_of
from p2pnet.rounds.algorithm.inner_loop import InnerLoop

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

TEXTS = [{"text": f"{number} is a number"} for number in range(24)]
LLAMA_8B = {
    "model_type": "llama", "vocab_size": 128256, "hidden_size": 4096, "intermediate_size": 14336,
    "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8,
    "max_position_embeddings": 32768, "tie_word_embeddings": False,
}  # fmt: skip


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[tuple[str, bool]]]:
    """The devices of the inner loops so far, and whether each has computed in float16."""

    async def noted(self: InnerLoop, *given: Any) -> Any:
        found.add((self.device, self.backend is not None))
        return await train(self, *given)

    found, train = set[tuple[str, bool]](), InnerLoop.train
    monkeypatch.setattr(InnerLoop, "train", noted)
    with stand_in_driver(), fast_float16():
        yield found


@pytest.mark.parametrize(("gpu", "rounds"), [("a", 1), ("x", 3)])
async def test_a_gpu_and_cpus_accept_each_others_updates(
    tmp_path: Path, used: set[tuple[str, bool]], gpu: str, rounds: int
) -> None:
    async with imported(tmp_path, "axy", trusted="a") as (swarm, base):
        install_gpu(swarm[gpu])
        adapter = await base.adapter(2, rounds=rounds)
        await adapter.train(TEXTS, batch_size=4, epochs=4)
        assert used == {(DEVICE, True), ("cpu", False)}
        assert any(swarm["x"].peer_id in each["counted"] for each in swarm.emitted("round_over"))
        assert {event["reason"] for event in swarm.emitted("repeated")} == {""}
        assert quarantined(swarm) == []


async def test_dpo_learns(tmp_path: Path, used: set[tuple[str, bool]]) -> None:
    async with imported(tmp_path, "a", trusted="a") as (swarm, base):
        install_gpu(swarm["a"])
        adapter = await base.adapter(2, rounds=2, lr=0.01)
        history = await adapter.train(pairs(range(4)), objective="dpo", batch_size=2, epochs=3)
    assert used == {(DEVICE, True)}
    assert history[-1]["loss"] < 0.9 * history[0]["loss"]


async def test_a_card_that_fails_its_check_trains_in_float32(
    tmp_path: Path, used: set[tuple[str, bool]], monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(choice, "GRADIENT_ERROR_MAX", 0.0)
    async with imported(tmp_path, "a", trusted="a") as (swarm, base):
        install_gpu(swarm["a"])
        await (await base.adapter(2, rounds=2)).train(TEXTS[:4], batch_size=2)
    assert used == {(DEVICE, False)}
    assert sum("takes a slower path" in message for message in caplog.messages) == 1


@pytest.mark.parametrize(("tokens", "limit_gib"), [(2048, 7), (32768, 22)])
def test_a_card_reserves_less_than_a_cpu(tokens: int, limit_gib: int) -> None:
    checkpoint = RandomWeights({"config.json": json.dumps(LLAMA_8B)}, 0)
    base, _ = network_of(checkpoint, "lm", weights="int4")
    graph = with_adapters(base, Adaptation(16, rounds=10, max_length=tokens))
    assert (
        gpu_memory.inner_loop_bytes(graph, tokens, looked_up_vnodes(graph))
        < limit_gib << 30
        < host_bytes(graph, tokens=tokens)
    )
