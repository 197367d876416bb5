"""Attached runs: schedules, validation, and resuming after an interruption."""

from __future__ import annotations

import asyncio
import csv
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from job_swarm import FedSwarm, ended, submitted
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL, trained_by_torch
from torch.utils.data import DataLoader, TensorDataset

from p2pnet import AsyncNetwork
from p2pnet.data.datasets import batches
from p2pnet.errors import UsageError
from p2pnet.training.feeder.drivers import RunProgress
from p2pnet.v1 import log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

SAMPLES, EPOCHS, BATCH, SEED = 50, 2, 8, 3
IN_EPOCH = 7
STEPS = EPOCHS * IN_EPOCH
OPTIONS: dict[str, Any] = {"epochs": EPOCHS, "batch_size": BATCH, "seed": SEED}


def data(first: int = 0, last: int = SAMPLES) -> tuple[Any, Any]:
    rng = np.random.default_rng(1)
    x, y = rng.standard_normal((SAMPLES, 6)).astype(np.float32), rng.integers(0, 3, SAMPLES)
    return x[first:last], y[first:last]


def fed() -> list[tuple[Any, Any]]:
    return [
        batch for epoch in range(1, EPOCHS + 1) for batch in batches(*data(), BATCH, SEED, epoch)
    ]


async def interrupted(net: AsyncNetwork, after: int, **options: Any) -> None:
    """Trains, and simulates Ctrl-C after `after` steps."""

    def end(step: int, loss: float) -> None:
        nonlocal after
        after -= 1
        if not after:
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await net.train(data(), on_step=end, resume=True, **OPTIONS, **options)


@pytest.mark.parametrize(
    ("schedule", "rates"),
    [
        ({}, [1.0] * STEPS),
        (
            {"schedule": "cosine"},
            [0.5 * (1 + math.cos(math.pi * done / STEPS)) for done in range(STEPS)],
        ),
    ],
    ids=["constant", "cosine"],
)
@pytest.mark.more
async def test_resumed_run_equals_an_uninterrupted_one(
    tmp_path: Path, schedule: dict[str, Any], rates: list[float]
) -> None:
    messages: list[str] = []
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        for after in (4, 6):
            await interrupted(await client.network("small"), after, **schedule)
        net = await client.network("small")
        history = await net.train(
            data(), resume=True, on_notice=messages.append, **OPTIONS, **schedule
        )
        assert [row["epoch"] for row in history] == [2]
        assert "resumes an interrupted run after step" in messages[0]
        assert await net.digest() == trained_by_torch(fed(), rates)
        # The run is done, so the same command trains further, at the spec's learning rate again.
        assert len(await net.train(data(), resume=True, **OPTIONS)) == EPOCHS
        assert await net.digest() == trained_by_torch(fed() * 2, [*rates, *[1.0] * STEPS])


@pytest.mark.more
async def test_a_resumed_run_keeps_the_weights_from_before_it(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await net.train(data(), **OPTIONS)
        good = await net.digest()
        for after in (3, 3):
            await interrupted(await client.network("small"), after)
        await net.train(data(), resume=True, **OPTIONS)
        assert [row["step"] for row in await net.commits() if row["run_start"]] == [STEPS]
        await net.revert(STEPS)
        assert await net.digest() == good
        for _ in range(2):
            await net.train(data(), **OPTIONS)
        assert [row["step"] for row in await net.commits() if row["run_start"]] == [2 * STEPS]


@pytest.mark.more
@pytest.mark.parametrize("kind", [{}, {"rounds": {"steps": 3}, "cut_every": 3}], ids=str)
async def test_again_starts_from_the_weights_that_the_interrupted_run_began_with(
    tmp_path: Path, kind: dict[str, Any]
) -> None:
    def interrupt(row: dict[str, Any]) -> None:
        raise InterruptedError

    options = OPTIONS | {"epochs": 4}
    async with FedSwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        twin, net = [await client.submit(SMALL | kind, name=name) for name in ("twin", "small")]
        for first in (True, False):  # from the initial weights, and then from trained ones
            await twin.train(data(), **options)
            for resume in (first, False):
                with pytest.raises(InterruptedError):
                    await net.train(data(), resume=resume, on_epoch=interrupt, **options)
            await net.train(data(), resume=False, **options)
            assert await net.digest() == await twin.digest()


@pytest.mark.more
async def test_other_options_or_data_start_a_new_run(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await interrupted(net, 4)
        x, y = data()
        said: list[str] = []
        for _ in range(2):  # the second follows a finished run
            history = await net.train((x * 2, y), resume=True, on_notice=said.append, **OPTIONS)
            assert len(history) == EPOCHS
        [notice] = said
        assert "the data or options differ" in notice
        assert "all epochs start over, from the weights" in notice
        await interrupted(net, 4)
        assert len(await net.train((x, y), **OPTIONS)) == EPOCHS
        assert len(await net.train((x, y), resume=True, **OPTIONS)) == EPOCHS


@pytest.mark.more
async def test_run_is_validated_and_keeps_its_best_state(tmp_path: Path) -> None:
    x, y = data()
    seen: list[dict[str, Any]] = []
    log = tmp_path / "log.csv"
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit({**SMALL, "optimizer": {"type": "Adam", "lr": 0.3}})
        history = await net.train(
            (x, y), epochs=6, batch_size=BATCH, seed=SEED, validation=(x[:20], 2 - y[:20]),
            validate_every=5, keep="best", log=log, on_epoch=seen.append,
        )  # fmt: skip
        assert seen == history
        job = await net.job()
        assert job is not None
        scores = {score["step"]: score["loss"] for score in job["scores"]}
        assert list(scores) == [*range(5, 6 * IN_EPOCH, 5), 6 * IN_EPOCH]
        assert history[-1]["val_loss"] == scores[6 * IN_EPOCH]
        best = min(scores, key=scores.__getitem__)
        assert (job["state"], job["kept"]) == ("done", [best])
        assert await net.weights(best)
        with log.open() as file:
            rows = list(csv.DictReader(file))
        assert [float(row["val_loss"]) for row in rows if row["val_loss"]] == [*scores.values()]
        assert [row["epoch"] for row in rows if row["epoch"]] == list("123456")


@pytest.mark.medium
async def test_a_run_ends_early(tmp_path: Path) -> None:
    """When `on_epoch` returns False, and when the validation loss stops improving."""
    x, y = data()
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit({**SMALL, "optimizer": {"type": "Adam", "lr": 0.3}})
        options = {"batch_size": BATCH, "validation": (x[:20], 2 - y[:20])}
        assert len(await net.train((x, y), epochs=9, on_epoch=lambda row: row["epoch"] < 2)) == 2
        history = await net.train((x, y), epochs=50, stop_after=2, **options)
        losses = [row["val_loss"] for row in history]
        assert len(losses) < 50
        assert losses.index(min(losses)) == len(losses) - 3
        job = await net.job()
        assert job is not None
        assert job["state"] == "stopped"
        with pytest.raises(UsageError, match="need validation data"):
            await net.train((x, y), stop_after=2)
        with pytest.raises(UsageError, match="needs the number of steps"):
            await net.train(lambda epoch: [(x, y)], schedule="cosine")


@pytest.mark.more
async def test_a_job_ends_early(tmp_path: Path) -> None:
    x, y = data()
    async with FedSwarm(tmp_path) as swarm:
        network = await submitted(swarm, optimizer={"type": "Adam", "lr": 0.3})
        unseen = (x[:20], 2 - y[:20])
        await network.begin_job(
            (x, y), epochs=50, batch_size=BATCH, validation=unseen, keep="best", stop_after=2
        )
        job = await ended(network)
        losses = [score["loss"] for score in job["scores"]]
        assert losses.index(min(losses)) == len(losses) - 3
        assert job["detail"] == "2 validations without a lower loss"
        assert (job["state"], job["kept"]) == ("stopped", [job["best"]["step"]])
        assert job["model_digest"] == await network.digest()


def test_early_stopping_counts_validations_without_a_lower_loss() -> None:
    terms = log_pb2.JobBegin(steps=100, validate_every=30, stop_after=2)
    to_go = [RunProgress(terms, done, validated=done).steps_to_go for done in (0, 29, 30, 95)]
    assert to_go == [30, 1, 30, 5]
    progress = RunProgress(terms)
    for step, loss in enumerate((math.nan, 2, 3, 1, 1)):
        progress.losses[step] = loss
        assert progress.steps_to_go == 30
    progress.losses[5] = 4
    assert progress.steps_to_go == 0


async def test_evaluate_accepts_every_form_of_data(tmp_path: Path) -> None:
    x, y = data()
    pairs = TensorDataset(torch.from_numpy(x), torch.from_numpy(y))
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await net.train((x, y), epochs=3)
        found = await net.evaluate((x, y))
        output = await net(x)
        assert found["loss"] == pytest.approx(cross_entropy(output, y), rel=1e-5)
        assert found["accuracy"] == (output.argmax(1) == y).mean()
        assert (found["step"], found["samples"], found["perplexity"]) == (6, SAMPLES, None)
        confusion = np.array(found["confusion"])
        assert confusion.sum(1).tolist() == np.bincount(y).tolist()
        assert confusion.trace() == (output.argmax(1) == y).sum()
        for other in (pairs, DataLoader(pairs, 7), [(x[:9], y[:9]), (x[9:], y[9:])]):
            assert (await net.evaluate(other))["loss"] == pytest.approx(found["loss"], rel=1e-6)


def cross_entropy(output: Any, y: Any) -> float:
    return float(torch.nn.functional.cross_entropy(torch.from_numpy(output), torch.from_numpy(y)))


@pytest.mark.medium
async def test_job_after_a_revert_uses_the_restored_learning_rate(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        net = await submitted(swarm, keep=16)
        await net.train(data(), batch_size=BATCH, seed=SEED)
        await net.train(data(), batch_size=BATCH, seed=SEED, lr=0.5)
        await net.revert(IN_EPOCH)
        await net.begin_job(data(), batch_size=BATCH, seed=SEED)
        job = await ended(net)
        assert job["model_digest"] == trained_by_torch(fed()[:IN_EPOCH] * 2, [1.0] * STEPS)


@pytest.mark.medium
async def test_revert_restores_the_learning_rate(tmp_path: Path) -> None:
    x, y = data()
    options: dict[str, Any] = {"batch_size": BATCH, "seed": SEED}
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit({**SMALL, "keep": 16})
        await net.train((x, y), **options)
        await net.train((x, y), lr=0.5, **options)
        assert await net.learning_rate() == 0.5
        assert await net.revert(IN_EPOCH) == IN_EPOCH
        assert await net.learning_rate() == SMALL["optimizer"]["lr"]
        await net.train((x, y), **options)
        assert await net.digest() == trained_by_torch(fed()[:IN_EPOCH] * 2, [1.0] * STEPS)
