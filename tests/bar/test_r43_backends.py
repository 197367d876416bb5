"""R43, results: every backend gives the reference's loss, gradient and scores, and never overflows.

The seed draws a family, the format of its weights, the samples' lengths, the size of the residual
stream from 1e-6 to 1e6, and so that of its gradient, and how much is recomputed.

A few drawn models are ill-conditioned: the reference's own gradient moves by more than the bound
when its weights are rounded as float16 would. Their gradients need only be finite.
"""

from __future__ import annotations

import random
from math import isfinite
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from gpu_backends import (
    PATHS,
    backend_of,
    distance,
    gpu_trainer,
    gradient,
    network,
    samples,
    save_family,
)
from model_families import MODELS
from scale import parts

from p2pnet.compute.backends.gpu import kernels
from p2pnet.compute.quantization import INT4, KINDS
from p2pnet.data.packing import pack
from p2pnet.errors import MalformedError
from p2pnet.rounds.algorithm.update_comparison import perturbed
from p2pnet.vnode.training import gpu_trainer as tested
from p2pnet.vnode.training.local_trainer import LocalTrainer

GRADIENT_DISTANCE_MAX, LOGPROB_ERROR_MAX = 0.01, 0.01


def run_seed(path: Path, seed: int) -> bool:
    """Returns whether the drawn model is well-conditioned."""
    rng = random.Random(seed)
    family, weights = rng.choice(sorted(MODELS)), rng.choice(["", *KINDS])
    factor = 10 ** rng.uniform(-6, 4 if weights == INT4 else 6)  # int4's scales are float16
    save_family(path, family, residual_factor=factor)
    graph, states = network(path, weights, adapter_size=0.02 * min(1, factor))
    lengths = [rng.randint(1, 60) for _ in range(rng.randint(1, 8))]
    packs, reference = pack(graph, *samples(lengths, seed=seed)), LocalTrainer(graph, states, 0)
    wanted = gradient(reference, packs)
    learning = {vnode: state for vnode, state in states.items() if not graph.is_frozen(vnode)}
    rounded = perturbed(learning, in_float16=True)
    moved = distance(gradient(LocalTrainer(graph, states | rounded, 0), packs), wanted)
    is_well_conditioned = moved <= GRADIENT_DISTANCE_MAX
    for backend in map(backend_of, PATHS):
        trainer = gpu_trainer(graph, states, backend, spare_bytes=rng.choice([0, 1 << 20, 1 << 30]))
        with mock.patch.object(tested, "FLOAT32", backend_of("torch")):  # hides no overflow
            away = distance(gradient(trainer, packs), wanted)
            assert away <= GRADIENT_DISTANCE_MAX if is_well_conditioned else isfinite(away), seed
            assert trainer.metrics.loss == pytest.approx(reference.metrics.loss, rel=1e-3)
            if weights:  # only adapters have objectives that score
                found, right = (
                    logprobs(trainer, packs),
                    logprobs(LocalTrainer(graph, states, 0), packs),
                )
                np.testing.assert_allclose(found, right, atol=LOGPROB_ERROR_MAX)
    return is_well_conditioned


def logprobs(trainer: LocalTrainer, packs: list[dict[str, np.ndarray]]) -> np.ndarray:
    def with_result():
        yield (yield from trainer.logprobs(packs))

    return np.concatenate(list(with_result())[-1])


@pytest.mark.parametrize("seeds", parts(100, as_written=1000), ids=["few", "more"])
def test_r43_backends_agree(tmp_path: Path, seeds: range) -> None:
    ill_conditioned = [seed for seed in seeds if not run_seed(tmp_path / str(seed), seed)]
    assert len(ill_conditioned) <= 0.05 * len(seeds)


def test_mutant_that_does_not_scale_its_operands(tmp_path: Path) -> None:
    def run_seeds() -> None:
        for seed in range(20):
            run_seed(tmp_path / str(seed), seed)

    with (
        mock.patch.object(kernels, "scales_for", lambda norms, _: torch.ones_like(norms)),
        pytest.raises((AssertionError, MalformedError)),
    ):
        run_seeds()
