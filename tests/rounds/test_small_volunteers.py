"""A job reserves memory by its data, and a machine that lacks it streams the frozen weights."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from community_rounds import counted, quarantined, rows
from job_swarm import FedSwarm, ended
from objective_jobs import GRPO, Owner, pairs, prompts
from packed_rounds import slow_down
from scripted_model import published

from p2pnet import AsyncNetwork
from p2pnet.base.units import parse_size
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.graph.memory import KERNEL_BYTES
from p2pnet.graph.streaming import streaming_bytes
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.vnode.hosting.reservations import Use

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

SHORT = [{"text": f"{number}+7={number + 7}"} for number in range(40)]
LONG = [{"text": "long " * 300}]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("model")
    published(path, layers=4, max_position_embeddings=2048)
    return path


@asynccontextmanager
async def community(
    path: Path, model: Path, names: str = "a", **settings: object
) -> AsyncIterator[tuple[FedSwarm, AsyncNetwork]]:
    """A community with an adapter. Its member "s" has just the memory to stream the weights."""
    async with FedSwarm(path, names) as swarm:
        swarm.found("a")
        base = await Owner(swarm).import_model(model, name="tiny", weights="int8")
        adapter = await base.adapter(2, **{"rounds": 1, **settings})
        if "s" in names:
            limit_bytes = streaming_bytes(await adapter.graph(), 0) + KERNEL_BYTES
            swarm["s"].host._memory.limit_bytes = limit_bytes
        for name in names:
            slow_down(swarm[name], 5.0)
        yield swarm, adapter


def leave_free(swarm: FedSwarm, size_bytes: int) -> None:
    """Lowers the trusted node's limit to what its networks and kernels need, and this much."""
    memory = swarm["a"].host._memory
    memory.reserve(Use.KERNELS, "", KERNEL_BYTES)
    swarm["a"].advertised_bytes = memory.limit_bytes = memory.pinned_bytes + size_bytes


@pytest.mark.parametrize(
    ("data", "options"), [(SHORT, {}), (pairs(range(40)), {"objective": "dpo"})]
)
async def test_a_small_and_a_large_volunteer_verify_each_other(
    tmp_path: Path,
    model: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    data: list,
    options: dict,
) -> None:
    train, updates, replays = RoundTrainer.train, {}, set()

    async def noted(self, base, peer, assignment, progress):
        update, report = await train(self, base, peer, assignment, progress)
        updates.setdefault((base.digest, peer, str(assignment), report.steps), set()).add(update)
        replays.add((*swarm.names([self._swarm.keypair.peer_id]), *swarm.names([peer])))
        return update, report

    monkeypatch.setattr(RoundTrainer, "train", noted)
    async with community(tmp_path, model, "asx") as (swarm, adapter):
        await adapter.begin_job(data, epochs=100, batch_size=4, **options)
        await swarm.until(lambda: replays >= {("s", "x"), ("x", "s")}, 600)
        assert all(len(each) == 1 for each in updates.values())
        assert not quarantined(swarm)
        assert caplog.text.count("of weights on its disk") == 1


async def test_a_damaged_file_is_fetched_again_and_costs_no_standing(
    tmp_path: Path, model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path, model, "asx") as (swarm, adapter):
        await adapter.begin_job(SHORT, epochs=100, batch_size=4)
        await swarm.until(lambda: "s" in "".join(counted(swarm)), 600)
        digest = (await adapter.status()).states["layers.2.mlp"].digest
        file = swarm["s"].blobs.local.store.path / digest.hex()
        intact, standing = file.read_bytes(), (await rows(swarm, adapter))["s"]["standing"]
        file.write_bytes(intact[:-100] + bytes(100))
        await swarm.until(lambda: "so it is fetched again" in caplog.text, 600)
        rounds = len(counted(swarm))
        await swarm.until(lambda: "".join(counted(swarm)[rounds:]).count("s") > 1, 600)
        assert file.read_bytes() == intact
        assert not quarantined(swarm)
        assert (await rows(swarm, adapter))["s"]["standing"] == standing


async def test_a_volunteer_without_the_disk_says_so(tmp_path: Path, model: Path) -> None:
    async with community(tmp_path, model, "asx") as (swarm, adapter):
        swarm["s"].blobs.local.store.bytes_max = 10_000
        await adapter.begin_job(SHORT, epochs=100, batch_size=4)
        await swarm.until(lambda: len(counted(swarm)) > 2, 600)
        assert "raise its --disk" in str((await rows(swarm, adapter))["s"])


async def test_grpo_never_streams(
    tmp_path: Path, model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path, model, "asx", max_length=64) as (swarm, adapter):
        await adapter.begin_job(prompts(range(40)), epochs=100, **GRPO)
        await swarm.until(lambda: "raise --memory" in caplog.text, 600)
        assert "of weights on its disk" not in caplog.text


async def test_the_idle_base_model_makes_room_for_long_samples(tmp_path: Path, model: Path) -> None:
    async with community(tmp_path, model) as (swarm, adapter):
        leave_free(swarm, 0)
        await adapter.begin_job(LONG)
        assert [each.name for each in swarm["a"].host.working_for()] == [adapter.name]
        assert (await ended(adapter))["state"] == "done"


async def test_only_long_samples_need_the_memory_for_them(tmp_path: Path, model: Path) -> None:
    async with community(tmp_path, model) as (swarm, adapter):
        await (await Owner(swarm).network("tiny")).cancel()  # or it would give way
        await swarm.until(lambda: len(swarm["a"].host.working_for()) == 1)
        leave_free(swarm, 0)
        with pytest.raises(UsageError, match=r"^`p2pnet join --memory .* 1,50\d tokens") as refusal:
            await adapter.begin_job(LONG)
        await adapter.begin_job(SHORT[:8])
        assert (await ended(adapter))["state"] == "done"

        memory = swarm["a"].host._memory
        memory.limit_bytes = parse_size(re.findall(r"--memory (\w+)", str(refusal.value))[0])
        pinned_bytes = memory.pinned_bytes
        await adapter.begin_job(LONG)
        await swarm.until(lambda: memory.pinned_bytes > pinned_bytes)  # no import can end it
        assert (await ended(adapter))["state"] == "done"


async def test_a_synchronous_step_reserves_for_its_pack_or_says_why_not(
    tmp_path: Path, model: Path
) -> None:
    async with community(tmp_path, model, rounds=0) as (swarm, adapter):
        leave_free(swarm, 0)
        with pytest.raises(P2PNetError, match=r"lacks the memory to train on 150\d tokens"):
            await adapter.train(LONG)
        assert await adapter.train(SHORT[:8])
        leave_free(swarm, 64 << 20)
        assert await adapter.train(LONG)
        await swarm.until(
            lambda: all(use is not Use.PACKS for use, _ in swarm["a"].host._memory._table)
        )
