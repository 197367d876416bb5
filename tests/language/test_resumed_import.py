"""A repeated import recognizes whether a network already has its weights."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scripted_model import config, published, tokenizer_files
from small_network import small_graph

from p2pnet import AsyncClient
from p2pnet.client import submission
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.errors import UsageError
from p2pnet.language.import_export import has_states


@pytest.mark.runs_on("virtual asyncio")
async def test_has_states_compares_with_the_last_commit(tmp_path: Path) -> None:
    graph = small_graph()
    shapes = graph.node("fc1").param_shapes
    tensors = {PARAM + name: np.ones(shape, np.float32) for name, shape in shapes.items()}
    states = {"fc1": encode_state(tensors, 0)}
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submission.submit(session, graph, keypair_of("owner"), states)
        assert await has_states(session, network, states)
        assert not await has_states(session, network, {"fc1": b"others"})


def importer(swarm: MemorySwarm) -> AsyncClient:
    client = AsyncClient(data_dir=swarm.directory / "client")
    client._session = MemorySession(swarm)
    client.owner = lambda: keypair_of("owner")
    return client


@pytest.mark.runs_on("virtual asyncio")
async def test_new_model_is_found_again_unless_its_seed_differs(tmp_path: Path) -> None:
    for name, text in (tokenizer_files() | {"config.json": json.dumps(config())}).items():
        (tmp_path / name).write_text(text)
    async with MemorySwarm(tmp_path / "swarm", "a") as swarm:
        new = partial(importer(swarm).import_model, tmp_path / "config.json", from_scratch=True)
        first = await new(name="lm", tokenizer=tmp_path, rounds=5)
        assert (await new(name="lm", tokenizer="lm", rounds=5)).info.manifest == first.info.manifest
        graph = await first.graph()
        assert (graph.max_length, graph.rounds, graph.clip_norm) == (512, 5, 1.0)
        with pytest.raises(UsageError, match="'lm' exists already"):
            await new(name="lm", tokenizer="lm", rounds=5, seed=1)
        with pytest.raises(UsageError, match="no tokenizer at nobody"):
            await new(name="other", tokenizer="nobody")


@pytest.mark.runs_on("virtual asyncio")
async def test_import_without_packing_is_found_again(tmp_path: Path) -> None:
    published(tmp_path / "model")
    async with MemorySwarm(tmp_path / "swarm", "a") as swarm:
        load = partial(importer(swarm).import_model, tmp_path / "model", train=["norm"])
        old = await load(name="old", max_length=0)  # as earlier versions made it
        assert (await load(name="old")).info.manifest == old.info.manifest
        assert (await (await load(name="new")).graph()).max_length == 512


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tokenizer": "smol"}, "add --from-scratch"),
        ({"seed": 1}, "add --from-scratch"),
        ({"rounds": 5}, "add --train or --from-scratch"),
        ({"max_length": 5}, "add --train or --from-scratch"),
        ({"from_scratch": True, "weights": "int4"}, "leave out --train and --weights"),
        ({"from_scratch": True, "train": ["norm"]}, "leave out --train and --weights"),
    ],
)
async def test_options_without_effect_are_refused(options: dict[str, Any], message: str) -> None:
    client: Any = SimpleNamespace(session=None)
    with pytest.raises(UsageError, match=message):
        await AsyncClient.import_model(client, "model", name="lm", **options)
