"""Detached jobs: peers store the data, and the orchestrator's node feeds it."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path

import numpy as np
import pytest
from job_swarm import BATCH, EPOCHS, SAMPLES, SEED, STEPS, FedSwarm, User, data, ended, submitted
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import trained_by_torch

from p2pnet import AsyncNetwork
from p2pnet.client import datasets
from p2pnet.data.datasets import batches
from p2pnet.errors import NotFoundError, UnreachableError, UsageError
from p2pnet.inspection.job_json import WAITING, epochs_json
from p2pnet.log.jobs import DONE, FAILED, STOPPED
from p2pnet.records.access import USES
from p2pnet.storage import dataset_service as keeping
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.training import jobs
from p2pnet.training.data.training_data import TrainingData

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def attached_digest(tmp_path: Path) -> str:
    """Returns the model digest after the same training as an attached run."""
    async with MemorySwarm(tmp_path / "here", "a") as swarm:
        network = await submitted(swarm)
        x, y = data()
        await network.train(lambda epoch: batches(x, y, BATCH, SEED, epoch), epochs=EPOCHS)
        return await network.digest()


@pytest.mark.medium
async def test_job_equals_attached_training(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        steps = await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH, seed=SEED)
        assert steps == STEPS
        with pytest.raises(UsageError, match="another job trains the network"):
            await network.begin_job(data())
        job = await ended(network)
        assert (job["state"], job["step"]) == (DONE, STEPS)
        assert job["model_digest"] == await network.digest() == await attached_digest(tmp_path)
        rows = epochs_json(await network.status())
        assert [row["epoch"] for row in rows] == [1, 2]


@pytest.mark.parametrize("step", [1, 4, 9])
@pytest.mark.more
async def test_job_survives_the_failure_of_its_feeder(tmp_path: Path, step: int) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH, seed=SEED)
        await swarm.until(lambda: any(event["step"] >= step for event in swarm.emitted("decided")))
        swarm.kill(swarm["a"].peer_id)
        job = await ended(network)
        assert job["feeder"] != swarm["a"].peer_id
        assert job["model_digest"] == await attached_digest(tmp_path)


RATES = {
    ("cosine", 0): [0.5 * (1 + math.cos(math.pi * done / STEPS)) for done in range(STEPS)],
    ("step:5:0.1", 3): [0.25, 0.5, 0.75] + [1.0] * 5 + [0.1] * 5 + [0.01],
}


@pytest.mark.parametrize(("schedule", "warmup"), RATES)
@pytest.mark.more
async def test_learning_rate_schedule_of_a_job_matches_torch(
    tmp_path: Path, schedule: str, warmup: int
) -> None:
    """Also after a leader takeover. The next job has its own schedule."""
    x, y = data()
    fed = [batch for epoch in range(1, EPOCHS + 1) for batch in batches(x, y, BATCH, SEED, epoch)]
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        options = {"epochs": EPOCHS, "batch_size": BATCH, "seed": SEED}
        await network.begin_job((x, y), **options, schedule=schedule, warmup=warmup)
        await swarm.until(lambda: any(event["step"] >= 4 for event in swarm.emitted("decided")))
        swarm.kill(swarm["a"].peer_id)
        rates = RATES[schedule, warmup]
        assert (await ended(network))["model_digest"] == trained_by_torch(fed, rates)
        await network.begin_job((x, y), **options)
        assert (await ended(network))["model_digest"] == trained_by_torch(
            fed * 2, [*rates, *[1.0] * STEPS]
        )


async def test_a_job_waits_until_nobody_else_trains_the_network(tmp_path: Path) -> None:
    x, y = data()
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        other = AsyncNetwork(User(swarm, "another"), network.info)
        await other.train_step(x[:BATCH], y[:BATCH])
        with pytest.raises(UsageError, match="is being trained by somebody else"):
            await network.begin_job((x, y))
        await other.finish()
        await network.train_step(x[:BATCH], y[:BATCH])  # by the same user: it is committed first
        await network.begin_job((x, y), batch_size=BATCH)
        assert (await ended(network))["state"] == DONE
        assert (await network.status()).step == 2 + SAMPLES // BATCH + 1


@pytest.mark.more
async def test_best_state_by_validation_loss_is_kept(tmp_path: Path) -> None:
    """Neither validation nor a leader takeover changes the result."""
    x, y = data()
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm, optimizer={"type": "Adam", "lr": 0.3})
        await network.begin_job(
            (x, y), epochs=6, batch_size=BATCH, seed=SEED, validation=(x[:20], 2 - y[:20]),
            validate_every=5, keep="best",
        )  # fmt: skip
        await swarm.until(lambda: any(event["step"] >= 12 for event in swarm.emitted("decided")))
        swarm.kill(swarm["a"].peer_id)
        job = await ended(network)
        scores = {score["step"]: score["loss"] for score in job["scores"]}
        assert list(scores) == [*range(5, 3 * STEPS, 5), 3 * STEPS]
        best = min(scores, key=scores.__getitem__)
        assert best < 3 * STEPS - 10, "the last two commits are kept anyway"
        assert job["kept"] == [best]
        weights = await network.weights(best)
        assert {name: array.shape for name, array in weights.items()} == {
            name: array.shape for name, array in (await network.weights()).items()
        }
        with pytest.raises(NotFoundError, match=f"after step 1, but of: {best}, "):
            await network.weights(1)


async def test_job_needs_only_its_owners_permissions(tmp_path: Path) -> None:
    """Any orchestrator may feed the job, evaluate the network and read its weights."""
    x, y = data()
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm, access=dict.fromkeys(USES, "owner"))
        await network.begin_job((x, y), batch_size=BATCH, seed=SEED, validation=(x, y))
        job = await asyncio.wait_for(ended(network), 120)
        assert (job["state"], len(job["scores"])) == (DONE, 1)
        assert job["model_digest"] == await network.digest()


async def test_job_ends_when_stopped_or_when_its_data_does_not_fit(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        await network.begin_job(data(), epochs=1000, batch_size=BATCH)
        await network.stop_job()
        assert (await ended(network))["state"] == STOPPED
        with pytest.raises(UsageError, match="no job trains the network"):
            await network.stop_job()
        dataset = await datasets.register(
            network._client.session, keypair_of("owner"), "wide", *data(7), ""
        )
        terms = jobs.terms_of(batch_size=BATCH)
        terms.dataset = dataset.dataset_id
        await jobs.begin(network._client.session, network.info, keypair_of("owner"), terms, SAMPLES)
        job = await ended(network)
        assert job["state"] == FAILED
        assert "x" in job["detail"]


@pytest.mark.medium
async def test_a_job_waits_for_its_data(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The dataset's holders may be offline, or start later than the feeder."""
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm)
        session, owner = network._client.session, keypair_of("owner")
        dataset = await datasets.register(session, owner, "mine", *data(), "")
        known = {key: swarm.records.pop(key) for key in dataset.keys}
        holders = [node.datasets for node in swarm.nodes.values()]
        kept = [holder._kept for holder in holders]
        for service in holders:
            service._kept = {}
        terms = jobs.terms_of(epochs=EPOCHS, batch_size=BATCH, seed=SEED)
        terms.dataset = dataset.dataset_id
        await jobs.begin(session, network.info, owner, terms, SAMPLES)
        await asyncio.sleep(40)
        (warning,) = [record.message for record in caplog.records if "waits" in record.message]
        assert dataset.dataset_id in warning
        job = await network.job()
        assert job is not None
        assert (job["state"], job["step"]) == (WAITING, 0)
        swarm.records |= known
        for service, had in zip(holders, kept, strict=True):
            service._kept = had
        job = await ended(network)
        assert (job["state"], job["model_digest"]) == (DONE, await attached_digest(tmp_path))


async def test_holder_has_its_dataset_again_after_a_restart(tmp_path: Path) -> None:
    """It also refetches shards that its disk has lost, if another holder has them."""
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, owner = MemorySession(swarm, "owner"), keypair_of("owner")
        dataset = await datasets.register(session, owner, "mine", *data(), "")
        await swarm["a"].run(swarm["a"].datasets.close())
        for key in dataset.keys:
            del swarm.records[key][swarm["a"].peer_id]
        for digest in dataset.about.shards:
            swarm["a"].store.drop(digest.hex())
        again = DatasetService(
            swarm["a"], BlobService(swarm["a"].store, swarm["a"]), tmp_path / "a" / "datasets"
        )
        for peer_id in (swarm["b"].peer_id, swarm["c"].peer_id):
            swarm.freeze(peer_id)  # they start later
        again.start()
        await asyncio.sleep(3 * keeping.UPKEEP_S)
        assert swarm["a"].peer_id not in await datasets.holders_of(session, dataset)
        for peer_id in (swarm["b"].peer_id, swarm["c"].peer_id):
            swarm.thaw(peer_id)
        await asyncio.sleep(3 * keeping.UPKEEP_S)
        assert swarm["a"].peer_id in await datasets.holders_of(session, dataset)
        assert all(swarm["a"].store.has(digest.hex()) for digest in dataset.about.shards)
        await again.close()


async def test_dataset_without_dht_records_is_found_and_dropped(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, owner = MemorySession(swarm, "owner"), keypair_of("owner")
        dataset = await datasets.register(session, owner, "mine", *data(), "")
        del swarm.records[dataset.keys[1]][swarm["a"].peer_id]
        assert len((await datasets.drop(session, owner, "mine")).about.shards) == 1
        assert await datasets.kept(session) == {}
        dataset = await datasets.register(session, owner, "mine", *data(), "")
        swarm.records.clear()
        assert len(await datasets.holders_of(session, dataset)) == 3
        await datasets.drop(session, owner, "mine")
        assert await datasets.kept(session) == {}


async def test_dataset_outlives_its_holders_until_its_owner_drops_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "SPARE_S", 60.0)
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session, owner = MemorySession(swarm, "owner"), keypair_of("owner")
        x, y = data()
        dataset = await datasets.register(session, owner, "mine", x, y, "a file")
        with pytest.raises(UsageError, match="exists already"):
            await datasets.register(session, owner, "mine", x, y, "")
        first = await datasets.holders_of(session, dataset)
        assert len(first) == keeping.COPIES
        for peer_id in first[1:]:
            swarm.kill(peer_id)
            await asyncio.sleep(3 * keeping.UPKEEP_S)
        some = TrainingData("mine[3:5]")
        assert np.array_equal((await some.samples(session))[0], x[3:5])
        found, _ = await datasets.fetch_rows(session, "mine", slice(None))
        assert np.array_equal(found.x, x)
        assert np.array_equal(found.y, y)
        holders = await datasets.holders_of(session, dataset)
        far = next(peer for peer in swarm.nodes if peer not in holders and swarm.is_seen(peer))
        near = await datasets.fetch_near(session, "mine", far, "")  # as a job's feeder does
        assert np.array_equal(near.x, x)
        assert far in await datasets.holders_of(session, dataset)
        await asyncio.sleep(keeping.SPARE_S + 3 * keeping.UPKEEP_S)
        alive = [
            peer for peer in await datasets.holders_of(session, dataset) if swarm.is_seen(peer)
        ]
        assert len(alive) == keeping.COPIES
        with pytest.raises(UsageError, match="another key"):
            await datasets.drop(session, keypair_of("stranger"), "mine")
        await datasets.drop(session, owner, "mine")
        await asyncio.sleep(3 * keeping.UPKEEP_S)
        assert await datasets.kept(session) == {}
        # dead holders' records remain
        with pytest.raises(UnreachableError, match="none of 2 peers"):
            await datasets.fetch_rows(session, "mine", slice(None))
        with pytest.raises(NotFoundError, match="yours"):
            await datasets.fetch_rows(session, "yours", slice(None))


@pytest.mark.parametrize(
    ("samples", "batch_size", "message"),
    [
        (SAMPLES, 3, "at least 4, but the batch size is 3"),
        (3, 6, "at least 4, but the data has 3"),
        (SAMPLES, 8, "at most 7 samples"),
    ],
)
async def test_batches_that_cannot_be_trained_are_refused_at_once(
    tmp_path: Path, samples: int, batch_size: int, message: str
) -> None:
    x, _ = data()
    async with MemorySwarm(tmp_path, "a") as swarm:
        # There is no room to repeat the samples of a small batch.
        network = await submitted(swarm, micro_batches=4, batch_max=7)
        for train in (network.train, network.begin_job):
            with pytest.raises(UsageError, match=message):
                await train((x[:samples], np.arange(samples) % 3), batch_size=batch_size)
