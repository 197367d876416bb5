"""Merges LoRA updates into the weights that they adapt, with equal bits on every CPU. Sans-I/O.

Governors verify a release by merging it again, and nodes build releases from their patches that
way, so any change to these bits needs a new version.

Base weights lie on their format's grid, and an update is often below half a step of it: rounding
to nearest would erase it. Stochastic rounding keeps it in expectation (Gupta et al., "Deep Learning
with Limited Numerical Precision", ICML 2015).
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Self

import numpy as np

from p2pnet.base.keys import parse_message
from p2pnet.compute.quantization import BFLOAT16, INT4, INT8, can_quantize, quantize
from p2pnet.compute.state import BUFFER, PARAM, encode_state, view_state
from p2pnet.compute.stored_weights import FLOAT32_KIND, StoredWeight, stored_weights
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.adapters import adapters_of, updated_matrices
from p2pnet.graph.catalogue.components import find_component
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.compiler import JSON_BYTES_MAX, from_json, packed_as
from p2pnet.graph.frozen_graphs import merged_format, merged_in_int8
from p2pnet.hops.tensors import Array
from p2pnet.v1.stored_pb2 import MergePatch

_FACTOR_BITS = 21  # a sum of 1,024 products of two such numbers is exact in float64
_parse_graph = lru_cache(maxsize=8)(from_json)  # slow, and the same for all patches of a release


class _Update:
    """The product of LoRA's B and A. It is exact, so the order of BLAS's sums does not matter."""

    def __init__(self, down: Array, up: Array, scale: float) -> None:
        self._down = _fixed_point(down.astype(np.float64), axis=0)
        self._up = _fixed_point(up.astype(np.float64) * scale, axis=1)
        self._seed = zlib.crc32(up.astype("<f4").tobytes())

    def added_to(self, values: Array, rows: slice) -> Array:
        merged: Array = (values + self._up[rows] @ self._down).astype(np.float32)
        return merged + np.float32(0)  # only the sign of a zero could still differ

    def noise(self, rows: slice) -> Array:
        """Random bits for stochastic rounding. numpy guarantees PCG64's stream."""
        columns = self._down.shape[1]
        bits = np.random.PCG64(self._seed).advance(rows.start * columns)
        return bits.random_raw((rows.stop - rows.start, columns)).astype(np.uint16)


def _fixed_point(matrix: Array, axis: int) -> Array:
    """Rounds each vector along `axis` to multiples of one power of two."""
    _, exponents = np.frexp(np.abs(matrix).max(axis=axis, keepdims=True))
    shift = _FACTOR_BITS - exponents
    rounded: Array = np.ldexp(np.rint(np.ldexp(matrix, shift)), -shift)
    return rounded


@dataclass(frozen=True, slots=True)
class MergedWeight:
    """A weight with its LoRA update, if it has one."""

    base: StoredWeight
    update: _Update | None = None

    @classmethod
    def of(cls, values: Array) -> Self:
        return cls(StoredWeight({"": values}))

    def values(self, rows: slice) -> Array:
        """Some rows as float32."""
        values = self.base.values(rows)
        return values if self.update is None else self.update.added_to(values, rows)

    def quantized(self, kind: str, rows: slice) -> dict[str, Array]:
        """Some rows in a format of `compute.quantization`, by suffix."""
        if self.update is None and kind == self.base.kind:
            return self.base.parts_of(rows)
        # bfloat16 numbers may also be stored as float32.
        on_grid = self.update if kind in (self.base.kind, BFLOAT16) else None
        return quantize(self.values(rows), kind, on_grid.noise(rows) if on_grid else None)

    def stored_as(self, kind: str) -> dict[str, Array]:
        """The whole weight in a format, like `StoredWeight.parts`."""
        if self.update is None and kind == self.base.kind:
            return dict(self.base.parts)
        blocks = [
            {"": self.values(rows)} if kind == FLOAT32_KIND else self.quantized(kind, rows)
            for rows in self.base.blocks()
        ]
        return {suffix: np.concatenate([each[suffix] for each in blocks]) for suffix in blocks[0]}


def merged_weights(
    graph: CompiledGraph, weights: Mapping[str, StoredWeight]
) -> dict[str, MergedWeight]:
    """Pairs some VNodes' weights, by VNODE.NAME, with those of their adapters."""
    merged = {name: MergedWeight(weight) for name, weight in weights.items()}
    for vnode, adapter in adapters_of(graph).items():
        if not any(f"{adapter.id}.{name}" in weights for name in adapter.param_shapes):
            continue
        scale = float(adapter.config["alpha"]) / as_int(adapter.config["rank"])  # type: ignore[arg-type]
        for number, matrix in updated_matrices(graph.node(vnode), adapter).items():
            down, up = (merged.pop(f"{adapter.id}.lora_{name}.{number}") for name in "AB")
            update = _Update(down.values(slice(None)), up.values(slice(None)), scale)
            merged[f"{vnode}.{matrix}"] = MergedWeight(weights[f"{vnode}.{matrix}"], update)
    return merged


def merged_state(
    graph: CompiledGraph, vnode: str, base: bytes, adapter: bytes, weights: str = ""
) -> bytes:
    """A VNode's state in the merged network, given its own and its adapter's, which may be empty.

    `weights` is one format for all merged weights; "": see `merged_graph`.
    """
    stored = stored_weights(vnode, view_state(base)[0])
    if adapter:
        stored |= stored_weights(adapters_of(graph)[vnode].id, view_state(adapter)[0])
    merged, node = merged_weights(graph, stored), graph.node(vnode)
    tensors = {BUFFER + name: merged[f"{vnode}.{name}"].base.parts[""] for name in node.buffers}
    for name in node.param_shapes:
        weight = merged[f"{vnode}.{name}"]
        kind = merged_format_of(graph, vnode, name, weights)
        if not weights and not graph.is_frozen(vnode):
            kind = FLOAT32_KIND  # rounding would lose some of what training has changed
        elif (kind, graph.weights, weight.base.kind) == (
            INT4,
            INT4,
            INT8,
        ) and name not in node.in_int8:
            kind = INT8  # see `Checkpoint.kept_as`
        for suffix, part in weight.stored_as(kind).items():
            tensors[f"{PARAM}{name}:{suffix}" if suffix else PARAM + name] = part
    return encode_state(tensors, 0)


def patch_for(graph_json: bytes, vnode: str, adapter: bytes) -> bytes:
    """What `apply_patch` needs besides a VNode's state, given its adapter's, which may be empty."""
    if adapter:
        tensors = view_state(adapter)[0]
        params = {name: each for name, each in tensors.items() if name.startswith(PARAM)}
        adapter = encode_state(params, 0)
    patch = MergePatch(graph=zlib.compress(graph_json), vnode=vnode, adapter=adapter)
    return patch.SerializeToString(deterministic=True)


def apply_patch(base: bytes, patch: bytes) -> bytes:
    """A VNode's state in a release. The patch may be a peer's; raises MalformedError."""
    kept = parse_message(MergePatch, patch)
    try:
        graph = _parse_graph(zlib.decompressobj().decompress(kept.graph, JSON_BYTES_MAX + 1))
        _check_shapes(graph.node(kept.vnode), base)
        if kept.adapter:
            _check_shapes(adapters_of(graph)[kept.vnode], kept.adapter)
        # Before 0.8.0, a release of int4 weights also had those without an adapter in int8.
        weights = INT8 if graph.weights == INT4 and not kept.adapter else ""
        with np.errstate(all="ignore"):  # the result's digest shows whether it is right
            return merged_state(graph, kept.vnode, base, kept.adapter, weights)
    except (zlib.error, LookupError, TypeError, ValueError, UsageError) as error:
        raise MalformedError(f"a patch does not fit its base: {str(error)[:200]}") from None


def _check_shapes(node: Node, state: bytes) -> None:
    """With other shapes, broadcasting could make a small patch take any amount of memory."""
    weights = stored_weights(node.id, view_state(state)[0])
    for name, shape in node.param_shapes.items():
        if weights[f"{node.id}.{name}"].shape != tuple(shape):
            raise ValueError(f"{node.id}.{name} has another shape")


def merged_format_of(graph: CompiledGraph, vnode: str, name: str, weights: str = "") -> str:
    """The format of a VNode's parameter in the `merged_graph` with these `weights`."""
    in_int8 = merged_in_int8(graph, vnode, weights)
    return format_of(graph.node(vnode), name, merged_format(graph, weights), in_int8)


def format_of(node: Node, name: str, weights: str, in_int8: Collection[str]) -> str:
    """The format of a node's parameter in a frozen network whose format is `weights`."""
    if name in in_int8:
        return INT8
    kind = packed_as(find_component(node.id, node.type), weights, node.type)
    return kind if can_quantize(node.param_shapes[name], kind) else FLOAT32_KIND
