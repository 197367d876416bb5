"""An inner loop's result never changes within a protocol version.

Peers of different releases replay each other's updates, and audits replay stored commits. If this
test fails, so will they: raise `PROTOCOL_VERSION`, and change the replayers' `has_todays_rules`.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from job_swarm import FedSwarm, submitted
from packed_rounds import packed
from round_jobs import ROUNDS
from round_jobs import data as classes
from tiny_language import SPEC

from p2pnet.base.keys import sha256
from p2pnet.data.token_samples import write_samples
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import Progress
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.v1.pnode_pb2 import UpdateReport

# Digests are compared where torch and the fingerprint are these, and metrics everywhere.
MACHINE = "2.13.0+cpu", "41264360c763a407"
# By optimizer ("": a classifier): loss, answers, correct ones, the update's digest.
RECORDED: dict[str, tuple[float, int, int, str]] = {
    "": (1.275954, 80, 17, "f4b07c3ced34232f"),
    "AdamW": (4.707767, 190, 26, "5d70ce7e455b697b"),
    "Muon": (4.463083, 190, 32, "5e605c10dfd556a3"),
}


def tokens() -> tuple[Any, Any]:
    """Samples of 3 to 12 tokens, so that some share a pack."""
    found = write_samples(((range(at % 7, at % 7 + 3 + at % 10), None) for at in range(24)), 256)
    return found.x, found.y


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("optimizer", RECORDED)
async def test_an_inner_loop_is_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, optimizer: str
) -> None:
    # It crosses the end of an epoch, and of the warm-up.
    fixed = Assignment.of((range(10, 40),), 10, 3, 4) if optimizer else Assignment(10, 8)
    found, train = asyncio.Future[tuple[bytes, UpdateReport]](), RoundTrainer.train

    async def instead(self: RoundTrainer, base: Any, *_: object) -> None:
        found.set_result(await train(self, base, "a peer", fixed, Progress()))
        await asyncio.Future()

    monkeypatch.setattr(RoundTrainer, "train", instead)
    async with FedSwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        await swarm["a"].host.compute.ensure_fingerprint()
        if optimizer:
            settings = {"type": optimizer, "lr": 0.01}
            options = {"nodes": SPEC["nodes"], "optimizer": settings, "rounds": {"steps": 10}}
            network = await packed(swarm, **options, cut_every=10)
        else:
            network = await submitted(swarm, **ROUNDS, hosts_min=1)
        samples = tokens() if optimizer else classes()
        await network.begin_job(
            samples,
            epochs=4,
            batch_size=2 if optimizer else 16,
            schedule="cosine",
            warmup=2,
            seed=5,
        )
        update, report = await found
    loss, answers, correct, digest = RECORDED[optimizer]
    assert (report.loss, report.answers) == (pytest.approx(loss, rel=1e-4), answers)
    assert abs(report.correct - correct) <= 1
    if (torch.__version__, report.fingerprint) == MACHINE:
        assert sha256(update).hex()[:16] == digest
