"""Runs the components of a network on this host for inference, on numpy arrays.

The `do_...` methods run in the compute thread, the only one that imports torch.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError, UsageError
from p2pnet.features.language.inference.graph_capture import (
    CapturedGraph,
    Dispatch,
    GraphRecorder,
    run_eagerly,
)
from p2pnet.graph.compiled import BY_TOKEN, CompiledGraph
from p2pnet.graph.stages import stages_of
from p2pnet.hops.tensors import Array, through
from p2pnet.vnode.stage_plan import Operation, StagePlanner
from p2pnet.vnode.state import to_array, to_tensor

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnet.features.language.layers.kv_cache import KVCache, KVCacheBatch
    from p2pnet.graph.compiled import GraphPart
    from p2pnet.vnode.layers.components import Component

_Sources = Mapping[str, Sequence[str]]
_STAGES_KEPT = 64
_TAPES_KEPT = 8  # for a stage: one for each number of texts that are written together


@dataclass(frozen=True, slots=True)
class _Asked:
    """The arguments of `do_infer`, without arrays and caches."""

    nodes: tuple[str, ...]
    inputs: tuple[tuple[str, int], ...]
    outputs: tuple[str, ...]
    last: bool
    hidden: bool


class InferenceRunner:
    """Some VNodes of a network, of which `StageRunner` makes the components.

    Attributes:
        kernels: components that are made from now on may use `p2pnet.features.language.kernels`.
        captured_bytes, captured_bytes_max: the memory of its captured graphs, and their limit.
    """

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> None:
        self.graph = graph
        self.vnodes = tuple(vnode for vnode in graph.vnodes() if vnode in vnodes)
        self.stages = stages_of(graph, self.vnodes)
        self._device = device
        self._components: dict[str, Component] = {}
        self._made = StagePlanner(graph)
        self._runs = tuple(map(self._made.of_stage, self.stages))
        self._op_of = {op.node: op for run in self._runs for op in run.ops}
        self._done: dict[tuple[tuple[str, ...], tuple[str, ...]], _Sources] = {}
        # By what was asked: its captured graph, or else the bytes that one needs (0: unknown).
        self._tapes: dict[object, CapturedGraph | int] = {}
        self.kernels = True
        self.captured_bytes = 0
        self.captured_bytes_max = sys.maxsize

    def do_infer(
        self,
        nodes: Sequence[str],
        inputs: Mapping[tuple[str, int], Array],
        outputs: Sequence[str],
        caches: Mapping[str, KVCacheBatch] | None = None,
        *,
        last: bool = False,
        hidden: bool = False,
    ) -> list[Array]:
        """Runs `nodes`, in topological order, for inference; returns the values of `outputs`.

        `inputs` are those from outside `nodes`, by node and slot; `caches` are the sessions', by
        node. `last`: of the network's output, only that for the last token. `hidden`: instead of
        the network's output, `CompiledGraph.hidden`.

        Raises:
            MalformedError: unsupported inputs, or a result with NaN or infinity.
        """
        import torch

        asked = _Asked(tuple(nodes), tuple(inputs), tuple(outputs), last, hidden)
        arrays = [np.require(array, requirements="W") for array in inputs.values()]
        with torch.no_grad(), np.errstate(all="ignore"):
            if caches is not None and not self.graph.trainable and arrays[0].shape[1:2] == (1,):
                return self._next_token(asked, arrays, caches)
            return self._compute(run_eagerly, asked, arrays, caches or {})

    def _next_token(
        self, asked: _Asked, inputs: Sequence[Array], caches: Mapping[str, KVCacheBatch]
    ) -> list[Array]:
        """Captures a graph when it is asked the same a second time, and then replays that."""
        form = asked, tuple((it.shape, it.dtype) for it in inputs)
        tapes, room_bytes = self._tapes, self.captured_bytes_max - self.captured_bytes
        known = tapes.get(form)
        if isinstance(known, CapturedGraph):
            outputs = known.play(inputs, caches)
            found = _numbers(dict(zip(asked.outputs, outputs, strict=True)), asked)
        elif known is not None and known <= room_bytes:
            inputs = [it.view() for it in inputs]  # which may be one array now, and not later
            recorder = GraphRecorder(inputs, caches)
            found = self._compute(recorder, asked, inputs, caches)
            tape = recorder.tape(found)
            known = tape if tape.size_bytes <= room_bytes else tape.size_bytes
        else:
            found = self._compute(run_eagerly, asked, inputs, caches)
        keep_latest(tapes, form, known or 0, _TAPES_KEPT * len(self.stages))
        kept = self._tapes.values()
        self.captured_bytes = sum(
            tape.size_bytes for tape in kept if isinstance(tape, CapturedGraph)
        )
        return found

    def drop_captured(self) -> None:
        """Frees the captured graphs. May be called outside the compute thread."""
        self._tapes, self.captured_bytes = {}, 0

    def _compute(
        self,
        do: Dispatch,
        asked: _Asked,
        inputs: Sequence[Array],
        caches: Mapping[str, KVCacheBatch],
    ) -> list[Array]:
        sources = (self._op_of[node].sources[slot] for node, slot in asked.inputs)
        values = dict(zip(sources, inputs, strict=True))
        done = {} if self.graph.trainable else self._last_uses(asked.nodes, asked.outputs)
        for node in asked.nodes:
            op, is_end = self._op_of[node], node in (self.graph.head, self.graph.output)
            taken = [values[source] for source in op.sources]
            if is_end and asked.last and self.graph.node(node).type in BY_TOKEN:
                taken = [_of_last_token(do, array) for array in taken]
            if is_end and asked.hidden:
                found = taken[0]
            else:
                found = self._components[op.vnode].answer(do, taken, op.entry, caches.get(node))
            if is_end and asked.last:
                found = _of_last_token(do, found)
            values[node] = do(partial(_received, op), found) if op.codec else found
            for source in done.get(node, ()):
                del values[source]
        return _numbers(values, asked)

    def _last_uses(self, nodes: tuple[str, ...], outputs: tuple[str, ...]) -> _Sources:
        """By node, the values that nobody needs after it: a large model has many."""
        if (nodes, outputs) not in self._done:
            last = {source: node for node in nodes for source in self._op_of[node].sources}
            found: dict[str, list[str]] = {}
            for source in nodes:
                if source in last and source not in outputs:
                    found.setdefault(last[source], []).append(source)
            keep_latest(self._done, (nodes, outputs), found, _STAGES_KEPT)
        return self._done[nodes, outputs]

    def do_cache(self, nodes: Sequence[str]) -> dict[str, KVCache]:
        """New session caches for the nodes that need one."""
        made = {node: self._components[self._op_of[node].vnode].new_cache() for node in nodes}
        for cache in filter(None, made.values()):
            cache.tokens_max = self.graph.context_tokens
        return {node: cache for node, cache in made.items() if cache is not None}

    def do_part(self, part: GraphPart, inputs: Sequence[Array]) -> list[Array]:
        """Runs a part for inference; raises the same errors as `do_infer`."""
        given = dict(zip(part.inputs, inputs, strict=True))
        outside = {
            (node, slot): given[ref]
            for node in part.nodes
            for slot, ref in enumerate(self.graph.node(node).inputs)
            if ref in given
        }
        return self.do_infer(part.nodes, outside, part.outputs)

    def do_part_backward(
        self, part: GraphPart, inputs: Sequence[Array], gradients: Sequence[Array]
    ) -> list[Array]:
        """Computes the gradients of a part's float inputs from those of its outputs.

        It repeats the forward pass of `do_part`, and changes no weights.

        Raises:
            MalformedError: unsupported inputs, or a result with NaN or infinity.
        """
        import torch

        values = {ref: to_tensor(array) for ref, array in zip(part.inputs, inputs, strict=True)}
        leaves = {ref: leaf for ref, leaf in values.items() if leaf.is_floating_point()}
        if not leaves:
            return []  # integers have no gradients
        values |= {ref: leaf.detach().requires_grad_() for ref, leaf in leaves.items()}
        for node in part.nodes:
            op = self._op_of[node]
            taken = [values[source] for source in op.sources]
            values[node] = self._components[op.vnode].flow(taken, entry=op.entry)
        given = zip(part.outputs, map(to_tensor, gradients), strict=True)
        # Outputs that depend only on integer inputs have no gradients.
        ends = [(values[node], gradient) for node, gradient in given if values[node].requires_grad]
        found = torch.autograd.grad(
            [end for end, _ in ends],
            [values[ref] for ref in leaves],
            [gradient.to(end.device) for end, gradient in ends],
            allow_unused=True,
            materialize_grads=True,
        )
        for ref, gradient in zip(leaves, found, strict=True):
            if not finite(gradient):
                raise MalformedError(f"the gradient of {ref} has NaN or infinity")
        return [to_array(gradient.cpu().contiguous()) for gradient in found]


def _numbers(values: Mapping[str, Array], asked: _Asked) -> list[Array]:
    """The outputs among the values; raises MalformedError if one has NaN or infinity."""
    if not all(np.isfinite(values[node]).all() for node in asked.outputs):
        known = (node for node in asked.nodes if node in values)
        culprit = next(node for node in known if not np.isfinite(values[node]).all())
        raise MalformedError(f"the output of {culprit} has NaN or infinity")
    return [values[node] for node in asked.outputs]


def _of_last_token(do: Dispatch, array: Array) -> Array:
    return array if array.shape[1] == 1 else do(lambda it: np.ascontiguousarray(it[:, -1:]), array)


def _received(op: Operation, array: Array) -> Array:
    return to_array(as_received(to_tensor(array), op.codec, op.node))


def as_received(tensor: Tensor, codec: str, node: str, step: int = 0) -> Tensor:
    """A tensor as its receiver has it after a lossy codec, also if that is on this host.

    Raises:
        MalformedError: it has a value that the codec cannot represent.
    """
    if not codec:
        return tensor
    try:
        return to_tensor(through(to_array(tensor), codec))
    except UsageError as error:
        where = f" in step {step}" if step else ""
        raise MalformedError(f"{node}{where}: {error}") from None


def finite(tensor: Tensor) -> bool:
    """Whether there is neither NaN nor infinity."""
    import torch

    if not tensor.is_floating_point():
        return True
    # The sum takes a fraction of the time of checking each value, which follows only if needed.
    return bool(torch.isfinite(tensor.sum())) or bool(torch.isfinite(tensor).all())
