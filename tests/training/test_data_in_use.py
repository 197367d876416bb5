"""A dataset that a running job or an open network needs neither expires nor can be dropped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from communities import amended
from job_swarm import User, data, submitted
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.client import datasets
from p2pnet.errors import UsageError
from p2pnet.storage import dataset_service
from p2pnet.storage.dataset_service import UPKEEP_S

pytestmark = pytest.mark.runs_on("virtual asyncio")

OWNER = keypair_of("owner")
RECHECK_S = 3 * UPKEEP_S
KINDS = "community", "peers", "store"


@asynccontextmanager
async def unfed(path: Path, kind: str) -> AsyncIterator[MemorySwarm]:
    """A swarm whose jobs never end, since no node feeds them."""
    state_url = (path / "store").as_uri() if kind == "store" else ""
    async with MemorySwarm(path, "ab", state_url=state_url) as swarm:
        if kind == "community":
            swarm.found("ab")
        yield swarm


async def register(swarm: MemorySwarm, name: str, user: str = "owner") -> str:
    who = User(swarm, user)
    return (await datasets.register(who.session, who.owner(), name, *data(), "")).dataset_id


async def stored(swarm: MemorySwarm) -> dict[str, int]:
    held = await datasets.kept(User(swarm).session)
    return {name: len(holders) for name, (_, holders) in held.items()}


@pytest.fixture(autouse=True)
def short_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets, "NAMELESS_KEPT_MS", 10_000)
    monkeypatch.setattr(dataset_service, "RECHECK_S", RECHECK_S, raising=False)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_jobs_data_expires_only_after_its_end(tmp_path: Path, kind: str) -> None:
    async with unfed(tmp_path, kind) as swarm:
        network = await submitted(swarm, hosts_min=1)
        await network.begin_job(data(), validation=data())
        used, _ = await stored(swarm), await register(swarm, "")
        await asyncio.sleep(RECHECK_S + 2 * UPKEEP_S)
        assert await stored(swarm) == used != {}
        await network.stop_job()
        await asyncio.sleep(RECHECK_S + 2 * UPKEEP_S)
        assert not await stored(swarm)


async def test_a_new_trusted_node_gets_expired_data_that_is_in_use(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        await (await submitted(swarm, hosts_min=1)).begin_job(data())
        await asyncio.sleep(2 * UPKEEP_S)
        swarm.adopt(amended(swarm.community, OWNER, trust=(swarm["b"].peer_id,)))
        await asyncio.sleep(2 * UPKEEP_S)
        assert [*(await stored(swarm)).values()] == [2]


async def test_data_outlasts_an_outage_after_which_its_holder_is_alone(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        name = await register(swarm, "")
        await asyncio.sleep(UPKEEP_S - 5)
        swarm["a"].machine.restart()
        await asyncio.sleep(2 * UPKEEP_S)
        assert name in await stored(swarm)
        await asyncio.sleep(RECHECK_S + UPKEEP_S)
        assert not await stored(swarm)


@pytest.mark.parametrize("kind", KINDS)
async def test_needed_data_cannot_be_dropped(tmp_path: Path, kind: str) -> None:
    async with unfed(tmp_path, kind) as swarm:
        session, tokenizer = User(swarm).session, await register(swarm, "tokenizer")
        await register(swarm, "facts")
        model = await submitted(swarm, hosts_min=1, name="model", tokenizer=tokenizer)
        await (network := await submitted(swarm, hosts_min=1)).begin_job("facts")
        for name, advice in (("facts", "stop small"), ("tokenizer", "cancel model")):
            with pytest.raises(UsageError, match=f"{name} cannot be dropped: .*`p2pnet {advice}`"):
                await datasets.drop(session, OWNER, name)
        await network.stop_job()
        await model.cancel()
        for name in ("facts", "tokenizer"):
            await datasets.drop(session, OWNER, name)
        assert not await stored(swarm)


async def test_a_strangers_job_does_not_keep_an_owner_from_dropping(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await register(swarm, "diary", "ann")
        await (await submitted(swarm)).begin_job("diary")
        await datasets.drop(User(swarm, "ann").session, keypair_of("ann"), "diary")
        assert not await stored(swarm)
