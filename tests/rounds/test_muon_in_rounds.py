"""Muon learns in rounds of planned steps, whose warm-up follows each inner loop's own length."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from benchmarks.community import loss
from benchmarks.community.workload import llama
from p2pnet.graph.spec import load_spec
from p2pnet.rounds.algorithm.outer_step import peers_factor
from p2pnet.vnode.training.local_trainer import LocalTrainer

LINEAR = {"in_features": 4, "out_features": 2}


@pytest.mark.more
def test_planned_rounds_learn_with_their_own_warmup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(loss.MODELS, "small", llama(16, 32, 1, 2))
    monkeypatch.setattr(loss, "HELD_OUT", 8)
    passes, seen = LocalTrainer.passes, []

    def recorded(
        self: LocalTrainer, packs: Any, terms: Any, *more: Any, **how: Any
    ) -> Iterator[int]:
        seen.append((self.runner.graph.optimizer.config["betas"], terms.share))
        return passes(self, packs, terms, *more, **how)

    monkeypatch.setattr(LocalTrainer, "passes", recorded)
    found = loss.train(loss.Experiment(30, machines=8, batch=1))
    assert (found.steps, found.rounds) == (30, 3)
    assert seen[:30] == 3 * [((0.8, 0.95), share) for share in (0.5, *[1.0] * 9)]
    assert found.loss < 4.5  # from 5.5


def test_muon_has_a_higher_inner_rate_and_less_outer_momentum() -> None:
    assert [peers_factor(peers, "Muon") for peers in (1, 4, 9, 81)] == [1, 2, 2, 3]
    assert peers_factor(4, "AdamW") == 2**0.5
    for kind, rounds, momentum in (
        ("Muon", {"steps": 5}, 0.6),
        ("Muon", {"steps": 5, "momentum": 0.8}, 0.8),
        ("AdamW", {"steps": 5}, 0.8),
    ):
        spec = {
            "name": "small",
            "inputs": {"x": {"shape": [4]}},
            "nodes": [{"id": "fc", "type": "Linear", "config": LINEAR, "inputs": ["x"]}],
            "loss": {"id": "loss", "type": "MSELoss"},
        }
        graph = load_spec(spec | {"optimizer": {"type": kind}, "rounds": rounds})
        assert graph.round_momentum == momentum


def test_one_machines_steps_are_interpolated_but_not_extrapolated() -> None:
    alone = [loss.Outcome(3.0, 1.0, 100), loss.Outcome(2.0, 4.0, 400)]
    assert [loss.steps_alone(each, alone) for each in (3.1, 2.5, 2.0, 1.9)] == [
        None,
        200,
        400,
        None,
    ]
