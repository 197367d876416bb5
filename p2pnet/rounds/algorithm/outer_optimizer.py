"""The optimizers of the outer step: Nesterov momentum for pseudo-gradients, AdamW for gradients.

They use only elementwise operations in a fixed order, so all machines get the same bits. Those of
torch do not promise that.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from p2pnet.compute.state import BUFFER, OPTIMIZER, PARAM, encode_state, view_state
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.losses_and_optimizers import find_optimizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import MATRICES
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import TrainingTerms
from p2pnet.rounds.algorithm.buckets import Bucket, TensorOf, buckets_of
from p2pnet.vnode.training.all_reduce import rounding_noise

_ADAM_STEPS = f"{OPTIMIZER}step"
_VELOCITY = "momentum_buffer"
# After inner loops, the delta's int8 values are stochastically rounded to multiples of this, so
# that it can be compressed. Its noise has a quarter of the variance of an update's.
DELTA_GRAIN = 9


@dataclass(frozen=True)
class OuterOptimizer:
    """Applies the mean of a round's updates. Only this class reads a commit's optimizer state.

    Each of the two optimizers starts afresh unless it finds its own state, and discards any other.

    Attributes:
        after, step: the steps of the states before and after the round.
        job_after: the step after which the round's job began.
        terms: if the updates are gradients, they give the learning rate.
        is_single: the round has only one update.
        job_steps: the length of that job; 0 if it has no end.
    """

    graph: CompiledGraph
    after: int
    step: int
    job_after: int = 0
    terms: TrainingTerms | None = None
    is_single: bool = False
    job_steps: int = 0

    @property
    def takes_gradients(self) -> bool:
        """Whether it is the network's own AdamW."""
        return self.terms is not None

    def apply(self, vnode: str, state: bytes, mean_of: TensorOf) -> tuple[bytes, dict[str, Array]]:
        """Returns a VNode's new state, and its part of the delta.

        Args:
            mean_of: returns the mean of a tensor `VNODE/NAME`; that of a parameter is quantized.
        """

        def own_mean(name: str) -> Array:
            return mean_of(f"{vnode}/{name}")

        old = view_state(state)[0]
        optimize = self._adamw if self.takes_gradients else self._nesterov
        new = {name: own_mean(name) for name in old if name.startswith(BUFFER)}
        delta = dict(new)
        grain = 1 if self.takes_gradients or self.is_single else DELTA_GRAIN
        random = np.random.Philox(key=self.step << 32 | zlib.crc32(vnode.encode()))
        for bucket in buckets_of(old):
            change, kept = optimize(bucket, bucket.dequantize(own_mean), old)
            noise = rounding_noise(random, bucket.size) if grain > 1 else None
            delta |= bucket.quantize(change, noise, grain)
            change = bucket.dequantize(delta.__getitem__)
            new |= bucket.split(bucket.join(old.__getitem__) - change) | kept
        return encode_state(new, self.step), {f"{vnode}/{name}": delta[name] for name in delta}

    def _nesterov(
        self, bucket: Bucket, mean: Array, old: Mapping[str, Array]
    ) -> tuple[Array, dict[str, Array]]:
        """Returns what is subtracted from some parameters, and their new optimizer state."""
        rate, momentum = np.float32(self.graph.round_rate), np.float32(self._momentum)
        if not self.graph.round_momentum:
            return mean * rate, {}
        velocity = mean
        if all(_state_key(name, _VELOCITY) in old for name in bucket.shapes):
            velocity = _old_state(bucket, _VELOCITY, old) * momentum + mean
        return (mean + velocity * momentum) * rate, _new_state(bucket, _VELOCITY, velocity)

    @cached_property
    def _momentum(self) -> float:
        """It is 0 in a job's first round, which discards any earlier velocity.

        So it is for an adapter's single update. No averaging has shortened that, so momentum would
        overshoot, and a short job has too few rounds to recover.

        Where rounds shrink, it falls towards the job's end as it rose at its start. Otherwise each
        short round would move the weights about as far as a long one.
        """
        graph = self.graph
        if self.is_single and graph.has_gradient_rounds:
            return 0.0
        steps = self.step - self.after if graph.is_packed else graph.rounds
        momentum = outer_momentum(graph.round_momentum, steps, self.step - self.job_after)
        if graph.plans_steps and self.job_steps:
            steps_left = max(steps, self.job_after + self.job_steps - self.after)
            return outer_momentum(momentum, steps, steps_left)
        return momentum

    def _adamw(
        self, bucket: Bucket, gradient: Array, old: Mapping[str, Array]
    ) -> tuple[Array, dict[str, Array]]:
        """Like `_nesterov`. The moments begin anew with each job."""
        config = self._adamw_config
        beta1, beta2 = config["betas"]
        steps, first = 1, gradient * np.float32(1 - beta1)
        with np.errstate(over="ignore"):  # by a false gradient, whose round will be discarded
            second = gradient * gradient * np.float32(1 - beta2)
        if _ADAM_STEPS in old and self.after != self.job_after:
            steps += int(old[_ADAM_STEPS])
            first += _old_state(bucket, "exp_avg", old) * np.float32(beta1)
            second += _old_state(bucket, "exp_avg_sq", old) * np.float32(beta2)

        scale = np.sqrt(second / _bias_correction(beta2, steps)) + np.float32(config["eps"])
        change = first / _bias_correction(beta1, steps) / scale
        for name, part in bucket.split(change).items():
            if self.graph.decay != MATRICES or part.ndim > 1:
                part += old[name] * np.float32(config["weight_decay"])
        kept = _new_state(bucket, "exp_avg", first) | _new_state(bucket, "exp_avg_sq", second)
        kept[_ADAM_STEPS] = np.array(steps, np.int64)
        return change * np.float32(config["lr"]), kept

    @cached_property
    def _adamw_config(self) -> dict[str, Any]:
        assert self.terms is not None
        given = self.graph.optimizer
        config = fill("optimizer", find_optimizer(given.type).keys, given.config)
        return self.terms.optimizer(config, self.after + 1)


def _state_key(name: str, kind: str) -> str:
    return f"{OPTIMIZER}{name.removeprefix(PARAM)}.{kind}"


def _old_state(bucket: Bucket, kind: str, old: Mapping[str, Array]) -> Array:
    return bucket.join(lambda name: old[_state_key(name, kind)])


def _new_state(bucket: Bucket, kind: str, values: Array) -> dict[str, Array]:
    return {_state_key(name, kind): tensor for name, tensor in bucket.split(values).items()}


def _bias_correction(beta: float, steps: int) -> np.float32:
    return np.float32(round(1 - beta**steps, 12))  # machines may differ in a power's last bits


def outer_momentum(most: float, steps: int, step: int) -> float:
    """Returns the outer momentum for the round of `steps` steps that ends with `step`.

    It warms up to `most`, because the first pseudo-gradients differ most from each other.
    """
    return max(0.0, min(most, 1 - steps / step))
