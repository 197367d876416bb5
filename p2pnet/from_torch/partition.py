"""Divides a forward's ops into nodes: the catalogue's layers, and operator graphs between them.

A node returns one finite float32 tensor with a row per sample. Any other value, such as a mask, is
computed again in each node that needs it. That is impossible for what involves a parameter, a
changing buffer or random numbers, so all uses of one of those end up in one node.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch

from p2pnet.from_torch.layers import Layer
from p2pnet.from_torch.ops import ALIAS, INPUT, Op, descendants, needed, users_of
from p2pnet.graph.catalogue.config import DIMS_MAX
from p2pnet.graph.catalogue.operator_graphs import draws, leaves

# They make finite values of the infinities in a mask.
_BOUNDED = ("softmax", "scaled_dot_product_attention", "exp", "sigmoid", "logsumexp", "amax", "max")


@dataclass(frozen=True, slots=True)
class Part:
    """What one node computes: `ops`, of which the last is its result, from `inputs`."""

    ops: list[Op]
    inputs: list[Op]
    layer: Layer | None = None


def with_updates(ops: Sequence[Op], updates: Sequence[Op], output: Op) -> list[Op]:
    """The ops that the output needs, where each update of a buffer belongs to the next of them."""
    on_path = descendants(ops, _inputs(ops)) & set(needed(ops, [output]))
    waiting: list[Op] = []
    for op in ops:
        if op in updates:
            waiting.append(op)
        elif op in on_path and op.name not in (ALIAS, INPUT):
            op.updates, waiting = waiting, []
    if waiting:
        output = output.then(ALIAS)
        output.updates, ops = waiting, [*ops, output]
    return needed(ops, [output])


def portable_ops(ops: Sequence[Op], undivided: Collection[str]) -> set[Op]:
    """The ops whose results may go from one node to another; none within `undivided` modules."""
    leaving = {source for op in ops for source in op.sources if source.path != op.path}
    infinite: set[Op] = set()
    for op in ops:
        numbers = (each for each in leaves(op.args) if isinstance(each, float))
        is_mask = op.stored and not op.stored.is_parameter and op.stored.value.isinf().any()
        inherits = op.function not in _BOUNDED and not infinite.isdisjoint(op.sources)
        if is_mask or inherits or any(map(math.isinf, numbers)):
            infinite.add(op)
    return {
        op
        for op in descendants(ops, _inputs(ops)) - infinite
        if op.dtype == torch.float32 and op.batch_axis is not None and op.name != INPUT
        if op in leaving or op.path not in undivided
        if all(op.sample) and len(op.sample) <= DIMS_MAX
    } | {ops[-1]}


def partition(
    ops: Sequence[Op], portable: Collection[Op], layers: Mapping[Op, Layer]
) -> list[Part]:
    """Returns the parts in the order of execution; the last op is the network's output."""
    users, fused, ends = users_of(ops), set[Op](), set[Op]()
    layers = dict(layers)
    while True:
        layers = {
            op: layer
            for op, layer in layers.items()
            if op not in ends and fused.isdisjoint([op, *layer.inputs])
        }
        layers = {op: each for op, each in layers.items() if not each.tied or each.tied in layers}
        owners = _owners(ops, {op for op in portable if op not in fused}, layers, ends)
        shared = [op for op in ops if len(owners.get(op, ())) > 1 and _is_exclusive(op)]
        if not shared:
            return _parts(ops, owners, layers)
        for op in shared:
            *inner, end = _funnel(ops, users[op] if op.stored else [op], users, portable)
            fused.update(inner)
            ends.add(end)
            layers = {root: each for root, each in layers.items() if root not in owners[op]}


def _inputs(ops: Sequence[Op]) -> list[Op]:
    return [op for op in ops if op.name == INPUT]


def _is_exclusive(op: Op) -> bool:
    if op.stored is not None:
        return op.stored.is_parameter or op.stored.is_updated
    return bool(op.updates) or draws(op.name, op.args)


def _owners(
    ops: Sequence[Op], portable: set[Op], layers: Mapping[Op, Layer], ends: set[Op]
) -> dict[Op, set[Op]]:
    """For each op, the results of the nodes that compute it."""
    roots = {ops[-1], *_inputs(ops), *(ends & portable), *layers}
    roots.update(source for layer in layers.values() for source in layer.inputs)
    heavy: set[Op] = set()  # a node ends soon after a matrix, so that large models can be spread
    for op in ops:
        is_matrix = op.stored and op.stored.is_parameter and len(op.dims) > 1
        if is_matrix or not heavy.isdisjoint(op.sources):
            is_end = op in roots or (op in portable and op.in_both_modes)
            (roots if is_end else heavy).add(op)
    owners: dict[Op, set[Op]] = {ops[-1]: set()}
    for op in reversed(ops):
        if op not in owners:
            continue  # within a layer
        if op in roots or (op in portable and len(owners[op]) > 1):
            owners[op] = {op}
        for source in [*layers[op].inputs, *layers[op].weights] if op in layers else op.sources:
            owners.setdefault(source, set()).update(owners[op])
    return owners


def _funnel(
    ops: Sequence[Op], first: Sequence[Op], users: Mapping[Op, list[Op]], portable: Collection[Op]
) -> list[Op]:
    """The ops from `first` to the earliest portable one through which all their results pass."""
    waiting, found = set(first), []
    for op in ops:
        if op in waiting:
            found.append(op)
            waiting.remove(op)
            if not waiting and op in portable:
                break
            waiting.update(users[op])
    return found


def _parts(
    ops: Sequence[Op], owners: Mapping[Op, set[Op]], layers: Mapping[Op, Layer]
) -> list[Part]:
    members: dict[Op, list[Op]] = {}
    for op in ops:
        for root in owners.get(op, ()):
            members.setdefault(root, []).append(op)
    parts = []
    for root in ops:
        if root in members and root.name != INPUT:
            own, layer = members[root], layers.get(root)
            taken = (each for op in own for each in op.sources if root not in owners.get(each, ()))
            parts.append(Part(own, layer.inputs if layer else [*dict.fromkeys(taken)], layer))
    return parts
