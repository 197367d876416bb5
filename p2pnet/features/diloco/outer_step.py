"""What a network's peers have changed while they trained apart, and the next commit from all of it.

An update is rounded up or down at random, so that errors cancel out and nobody has to keep any. All
updates together are one gradient for SGD with Nesterov's momentum (DiLoCo, arXiv 2311.08105). How
they are added up does not depend on how a machine rounds otherwise: all get the same bits.
"""

from __future__ import annotations

import hashlib
import math
import statistics
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import OFF
from p2pnet.hops.tensors import BLOCK, INT8, Array, flat, pack, packed_bytes, unpack
from p2pnet.vnode.state import (
    BUFFER,
    OPTIMIZER,
    PARAM,
    Expected,
    check_state,
    decode_state,
    encode_state,
)
from p2pnet.vnode.training.all_reduce import rounded

GRAIN = 18  # of int8: a block of an update has 17 different numbers, under 4 bits each
NORM_MAX = 2.0  # of an update, compared with the others'
# How far updates of the same samples may be apart, as a share of their size. Measured after 30 and
# 300 steps, of a transformer and an MLP: 0.0004 with other threads or instructions, 0.02 where
# float32 is multiplied in bfloat16; with other samples, 0.36 and more. Rounded, that is 0.01, 0.1
# and 0.38.
APART_MAX = 0.15
_FLOAT32 = np.dtype("<f4")

States = Mapping[str, bytes]  # by VNode, as safetensors
_Tensors = Mapping[str, Array]


def trained(graph: CompiledGraph) -> tuple[str, ...]:
    """The VNodes whose states a round changes."""
    return tuple(vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode))


def alone(graph: CompiledGraph, peer: str, step: int) -> CompiledGraph:
    """The network as a peer trains it alone after a step: with random numbers of its own."""
    digest = hashlib.sha256(f"{graph.seed}\0{peer}\0{step}".encode()).digest()
    config = dict(graph.optimizer.config)
    if isinstance(betas := config.get("betas"), tuple):
        config["betas"] = (inner_beta1(betas[0], graph.round_warmup), betas[1])
    return replace(
        graph,
        optimizer=replace(graph.optimizer, config=config),
        rounds=0,
        round_warmup=0,
        round_check=OFF,
        seed=int.from_bytes(digest[:8], "big") >> 1,
    )


def inner_beta1(given: float, warmup: int) -> float:
    """The first of Adam's betas in a round.

    With the usual 0.9, an optimizer that begins anew counts the first of 30 gradients nearly three
    times and the last ones hardly at all; and the rounds have a momentum of their own.
    """
    return min(given, max(0.5, 1 - 2 / warmup)) if warmup else given


def warmup_factor(warmup: int, done: int) -> float:
    """Of the learning rate, after so many steps of a round."""
    return min(1.0, (done + 1) / max(1, warmup))


def encode_pseudo_gradient(graph: CompiledGraph, before: States, after: States, step: int) -> bytes:
    """What has changed between two states: parameters in int8, and buffers as they are now.

    Args:
        graph: from `alone`.
        step: that of the state before.

    Raises:
        UsageError: a parameter is not finite any more.
    """
    found: dict[str, Array] = {}
    coarse = replace(graph, exchange="int8")
    for vnode in trained(graph):
        old, new = decode_state(before[vnode])[0], decode_state(after[vnode])[0]
        for name, array in new.items():
            if name.startswith(BUFFER):
                found[f"{vnode}/{name}"] = array
            elif name.startswith(PARAM):
                change = flat(old[name] - array)
                change = rounded(change, coarse, f"{vnode}/{name}", step, (0, 1), grain=GRAIN)
                found[f"{vnode}/{name}"] = np.frombuffer(pack(change, INT8), np.uint8)
    return encode_state(found, step)


def apply_outer_step(
    graph: CompiledGraph, states: States, updates: Mapping[str, tuple[int, bytes]], step: int
) -> tuple[dict[str, bytes], dict[str, str]]:
    """The states after a round, and whose updates were left out because they are invalid.

    Args:
        states: those that the round began with, of all VNodes in `trained`.
        updates: by peer, with how many samples it has trained on.
        step: after which the new states are.

    Raises:
        MalformedError: no update is valid.
    """
    before = {vnode: decode_state(states[vnode])[0] for vnode in trained(graph)}
    opened: dict[str, _Tensors] = {}
    norms: dict[str, float] = {}
    invalid: dict[str, str] = {}
    for peer in sorted(updates):
        try:
            update = _open_update(before, updates[peer][1])
            norms[peer], opened[peer] = _norm(before, update), update
        except MalformedError as error:
            invalid[peer] = str(error)
    if not opened:
        raise MalformedError(f"a round has no valid update: {next(iter(invalid.values()), 'none')}")
    samples = {peer: updates[peer][0] for peer in opened}
    weights = weights_of(samples, norms)
    rate = np.float32(graph.round_rate)
    momentum = np.float32(outer_momentum(graph.round_momentum, graph.rounds, step))
    after: dict[str, bytes] = {}
    for vnode, old in before.items():
        new: dict[str, Array] = {}
        for name, array in old.items():
            if name.startswith(OPTIMIZER):
                continue
            each = {peer: tensors[f"{vnode}/{name}"] for peer, tensors in opened.items()}
            if name.startswith(BUFFER):
                new[name] = _mean(array, each, samples)
            else:
                total = np.zeros_like(array)
                for peer, packed in each.items():
                    total += _change(packed, array) * np.float32(weights[peer])
                if graph.round_momentum:
                    kept = f"{OPTIMIZER}{name.removeprefix(PARAM)}.momentum_buffer"
                    speed = total if kept not in old else old[kept] * momentum + total
                    new[kept] = speed
                    total = total + speed * momentum
                new[name] = array - total * rate
        after[vnode] = encode_state(new, step)
    return after, invalid


def outer_momentum(most: float, steps: int, step: int) -> float:
    """That of the round that ends with a step: it rises, as the first updates differ most.

    `steps`: of each round.
    """
    return max(0.0, min(most, 1 - steps / step))


def is_near(graph: CompiledGraph, states: States, mine: bytes, theirs: bytes) -> bool:
    """Whether machines that round differently can have made these updates of the same samples."""
    from p2pnet.features.verification.comparison import is_within  # torch

    before = {vnode: decode_state(states[vnode])[0] for vnode in trained(graph)}
    try:
        ours, others = _open_update(before, mine), _open_update(before, theirs)
    except MalformedError:
        return False

    def tensors(update: _Tensors, kind: str) -> list[Array]:
        return [
            _change(update[f"{vnode}/{name}"], like) if kind == PARAM else update[f"{vnode}/{name}"]
            for vnode, state in before.items()
            for name, like in state.items()
            if name.startswith(kind)
        ]

    return all(
        is_within(tensors(ours, kind), tensors(others, kind), APART_MAX) for kind in (PARAM, BUFFER)
    )


def weights_of(samples: Mapping[str, int], norms: Mapping[str, float]) -> dict[str, float]:
    """By how much each update counts: by its samples, less if it is far larger than the others."""
    whole = sum(samples.values())
    found = {}
    for peer, count in samples.items():
        others = [norm for other, norm in norms.items() if other != peer]
        limit = NORM_MAX * statistics.median_high(others) if len(others) > 1 else math.inf
        cap = min(1.0, limit / norms[peer]) if norms[peer] else 1.0
        found[peer] = cap * count / whole
    return found


def _open_update(before: Mapping[str, _Tensors], data: bytes) -> _Tensors:
    """Raises MalformedError unless it is an update of just these states."""
    expected = {
        f"{vnode}/{name}": Expected(array.dtype.name, array.shape)
        if name.startswith(BUFFER)
        else Expected("uint8", (packed_bytes(array.nbytes, INT8),))
        for vnode, tensors in before.items()
        for name, array in tensors.items()
        if not name.startswith(OPTIMIZER)
    }
    found = decode_state(data)[0]
    check_state(found, expected)
    if any(it.dtype.kind == "f" and not np.isfinite(it).all() for it in found.values()):
        raise MalformedError("an update has NaN or infinity")
    return found


def _change(packed: Array, like: Array) -> Array:
    return unpack(packed.data, INT8, _FLOAT32, like.nbytes).reshape(like.shape)


def _norm(before: Mapping[str, _Tensors], update: _Tensors) -> float:
    """The norm of all changes, the same on all machines: they are whole multiples of few numbers.

    Raises MalformedError for a change that is no number.
    """
    squares: list[float] = []
    for vnode, tensors in before.items():
        for name, like in tensors.items():
            if not name.startswith(PARAM):
                continue
            values = _change(update[f"{vnode}/{name}"], like).reshape(-1)
            blocks = np.zeros((-(-len(values) // BLOCK), BLOCK), np.float32)
            blocks.reshape(-1)[: len(values)] = values
            scales = np.abs(blocks).max(axis=1) / np.float32(127)
            whole = np.rint(blocks / np.where(scales > 0, scales, 1)[:, None]).astype(np.int64)
            squares += (scales.astype(np.float64) ** 2 * (whole * whole).sum(axis=1)).tolist()
    return math.sqrt(math.fsum(squares))


def _mean(before: Array, given: Mapping[str, Array], samples: Mapping[str, int]) -> Array:
    """The mean of a buffer; of one that counts, the largest."""
    if before.dtype.kind != "f":
        return np.asarray(np.maximum.reduce(list(given.values())), before.dtype)
    total, whole = np.zeros_like(before), sum(samples.values())
    for peer, array in given.items():
        total = total + array * np.float32(samples[peer] / whole)
    return total
