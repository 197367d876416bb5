"""Penalties match transformers, and a host samples the same tokens as its caller."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from p2pnet.errors import UsageError
from p2pnet.vnode.inference.sampling import Sampler, Sampling


@pytest.mark.parametrize("repetition", [1.0, 1.1, 3.0, 0.5])
def test_repetitions_are_penalised_as_in_transformers(repetition: float) -> None:
    from transformers import RepetitionPenaltyLogitsProcessor

    rng = np.random.default_rng(7)
    prompt, penalty = [3, 8, 8, 20], RepetitionPenaltyLogitsProcessor(repetition)
    ours = Sampler(Sampling(temperature=0, repetition=repetition), prompt)
    text = list(prompt)
    for _ in range(30):
        logits = rng.standard_normal(24).astype(np.float32)
        before = logits.copy()
        scores = penalty(torch.tensor([text]), torch.from_numpy(logits.copy())[None])  # type: ignore[arg-type]
        assert ours.choose(logits) == int(scores.argmax())
        assert np.array_equal(logits, before)
        text.append(int(scores.argmax()))


@pytest.mark.parametrize("repetition", [0.0, -1.0, float("nan"), 1000.0])
def test_a_penalty_out_of_range_is_refused(repetition: float) -> None:
    with pytest.raises(UsageError, match="repetition penalty must be above 0"):
        Sampling(repetition=repetition).check()


@pytest.mark.parametrize("words", [24, 5000])
@pytest.mark.parametrize(
    "how",
    [{"temperature": 0}, {"top_k": 5, "seed": 2**70}, {"top_k": 2**40, "top_p": 0.8},
     {"presence": 1.0, "frequency": 0.5, "repetition": 1.3}],
)  # fmt: skip
def test_host_samples_like_its_caller(words: int, how: dict[str, Any]) -> None:
    rng = np.random.default_rng(7)
    rows = (3 * rng.standard_normal(words) + rng.standard_normal((30, words))).astype(np.float32)
    alone, caller = (Sampler(Sampling(**how), [3, 8]) for _ in range(2))
    found = []
    for some in np.split(rows, 6):
        host = Sampler.from_proto(caller.to_proto(4), words)
        found += [caller.choose(np.array(host.choose(row))) for row in some[:4]]
        found.append(caller.choose(some[4]))
    assert found == [alone.choose(row) for row in rows]


@pytest.mark.parametrize(
    "wrong",
    [{"tokens": 0}, {"temperature": np.nan}, {"presence": np.nan}, {"frequency": np.inf},
     {"top_p": 0}, {"rng_state": b"1"}, {"rng_state": bytes(32)}, {"token_counts": {24: 1}},
     {"seen": range(25)}],
)  # fmt: skip
def test_host_validates_the_sampler_state(wrong: dict[str, Any]) -> None:
    encoded = Sampler(Sampling()).to_proto(4)
    for name in wrong:
        encoded.ClearField(name)
    encoded.MergeFrom(type(encoded)(**wrong))
    with pytest.raises(UsageError):
        Sampler.from_proto(encoded, 24)


@pytest.mark.parametrize("how", [{"temperature": 1e-320}, {"repetition": 1e-300}])
def test_extreme_parameters_still_give_a_token(how: dict[str, Any]) -> None:
    """On a host, an exception would fail all sequences in the batch."""
    with np.errstate(over="ignore"):
        assert Sampler(Sampling(**how), [2]).choose(np.array([1, -2, 3], np.float32)) == 2
