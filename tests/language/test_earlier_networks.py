"""A network with the labels of an earlier release keeps its id, and the same command finds it."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scripted_model import published
from small_network import SMALL

from p2pnet import AsyncNetwork
from p2pnet.client import submission
from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.adapters import parse_adaptation
from p2pnet.graph.compiler import from_json
from p2pnet.graph.frozen_graphs import frozen, merged_graph
from p2pnet.graph.spec import load_spec

pytestmark = pytest.mark.runs_on("virtual asyncio")

IN_ROUNDS = {**SMALL, "cut_every": 5, "rounds": {"steps": 5}}
LABELS: dict[str, Any] = {"training_version": 4, "needs": "0.5.0"}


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


async def steps_of(network: AsyncNetwork) -> int | str:
    graph = await network.graph()
    return "auto" if graph.plans_steps else graph.rounds


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"rounds": {"steps": "auto"}}, "auto only in a language model with a max_length"),
        ({"rounds": {"steps": "auto", "warmup": 2}}, "their own warmup"),
        ({"rounds": {"steps": "many"}}, "rounds.steps: expected a whole number"),
        ({"rounds": {"steps": None}}, "rounds.steps: expected a whole number"),
    ],
)
def test_contradictory_specs_are_refused(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load_spec({**SMALL, "cut_every": 20, **keys})


@pytest.mark.parametrize("labels", [{}, {"training_version": 2}, LABELS])
def test_labels_are_hashed_but_not_compared(labels: dict[str, Any]) -> None:
    new = load_spec(IN_ROUNDS)
    keys = json.loads(new.to_json())
    assert not keys.keys() & LABELS.keys()
    stored = json.dumps(keys | labels, sort_keys=True, separators=(",", ":")).encode()
    assert (from_json(stored).to_json(), from_json(stored)) == (stored, new)


@pytest.mark.medium
async def test_an_open_swarm_plans_steps_only_if_asked(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        base = await client.import_model(model, name="base")
        assert await steps_of(await base.adapter(name="plain")) == 0
        assert await steps_of(await base.adapter(name="five", rounds=5)) == 5
        planned = await base.adapter(name="auto", rounds=parse_adaptation("rounds=auto").rounds)
        assert await steps_of(planned) == "auto"
        for release in (frozen, merged_graph):
            keys = json.loads(release(replace(await planned.graph(), **LABELS), "new").to_json())
            assert not keys.keys() & {*LABELS, "plans_steps"}
        with pytest.raises(UsageError, match="with other settings"):
            await base.adapter(name="auto", rounds=30)


@pytest.mark.more
async def test_the_same_calls_find_the_networks_of_an_earlier_release(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = submission.submit

    async def labelled(session: Any, graph: Any, *args: Any, **named: Any) -> Any:
        return await submit(session, replace(graph, plans_steps=False, **LABELS), *args, **named)

    async with MemorySwarm(tmp_path, "abx") as swarm, governor(swarm) as client:
        base = await client.import_model(model, name="base")

        async def three(name: str) -> list[AsyncNetwork]:
            return [
                await client.submit(IN_ROUNDS, name=f"{name}-spec", exist_ok=True),
                await client.import_model(model, train=["norm"], name=f"{name}-import"),
                await base.adapter(name=f"{name}-adapter"),
            ]

        with monkeypatch.context() as patch:
            patch.setattr(submission, "submit", labelled)
            stored = await three("old")
        for network, again in zip(stored, await three("old"), strict=True):
            assert again.info.network_id == network.info.network_id
            assert (await again.graph()).training_version == 4
        for _ in range(2):
            assert [await steps_of(each) for each in await three("new")] == [5, "auto", "auto"]
