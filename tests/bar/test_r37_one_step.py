"""R37: a round of one step computes one machine's gradient, however its batch is divided."""

from __future__ import annotations

import asyncio
import json
import random
import string
from dataclasses import replace

import numpy as np
import pytest
from job_swarm import FedSwarm
from objective_jobs import Owner, write_model

from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import DRAINING
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.rounds.algorithm import outer_step, update_weights
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_of, ranges_of
from p2pnet.rounds.algorithm.buckets import buckets_of
from p2pnet.rounds.algorithm.inner_loop import Progress
from p2pnet.rounds.community.member.weights import RoundWeights
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.orchestrator.round_ledger import WholeBatches
from p2pnet.rounds.orchestrator.round_strategy import opened
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

BATCH, STEPS = 8, 6
INT8_ERROR = 0.03  # relative, of rounding the updates and then their sum
OPTIONS = [
    {},
    {"objective": "dpo"},
    # About one reply in twenty is rewarded.
    {"objective": "grpo", "reward": "pattern:^[a-m]", "reply_length": 2, "group_size": 4},
]


def rows_for(options, count, rng):
    def reply():
        return "".join(rng.choices(string.digits, k=round(500 ** rng.random() ** 2)))

    keys = {None: ["completion"], "dpo": ["chosen", "rejected"], "grpo": ["answer"]}
    wanted = keys[options.get("objective")]
    raw = {} if wanted == ["answer"] else {"chat_template": False}
    return [
        {"prompt": f"{n}?", **raw} | {key: key[0] + reply() for key in wanted} for n in range(count)
    ]


async def start_digest_in(swarm, path):
    swarm.found("a")
    config = write_model(path / "model") / "config.json"
    config.write_text(
        json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 1024})
    )
    return await Owner(swarm).import_model(config.parent, name="tiny")


class Recorder:
    """Notes each step's gradient. One volunteer cheats once, and one misses the last step."""

    def __init__(self, monkeypatch, swarm):
        self.steps, self.means, self.bases, self.faults = {}, {}, {}, []
        self._train = RoundTrainer.train
        publish, finished = RoundWeights.publish, Journal.round_finished
        held_gradients = StageRunner.held_gradients
        trusted = swarm["a"].peer_id

        async def train(trainer, base, peer, assignment, progress):
            self.bases[base.digest] = base
            me, step = trainer._swarm.keypair.peer_id, base.start.step
            if me == trusted:
                self._trainer = trainer
            is_volunteers = peer == me != trusted and assignment.is_gradient
            if is_volunteers and step == STEPS - 1 and "late" not in self.faults:
                self.faults.append("late")
                raise RefusedError("this peer has paused", code=DRAINING)
            await asyncio.sleep(assignment.samples)  # in virtual time
            update, report = await self._train(trainer, base, peer, assignment, progress)
            if is_volunteers and step and not self.faults and len(swarm.nodes) > 2:
                self.faults.append("false")
                report.loss += 10
            return update, report

        async def noted_publish(weights, base, previous=b"", outer=None):
            if outer is not None:
                self.means[previous] = dict(outer.mean)
            return await publish(weights, base, previous, outer)

        def noted_round(journal, step, reports):
            self.steps[step] = opened(reports)
            finished(journal, step, reports)

        def noted_gradients(runner, step):
            self._gradients = held_gradients(runner, step)
            return self._gradients

        monkeypatch.setattr(outer_step, "GRAIN", 1)
        monkeypatch.setattr(RoundTrainer, "train", train)
        monkeypatch.setattr(RoundWeights, "publish", noted_publish)
        monkeypatch.setattr(Journal, "round_finished", noted_round)
        monkeypatch.setattr(StageRunner, "held_gradients", noted_gradients)

    async def gradients_of(self, reports):
        """What the outer step has applied, and the clipped gradient of one machine's mean loss."""
        base, mean = self.bases[reports[0].start_digest], self.means[reports[0].start_digest]
        whole = replace(Assignment.of(ranges_of(positions_of(reports)), 1, 1), is_gradient=True)
        await self._train(self._trainer, base, "one machine", whole, Progress())
        buckets = list(buckets_of(self._gradients))
        shared = np.concatenate([each.dequantize(mean.__getitem__) for each in buckets])
        alone = np.concatenate([each.join(self._gradients.__getitem__) for each in buckets])
        return shared, alone / max(1.0, np.linalg.norm(alone) / base.start.graph.clip_norm)


def positions_of(reports):
    return sorted(
        at for report in reports for each in assignment_of(report).positions for at in each
    )


def seeds(count, in_ci):
    return [pytest.param(n, marks=[pytest.mark.release] * (n >= in_ci)) for n in range(count)]


@pytest.mark.parametrize("seed", seeds(21, in_ci=3))
async def test_each_step_has_one_machines_gradient(tmp_path, monkeypatch, seed):
    options, names = OPTIONS[seed % 3], "abcdefgh"[: 2 + (seed + 3) % 7]
    async with FedSwarm(tmp_path / "swarm", names) as swarm:
        adapter = await (await start_digest_in(swarm, tmp_path)).adapter(2, lr=0.02, rounds=1)
        recorder = Recorder(monkeypatch, swarm)
        rows = rows_for(options, BATCH * STEPS, random.Random(seed))
        await adapter.train(rows, batch_size=BATCH, **options)

        assert recorder.faults == ["false"] * (len(names) > 2) + ["late"]
        trained = positions_of(
            [report for reports in recorder.steps.values() for report in reports]
        )
        assert trained == list(range(BATCH * STEPS)), "samples are lost"
        norms = []
        for reports in recorder.steps.values():
            shared, alone = await recorder.gradients_of(reports)
            norms.append(np.linalg.norm(alone) * (len(reports) > 1))
            assert np.linalg.norm(shared - alone) <= INT8_ERROR * np.linalg.norm(alone), "differs"
        assert any(norms)


@pytest.mark.release
@pytest.mark.parametrize("options", OPTIONS, ids=["tokens", "dpo", "grpo"])
async def test_the_result_is_one_machines_within_the_spread_of_its_seeds(tmp_path, options):
    rows, losses = rows_for(options, 4 * BATCH, random.Random(0)), {}
    for names in ("a", "abcde"):
        async with FedSwarm(tmp_path / names / "swarm", names) as swarm:
            base = await start_digest_in(swarm, tmp_path / names)
            for seed in range(3):
                adapter = await base.adapter(2, lr=0.03, rounds=1, name=f"seed{seed}")
                epochs = await adapter.train(rows, epochs=6, batch_size=BATCH, seed=seed, **options)
                losses.setdefault(names, []).append(epochs[-1]["loss"])
    assert np.mean(losses["abcde"]) <= np.mean(losses["a"]) + np.ptp(losses["a"])


async def test_mutant_that_weights_trainers_alike(tmp_path, monkeypatch):
    def alike(targets, norms, clip_norm):
        return {peer: 1 / count / len(targets) for peer, count in targets.items()}

    monkeypatch.setattr(update_weights, "gradient_weights", alike)
    with pytest.raises(AssertionError, match="differs"):
        await test_each_step_has_one_machines_gradient(tmp_path, monkeypatch, 0)


async def test_mutant_that_never_repeats_the_last_step(tmp_path, monkeypatch):
    monkeypatch.setattr(WholeBatches, "loses_samples", lambda *_: False)
    with pytest.raises(AssertionError, match="samples are lost"):
        await test_each_step_has_one_machines_gradient(tmp_path, monkeypatch, 0)
