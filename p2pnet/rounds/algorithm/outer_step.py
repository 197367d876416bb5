"""DiLoCo's pseudo-gradients and outer step (Douillard et al., arXiv 2311.08105).

A peer's pseudo-gradient (`update` in the protocol) is the change of its weights in the inner loop.
It is quantized with stochastic rounding, so that errors cancel out without error feedback. The
outer step passes the weighted mean of all pseudo-gradients to the `OuterOptimizer`. In a round of
one step the updates may be gradients instead, and the mean is then the batch's gradient.

The outer step's change of the weights, the *delta*, is quantized to int8 before it is applied. So a
peer with the old weights needs only the delta for the new ones. The mean is quantized too. So a
trusted node with the old states needs only the mean for the new ones, including their momentum.
"""

from __future__ import annotations

import hashlib
import io
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import IO

import numpy as np

from p2pnet.compute.state import (
    Expected,
    StateFile,
    check_state,
    encode_state,
    view_state,
    without_optimizer,
)
from p2pnet.errors import MalformedError
from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.compiled import CompiledGraph, per_graph
from p2pnet.graph.settings import OFF
from p2pnet.hops.tensors import INT8_BLOCK, INT8_CODEC, Array, packed_bytes
from p2pnet.log.jobs import TrainingTerms
from p2pnet.rounds.algorithm import update_weights
from p2pnet.rounds.algorithm.buckets import Bucket, TensorOf, buckets_of, is_parameter
from p2pnet.rounds.algorithm.outer_optimizer import OuterOptimizer
from p2pnet.vnode.training.all_reduce import rounding_noise

GRAIN = 18  # int8 step size: a block has 17 distinct values, under 4 bits each when compressed
MUON_BETA1_MIN = 0.8  # with less, Muon orthogonalizes mostly noise
_FLOAT32 = np.dtype("<f4")

States = Mapping[str, bytes]  # by VNode, as safetensors
_Tensors = Mapping[str, Array]


@per_graph
def trained(graph: CompiledGraph) -> tuple[str, ...]:
    """Returns the VNodes that are not frozen."""
    return tuple(vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode))


def local_graph(graph: CompiledGraph, peer: str, step: int) -> CompiledGraph:
    """Returns the graph for a peer's inner loop after `step`, seeded by that peer and step."""
    digest = hashlib.sha256(f"{graph.seed}\0{peer}\0{step}".encode()).digest()
    given = graph.optimizer

    def inner(config: Config) -> Config:
        if not isinstance(betas := config.get("betas"), tuple):
            return config
        least = MUON_BETA1_MIN if given.type == MUON else 0.5
        return {**config, "betas": (inner_beta1(betas[0], graph.round_warmup, least), betas[1])}

    groups = tuple(replace(group, config=inner(group.config)) for group in given.groups)
    return replace(
        graph,
        optimizer=replace(given, config=inner(given.config), groups=groups),
        rounds=0,
        plans_steps=False,
        round_warmup=0,
        round_check=OFF,
        seed=int.from_bytes(digest[:8], "big") >> 1,
    )


def inner_beta1(given: float, warmup: int, least: float = 0.5) -> float:
    """Returns Adam's beta1 for the inner loop.

    With the usual 0.9, a reset optimizer weights the first of 30 gradients nearly three times and
    the last ones barely; and the outer step has its own momentum.
    """
    return min(given, max(least, 1 - 2 / warmup)) if warmup else given


def warmup_factor(warmup: int, done: int) -> float:
    """Returns the learning rate factor after `done` steps of an inner loop."""
    return min(1.0, (done + 1) / max(1, warmup))


def peers_factor(peers: int, optimizer: str = "") -> float:
    """Returns the factor of the inner learning rate in a packed network: the fourth root.

    Averaging cancels noise like a larger batch, which allows at most the square root. Muon gets
    that up to a factor of 2. Between two outer steps each peer must be stable alone. A larger outer
    rate instead lowered the loss less, in small experiments with 8 peers.
    """
    usual = math.sqrt(math.sqrt(peers))  # unlike pow, equal on all machines
    return max(usual, min(2.0, math.sqrt(peers))) if optimizer == MUON else usual


def encode_pseudo_gradient(
    graph: CompiledGraph, before: States, after: States, step: int, grain: int = GRAIN
) -> bytes:
    """Encodes the change between two states: parameter differences in int8, and the new buffers.

    Args:
        graph: from `local_graph`.
        step: the step of `before`.
        grain: the values become multiples of so many int8 steps.

    Raises:
        UsageError: a parameter is no longer finite.
    """
    old, new = _all_weights(graph, before), _all_weights(graph, after)
    return _encode(graph, new, lambda key: old[key] - new[key], step, grain)


def encode_gradient(
    graph: CompiledGraph, states: States, gradients: _Tensors, step: int, grain: int = GRAIN
) -> bytes:
    """Like `encode_pseudo_gradient`, for the gradients of these states by `VNODE/NAME`."""
    return _encode(graph, _all_weights(graph, states), gradients.__getitem__, step, grain)


def _encode(
    graph: CompiledGraph, weights: _Tensors, change_of: TensorOf, step: int, grain: int
) -> bytes:
    """An update with the buffers of these weights, and a change of each of their parameters."""
    random, found = np.random.Philox(key=graph.seed), dict[str, Array]()
    for bucket in buckets_of(dict(sorted(weights.items()))):
        noise = rounding_noise(random, bucket.size)
        found |= bucket.quantize(bucket.join(change_of), noise, grain)
    found |= {key: array for key, array in weights.items() if not is_parameter(key)}
    return encode_state(found, step)


class OuterStep:
    """Applies the outer step to one VNode at a time, while the pseudo-gradients stay in files.

    Pass each pseudo-gradient to `inspect`, and then the state of each VNode to `apply`.

    Args:
        like: any weights of all VNodes in `trained`, for their shapes.
        is_verified: the updates are trusted, verified or screened, so gradients need no limit.

    Attributes:
        invalid: the reason for each pseudo-gradient that is left out.
        delta, mean: the quantized tensors of the VNodes so far.
    """

    def __init__(
        self, optimizer: OuterOptimizer, like: States, *, is_verified: bool = False
    ) -> None:
        self.invalid: dict[str, str] = {}
        self.delta: dict[str, Array] = {}
        self.mean: dict[str, Array] = {}
        self.optimizer = optimizer
        self._like = {vnode: weights_in(vnode, like[vnode]) for vnode in trained(optimizer.graph)}
        self._all_like = {key: each for own in self._like.values() for key, each in own.items()}
        self._limits_norms = not (is_verified and optimizer.takes_gradients)
        self._sizes: dict[str, int] = {}
        self._norms: dict[str, float] = {}
        self._files: dict[str, StateFile] = {}

    def inspect(self, peer: str, size: int, file: IO[bytes]) -> None:
        """Checks and measures a peer's pseudo-gradient. Its file must stay open.

        Args:
            size: see `update_weights.size_of`.
        """
        try:
            update = _open_update(self._all_like, file.read())
            if self._limits_norms:
                self._norms[peer] = _norm(self._all_like, update)
        except MalformedError as error:
            self.invalid[peer] = str(error)
        else:
            self._sizes[peer] = size
            self._files[peer] = StateFile(file)
            self.optimizer = replace(self.optimizer, is_single=len(self._files) == 1)

    def apply(self, vnode: str, state: bytes) -> bytes:
        """Returns a VNode's new state. Raises MalformedError if no pseudo-gradient is valid."""
        if not self._sizes:
            why = next(iter(self.invalid.values()), "none")
            raise MalformedError(f"a round has no valid update: {why}")
        if self.optimizer.takes_gradients:
            means = self.mean or self._clipped_mean()
        else:
            means = self._means(self._like[vnode])
        new, delta = self.optimizer.apply(vnode, state, means.__getitem__)
        self.delta |= delta
        return new

    def _clipped_mean(self) -> dict[str, Array]:
        """The quantized gradient of all VNodes, clipped by its global norm."""
        like, clip_norm = self._all_like, self.optimizer.graph.clip_norm
        mean = self._means(like)
        if clip_norm and (norm := _norm(like, mean)) > clip_norm:
            factor = np.float32(clip_norm / norm)
            for bucket in buckets_of(like):
                mean |= bucket.quantize(bucket.dequantize(mean.__getitem__) * factor)
        self.mean = mean
        return mean

    def _means(self, like: _Tensors) -> dict[str, Array]:
        """The means of some tensors; those of parameters are quantized."""
        means = {key: self._buffer_mean(key, like[key]) for key in like if not is_parameter(key)}
        for bucket in buckets_of(like):
            means |= bucket.quantize(self._parameter_mean(bucket))
        self.mean |= means
        return means

    def _parameter_mean(self, bucket: Bucket) -> Array:
        total = np.zeros(bucket.size, _FLOAT32)
        for peer, file in sorted(self._files.items()):  # in the same order on all machines
            total += bucket.dequantize(file.tensor) * np.float32(self._shares[peer])
        return total

    def _buffer_mean(self, key: str, like: Array) -> Array:
        """Of an integer buffer, a counter, the maximum is taken."""
        if like.dtype.kind != "f":
            return np.asarray(np.max([tensor for _, tensor in self._read(key)], axis=0), like.dtype)
        total = np.zeros_like(like)
        for peer, tensor in self._read(key):
            total += tensor * np.float32(self._sizes[peer] / max(1, sum(self._sizes.values())))
        return total

    def _read(self, key: str) -> Iterator[tuple[str, Array]]:
        """Each peer's tensor, in the same order on all machines."""
        for peer in sorted(self._files):
            yield peer, self._files[peer].tensor(key)

    @cached_property
    def _shares(self) -> dict[str, float]:
        sizes, norms = self._sizes, self._norms
        if self.optimizer.takes_gradients:
            return update_weights.gradient_weights(sizes, norms, self.optimizer.graph.clip_norm)
        return update_weights.pseudo_gradient_weights(sizes, norms)


def apply_delta(weights: _Tensors, delta: bytes) -> dict[str, Array]:
    """Returns some weights, named `VNODE/NAME`, after the outer step that has made `delta`.

    Raises:
        MalformedError: it is the delta of another network.
    """
    changes = view_state(delta)[0]
    if not weights.keys() <= changes.keys():
        raise MalformedError("a delta is for other weights")
    new = {key: changes[key] for key in weights if not is_parameter(key)}
    for bucket in buckets_of(weights):
        change = bucket.dequantize(changes.__getitem__)
        new |= bucket.split(bucket.join(weights.__getitem__) - change)
    return new


def apply_outer_step(
    graph: CompiledGraph,
    states: States,
    updates: Mapping[str, tuple[int, bytes]],
    step: int,
    after: int = 0,
    job_after: int = 0,
    terms: TrainingTerms | None = None,
    *,
    job_steps: int = 0,
    is_verified: bool = False,
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Runs `OuterStep` on each peer's size and pseudo-gradient; returns states and `invalid`.

    With `terms`, the updates are gradients.
    """
    optimizer = OuterOptimizer(graph, after, step, job_after, terms, job_steps=job_steps)
    outer = OuterStep(optimizer, states, is_verified=is_verified)
    for peer, (size, update) in sorted(updates.items()):
        outer.inspect(peer, size, io.BytesIO(update))
    return {vnode: outer.apply(vnode, states[vnode]) for vnode in trained(graph)}, outer.invalid


def check_update(graph: CompiledGraph, states: States, data: bytes) -> None:
    """Raises MalformedError unless the outer step can use a pseudo-gradient."""
    for _ in parameter_changes(graph, states, data):  # decoding checks the scales
        pass


def parameter_changes(graph: CompiledGraph, states: States, data: bytes) -> Iterator[Array]:
    """Decodes a pseudo-gradient, in an order that it cannot choose. Raises MalformedError."""
    like = _all_weights(graph, states)
    yield from _decoded(like, _open_update(like, data))


def new_buffers(graph: CompiledGraph, states: States, data: bytes) -> list[Array]:
    """The buffers in a pseudo-gradient, likewise. Raises MalformedError."""
    like = _all_weights(graph, states)
    update = _open_update(like, data)
    return [update[key] for key in like if not is_parameter(key)]


def weights_in(vnode: str, state: bytes) -> dict[str, Array]:
    """The parameters and buffers of a state, as views named `VNODE/NAME`."""
    weights = without_optimizer(view_state(state)[0])
    return {f"{vnode}/{name}": array for name, array in weights.items()}


def _all_weights(graph: CompiledGraph, states: States) -> dict[str, Array]:
    each = (weights_in(vnode, states[vnode]) for vnode in trained(graph))
    return {key: array for own in each for key, array in own.items()}


def _open_update(like: _Tensors, data: bytes) -> _Tensors:
    """Parses a pseudo-gradient. Raises MalformedError unless it matches these weights exactly."""
    expected = {
        key: Expected("uint8", (packed_bytes(array.nbytes, INT8_CODEC),))
        if is_parameter(key)
        else Expected(array.dtype.name, array.shape)
        for key, array in like.items()
    }
    found = view_state(data)[0]
    check_state(found, expected)
    if any(array.dtype.kind == "f" and not np.isfinite(array).all() for array in found.values()):
        raise MalformedError("an update has NaN or infinity")
    return found


def _decoded(like: _Tensors, update: _Tensors) -> Iterator[Array]:
    """A pseudo-gradient's parameters, by bucket. Raises MalformedError if one is not finite."""
    for bucket in buckets_of(like):
        yield bucket.dequantize(update.__getitem__)


def _norm(like: _Tensors, update: _Tensors) -> float:
    """Returns a pseudo-gradient's norm. It sums the int8 codes, so all machines get the same bits.

    Raises MalformedError if a value is not finite.
    """
    squares: list[float] = []
    for values in _decoded(like, update):
        if len(values) % INT8_BLOCK:
            values = np.pad(values, (0, -len(values) % INT8_BLOCK))
        blocks = np.abs(values, out=values).reshape(-1, INT8_BLOCK)
        scales = blocks.max(axis=1) / np.float32(127)
        blocks /= np.where(scales > 0, scales, 1)[:, None]
        np.rint(blocks, out=blocks)
        sums = np.einsum("ij,ij->i", blocks, blocks)  # integers below 2**24, so exact
        squares += (scales.astype(np.float64) ** 2 * sums).tolist()
    return math.sqrt(math.fsum(squares))
