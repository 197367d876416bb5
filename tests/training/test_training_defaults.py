"""New language networks clip and decay as transformers' Trainer does; existing ones are kept."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from memory_client import InMemory
from memory_swarm import MemorySwarm
from model_families import saved
from scripted_model import tokenizer_files
from small_network import SMALL

from p2pnet.errors import SpecError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.frozen_graphs import frozen
from p2pnet.graph.spec import load_spec
from p2pnet.language import adapters, import_export
from p2pnet.vnode.training.component_factory import make_component

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    saved(path, "llama", {"vocab_size": 272, "num_hidden_layers": 1})
    for name, text in tokenizer_files().items():
        if name != "config.json":
            (path / name).write_text(text)
    return path


@pytest.mark.parametrize("kind", ["AdamW", "Adam", "SGD", "RMSprop"])
@pytest.mark.parametrize("decay", ["all", "matrices"])
def test_decay_equals_torchs_parameter_groups(kind: str, decay: str) -> None:
    optimizer = {"type": kind, "lr": 0.1, "weight_decay": 0.5}
    component = make_component(load_spec({**SMALL, "optimizer": optimizer, "decay": decay}), "fc1")
    weight, bias = (param.detach().clone() for param in component.params.values())
    groups = [{"params": [weight]}, {"params": [bias], "weight_decay": 0.5 * (decay == "all")}]
    reference = getattr(torch.optim, kind)(groups, lr=0.1, weight_decay=0.5)
    for _ in range(3):
        weight.grad, bias.grad = weight.sin(), bias.cos()
        component.apply([weight.grad.clone(), bias.grad.clone()])
        reference.step()
    assert all(map(torch.equal, component.params.values(), (weight, bias)))


def test_the_exemption_leaves_stored_graphs_unchanged() -> None:
    assert "decay" not in json.loads(load_spec(SMALL).to_json())
    data = load_spec({**SMALL, "decay": "matrices"}).to_json()
    assert json.loads(data)["decay"] == from_json(data).decay == "matrices"


async def test_new_networks_clip_and_exempt(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        new = await client.import_model(model, name="new", from_scratch=True)
        for network, decay in (
            (new, "matrices"),
            (await client.import_model(model, name="a", train=["norm"]), "matrices"),
            (await client.import_model(model, name="b", train=["lm_head"]), "matrices"),
            (await new.adapter(2), "all"),
        ):
            graph = await network.graph()
            assert (graph.clip_norm, graph.decay) == (1.0, decay)


async def test_existing_networks_are_found_with_their_settings(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:

        async def graphs() -> list[bytes]:
            tuned = await client.import_model(model, name="lm", train=["norm"])
            return [(await each.graph()).to_json() for each in (tuned, await tuned.adapter(2))]

        with monkeypatch.context() as earlier:
            for module in (adapters, import_export):
                earlier.setattr(module, "USUAL_CLIP_NORM", 0.0)
            earlier.setattr(import_export, "MATRICES", "all")
            before = await graphs()
        assert not any(b"clip_norm" in graph or b'"decay"' in graph for graph in before)
        assert await graphs() == before


async def test_only_pretraining_defaults_to_muon(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        new = await client.import_model(model, name="new", from_scratch=True, optimizer={"lr": 0.5})
        tuned = await client.import_model(model, name="a", train=["norm"], optimizer={"lr": 0.5})
        chosen = await new.adapter(2, lr=0.5, name="chosen", optimizer="muon")
        for network, expected in (
            (new, "Muon"),
            (tuned, "AdamW"),
            (await new.adapter(2, lr=0.5), "AdamW"),
            (chosen, "Muon"),
            (await new.adapter(2, lr=0.5, name="chosen"), "Muon"),
        ):
            graph = await network.graph()
            assert graph.optimizer.type == expected
            assert graph.optimizer.config["lr"] == 0.5
        assert frozen(await new.graph(), "release").optimizer.type == "SGD"
        with pytest.raises(SpecError, match="optimizer is AdamW or Muon, not 'sgd'"):
            await new.adapter(2, name="other", optimizer="sgd")
