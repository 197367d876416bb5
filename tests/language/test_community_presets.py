"""In a community, adapters and trainable imports train in rounds, under the charter's terms."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scripted_model import published

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation
from p2pnet.inspection.network_json import status_json
from p2pnet.records.manifest import open_manifest
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.fine_tuning import FineTuning

pytestmark = pytest.mark.runs_on("virtual asyncio")


def governor(swarm: MemorySwarm) -> InMemory:
    swarm.found("a", verifiers=2)
    swarm.also[keypair_of("client").peer_id] = (keypair_of("owner").peer_id,)
    client = InMemory(swarm, swarm.directory)
    client.owner = lambda: keypair_of("owner")
    return client


@pytest.mark.medium
async def test_adapter_trains_in_rounds_unless_told_otherwise(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    published(tmp_path / "model")
    async with MemorySwarm(tmp_path / "swarm", "ax") as swarm, governor(swarm) as client:
        base = await client.import_model(tmp_path / "model", name="base")
        plan = await plan_adapter(client.session, "base", FineTuning(Adaptation()))
        assert (plan["rounds"]["peers"], plan["checks"]["repeated"]) == (2, 1.0)
        assert {row["peer_id"] for row in plan["placements"]} == {swarm["a"].peer_id}

        tuned = await base.adapter(name="tuned")
        assert (await tuned.graph()).rounds == 30
        assert caplog.text.count("so that the volunteers of club take part") == 1
        shown = status_json(await tuned.status())
        assert (shown["verified"], shown["check"], shown["verifiers"]) == (True, "all", 2)
        assert "2 other nodes must reproduce all" in shown["verification"]

        alone = await base.adapter(name="alone", rounds=0)
        assert not (await alone.graph()).rounds
        for known in (tuned, alone):
            assert (await base.adapter(name=known.name)).info.manifest == known.info.manifest
        merged = await alone.merge("merged")
        assert open_manifest(merged.info.manifest).community == swarm.community.community_id
        assert caplog.text.count("take part") == 1

        with pytest.raises(UsageError, match=r"decides how rounds are verified \(all\)"):
            await base.adapter(name="other", check="auto")
        client.owner = lambda: keypair_of("stranger")
        with pytest.raises(UsageError, match="only the governors of club"):
            await (await client.network("base")).adapter(name="other")


async def test_trainable_import_trains_in_rounds_unless_told_otherwise(tmp_path: Path) -> None:
    published(tmp_path / "model")
    async with MemorySwarm(tmp_path / "swarm", "a") as swarm, governor(swarm) as client:
        load = partial(client.import_model, tmp_path / "model", train=["norm"])
        for name, options, rounds in (("preset", {}, 30), ("alone", {"rounds": 0}, 0)):
            made = await load(name=name, **options)
            assert (await made.graph()).rounds == rounds
            assert (await load(name=name)).info.manifest == made.info.manifest
        with pytest.raises(UsageError, match="decides how rounds are verified"):
            await load(name="other", check="auto")
        with pytest.raises(UsageError, match="decides who may export"):
            await load(name="other", access={"export": "owner"})
