"""A resumed job keeps its scores, commits and loss curve."""

from __future__ import annotations

import random
from statistics import fmean
from typing import Any

import log_helpers as given
import pytest
from random_log import DATASET

from p2pnet.log.compaction import Format
from p2pnet.log.entries import LOSSES_MAX
from p2pnet.log.history import History
from p2pnet.log.jobs import STOPPED, sign_job
from p2pnet.log.loss_curve import LossCurve
from p2pnet.log.new_entries import new_checkpoint, new_commit, new_job_entry
from p2pnet.log.scores import best_score
from p2pnet.v1 import log_pb2

A, NOW_MS, START = given.key(1), 10**12, 20


class Training:
    """The log of a job that begins after step `START`."""

    def __init__(self, **options: Any) -> None:
        self.history, self.step = given.claimed(A, commits=1), START
        self.begin = log_pb2.JobBegin(
            dataset=DATASET, epochs=1, batch_size=8, after_step=START, steps=1000, **options
        )
        self.state(begin=self.begin)

    def state(self, **statement: Any) -> None:
        signed = sign_job(A, given.NETWORK, self.history.next_slot, **statement)
        assert self.history.add(new_job_entry(self.history, A, signed)) == ""

    def commit(self) -> None:
        self.step += 1
        states = given.states(str(self.step))
        assert self.history.add(new_commit(self.history, A, self.step, states)) == ""

    def train(self, *losses: float) -> None:
        for loss in losses:
            self.commit()
            self.state(score=log_pb2.JobScore(step=self.step, loss=loss))

    def resume(self, *, late_commit: bool = False) -> None:
        self.state(end=log_pb2.JobEnd(state=STOPPED))
        if late_commit:
            self.commit()
        self.begin.done = self.step - START
        self.state(begin=self.begin)

    def compact(self) -> None:
        assert self.history.add(new_checkpoint(self.history, A, NOW_MS)) == ""
        assert not self.history.is_long


def results(history: History) -> tuple[list[float], list[int]]:
    return [score.loss for score in history.job.all_scores], [c.step for c in history.job.kept]


@pytest.mark.parametrize(
    ("version_line", "scores"),
    [
        ("", [5]),
        ("version:2 (needs p2pnet 0.4.0)\n", [5]),
        ("version:3 (needs p2pnet 0.5.0)\n", [2, 3, 5]),
    ],
)
def test_scores_by_earlier_rewards_are_not_inherited(version_line: str, scores: list[int]) -> None:
    stored = log_pb2.Objective(kind="grpo", earlier_reward=f"{version_line}number\n2*json")
    training = Training(keep_best=True, objective=stored)
    training.train(2, 3)
    assert training.history.job.begin.objective.reward == "number\n2*json"
    training.begin.objective.CopyFrom(log_pb2.Objective(kind="grpo", reward="number\n2*json"))
    training.resume()
    training.train(5)
    assert results(training.history)[0] == scores
    assert best_score(training.history).loss == min(scores)


def test_the_best_commit_is_kept_until_a_better_one_follows() -> None:
    training = Training(keep_best=True)
    training.train(2, 3, 4)
    training.resume()
    training.train(5)
    assert results(training.history) == ([2, 3, 4, 5], [21, 24])
    training.train(1)
    assert results(training.history) == ([2, 3, 4, 5, 1], [25])


def test_a_new_job_inherits_nothing() -> None:
    training = Training(keep_best=True)
    training.train(2, 3, 4)
    training.state(end=log_pb2.JobEnd(state=STOPPED))
    training.begin.after_step = training.step
    training.state(begin=training.begin)
    assert results(training.history) == ([], [])


@pytest.mark.parametrize("seed", range(8))
def test_all_readers_agree_through_resumptions_and_checkpoints(seed: int) -> None:
    rng, keep_last = random.Random(seed), 4 * (seed % 2)
    options = [{}, {"lr": 0.1}, {"schedule": {"kind": "cosine"}}, {"objective": {"kind": "dpo"}}]
    training = Training(keep_best=True, keep_last=keep_last, **options[seed // 2])
    history, reader, losses = training.history, History(given.NETWORK), {}
    for _ in range(25):
        training.train(loss := rng.random())
        losses[training.step] = loss
        if rng.random() < 0.4:
            training.resume(late_commit=rng.random() < 0.5)
        reader.extend(history.since(reader.next_slot))
        if rng.random() < 0.3:
            training.compact()
            newcomer = History(given.NETWORK)
            newcomer.extend(history.entries)
            assert results(newcomer) == results(history)
            reader.extend(history.since(reader.next_slot))
        assert (reader._state, results(reader)) == (history._state, results(history))
        scores, kept = results(history)
        assert scores == list(losses.values())
        assert min(losses, key=losses.get) in kept
        assert set(range(max(START, training.step - keep_last) + 1, training.step + 1)) <= set(kept)
        assert len(kept) <= keep_last + 3


@pytest.mark.parametrize("form", [Format.NOT_INHERITING, Format.UNTRIMMED])
def test_all_readers_agree_after_a_stored_checkpoint_that_inherits_nothing(form: Format) -> None:
    training = Training(keep_best=True)
    training.train(1, 2, 3)
    training.resume()
    training.train(4)
    history, newcomer = training.history, History(given.NETWORK)
    signed = given.stored_checkpoint(history, A, form)
    assert history.add(signed) == newcomer.add(signed) == ""
    assert results(history) == results(newcomer) == ([4], [24])


def test_the_last_commit_alone_gives_the_exact_means_of_a_long_job() -> None:
    rng, curve, losses = random.Random(0), LossCurve(), list[float]()
    for _ in range(100):
        new = [rng.random() for _ in range(rng.randint(1, 50))]
        logged = log_pb2.Losses(after_step=START + len(losses), losses=new)
        losses += new
        step = START + len(losses)
        curve = LossCurve().extended(curve.extended(logged, step).to_proto(), step)
    assert LOSSES_MAX // 2 <= len(curve.points) <= LOSSES_MAX
    start = 0
    for step, loss in curve.points:
        assert loss == pytest.approx(fmean(losses[start : step - START]))
        start = step - START
    assert start == len(losses)


def test_undone_steps_leave_the_curve_and_invalid_losses_are_ignored() -> None:
    curve = LossCurve().extended(log_pb2.Losses(losses=[4, 3, 2]), 3)
    assert curve.extended(log_pb2.Losses(after_step=1, losses=[9]), 2).points == ((1, 4), (2, 9))
    assert curve.extended(log_pb2.Losses(after_step=7, losses=[9]), 4) == curve
