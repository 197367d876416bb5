"""New networks get the latest training version where they can; existing ones keep theirs."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scripted_model import published
from small_network import SMALL

from p2pnet import AsyncNetwork
from p2pnet.errors import NewerError, SpecError, UsageError
from p2pnet.graph.adapters import parse_adaptation
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.language.export.frozen_network import frozen, merged_graph

pytestmark = pytest.mark.runs_on("virtual asyncio")

IN_ROUNDS = {**SMALL, "cut_every": 5, "rounds": {"steps": 5}}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    published(path)
    return path


def governor(swarm: MemorySwarm) -> InMemory:
    swarm.found("ab")
    swarm.also[keypair_of("client").peer_id] = (keypair_of("owner").peer_id,)
    client = InMemory(swarm, swarm.directory)
    client.owner = lambda: keypair_of("owner")
    return client


async def rules(network: AsyncNetwork) -> tuple[int, int | str]:
    graph = await network.graph()
    return graph.training_version, "auto" if graph.plans_steps else graph.rounds


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"rounds": {"steps": "auto"}}, "auto only in a language model with a max_length"),
        ({"rounds": {"steps": "auto", "warmup": 2}}, "their own warmup"),
        ({"rounds": {"steps": "many"}}, "rounds.steps: expected a whole number"),
        ({"rounds": {"steps": None}}, "rounds.steps: expected a whole number"),
        ({"training_version": 6}, "training_version must be a version, 1 to 5"),
        ({"training_version": 2, "trainable": False}, "has no training_version"),
    ],
)
def test_contradictory_specs_are_refused(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load_spec({**SMALL, "cut_every": 20, **keys})


def test_a_later_version_asks_for_an_update() -> None:
    graph = load_spec({**IN_ROUNDS, "training_version": 3})
    assert from_json(graph.to_json()) == graph
    with pytest.raises(NewerError):
        from_json(graph.to_json().replace(b'"training_version":3', b'"training_version":99'))


@pytest.mark.medium
async def test_open_swarm_upgrades_only_packed_networks(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        assert await rules(await client.submit(IN_ROUNDS)) == (1, 5)
        base = await client.import_model(model, name="base")
        assert await rules(await base.adapter(name="plain")) == (1, 0)
        assert await rules(await base.adapter(name="five", rounds=5)) == (5, 5)
        assert await rules(await base.adapter(name="two", rounds=5, training_version=2)) == (2, 5)
        assert await rules(await base.adapter(name="old", rounds=5, training_version=1)) == (1, 5)
        planned = await base.adapter(name="auto", rounds=parse_adaptation("rounds=auto").rounds)
        assert await rules(planned) == (5, "auto")
        for release in (frozen, merged_graph):
            keys = json.loads(release(await planned.graph(), "release").to_json())
            assert not keys.keys() & {"training_version", "plans_steps"}
        with pytest.raises(SpecError, match="auto steps need training_version 2"):
            await base.adapter(name="other", rounds="auto", training_version=1)
        with pytest.raises(UsageError, match="with other settings"):
            await base.adapter(name="auto", rounds=30)


@pytest.mark.more
async def test_community_waits_for_trusted_nodes_only_and_networks_keep_their_rules(
    model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "abx") as swarm, governor(swarm) as client:
        base = await client.import_model(model, name="base")
        load = partial(client.import_model, model, train=["norm"])

        async def three(name: str) -> list[tuple[int, int | str]]:
            return [
                await rules(await client.submit(IN_ROUNDS, name=f"{name}-spec", exist_ok=True)),
                await rules(await load(name=f"{name}-import")),
                await rules(await base.adapter(name=f"{name}-adapter")),
            ]

        swarm["b"].training_version = swarm["x"].training_version = 0
        assert await three("old") == [(1, 5), (1, 30), (1, 30)]
        assert caplog.text.count("1 trusted node(s) run a version before 0.3.0, so old-") == 3
        with pytest.raises(UsageError, match=r"needs training version 2, which 1 trusted node"):
            await load(name="other", rounds="auto")

        swarm["b"].training_version = 2
        for _ in range(2):
            assert await three("new") == [(2, 5), (2, "auto"), (2, "auto")]
        assert await three("old") == [(1, 5), (1, 30), (1, 30)]
        named = await client.submit({**IN_ROUNDS, "training_version": 1})
        assert await rules(named) == (1, 5)
        assert await rules(await load(name="seven", rounds=7)) == (2, 7)
        assert caplog.text.count("run a version before 0.3.0") == 3

        swarm["b"].training_version = 4
        assert await three("four") == [(4, 5), (4, "auto"), (4, "auto")]
        swarm["b"].training_version = 5
        assert await three("latest") == [(5, 5), (5, "auto"), (5, "auto")]
        assert await three("new") == [(2, 5), (2, "auto"), (2, "auto")]
        assert await rules(await load(name="two", training_version=2)) == (2, "auto")
        assert await rules(await client.submit({**IN_ROUNDS, "training_version": 2}, name="s")) == (
            2,
            5,
        )
