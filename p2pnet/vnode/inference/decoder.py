"""Prefill and decode on a host: KV caches, compiled kernels and graph capture.

A host that has the whole model also samples, and keeps decoding while no other request is waiting.
That saves a round trip per token, and the logits never cross the network.

The `do_...` methods run in compute workers, the only threads that import torch.
"""

from __future__ import annotations

import sys
import timeit
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.base.core import keep_latest
from p2pnet.base.units import CPU
from p2pnet.compute.backends.cpu import graph_capture
from p2pnet.compute.backends.cpu.graph_capture import Caches, CapturedGraph, Dispatch
from p2pnet.compute.backends.cpu.kernels.threads import on_cores
from p2pnet.compute.state import to_array, to_tensor
from p2pnet.data.fitting import reads_tokens
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import BY_TOKEN
from p2pnet.graph.stages import Stage, inference_stages_of
from p2pnet.hops.tensors import Array
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference.batch_runner import Result, run_concatenated
from p2pnet.vnode.inference.evaluator import NodeEvaluator, array_as_received, finite_outputs
from p2pnet.vnode.inference.sampling import Sampler
from p2pnet.vnode.inference.session_chunks import HostGeneration, Pack, SessionChunk, evicted
from p2pnet.vnode.inference.sessions import Session
from p2pnet.vnode.inference.top_logits import token_score
from p2pnet.vnode.stage_plan import Operation

if TYPE_CHECKING:
    from p2pnet.compute.backends.cpu.decoding import KernelForward
    from p2pnet.compute.components import InferenceComponent
    from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch

_CAPTURED_TOKENS_MAX = 32  # in a longer chunk, the arithmetic outweighs the dispatch
_GRAPHS_PER_STAGE = 16  # captured graphs; each batch size needs its own
_PREFILL_GRAPHS_PER_STAGE = 40  # and so does each length of a chunk
_SCORED_AT_ONCE, _TIMED_TOKENS = 64, 8


@dataclass(frozen=True, slots=True)
class _Query:
    """The arguments of `do_infer`, without arrays and caches."""

    nodes: tuple[str, ...]
    inputs: tuple[tuple[str, int], ...]
    outputs: tuple[str, ...]
    last: bool
    hidden: bool


class Decoder:
    """Runs the VNodes of a sequence model on one host.

    Attributes:
        captured_bytes, captured_bytes_max: the memory of its captured graphs, and its limit.
    """

    captured_bytes = 0
    captured_bytes_max = sys.maxsize

    def __init__(self, runner: NodeEvaluator) -> None:
        # Without a reference cycle, the weights are freed as soon as the runner is dropped.
        self._runner: NodeEvaluator = weakref.proxy(runner)
        self._graph = runner.graph
        self._kernel_forwards: dict[str, KernelForward | None] = {}
        self._adapters = _local_adapters(runner)
        self._adapter_nodes = frozenset(self._adapters.values())
        self._compiled_step: int | None = None  # whose adapter weights the kernels have copied
        # By query and input shapes: the captured graph, or else the bytes it needs (0: unknown).
        self._captured: dict[object, CapturedGraph | int] = {}
        self._captured_prefills: dict[object, CapturedGraph | int] = {}

    def do_compile(self, vnode: str) -> None:
        """Prepares a faster forward pass for a frozen VNode that was just loaded, if possible."""
        self._compiled_step = None
        if not self._compiles_late:
            self._compile(vnode)

    @property
    def _compiles_late(self) -> bool:
        """Adapters change with each step, and training alone needs no kernels."""
        return self._graph.is_frozen_sequence_model and bool(
            self._graph.trainable or self._adapters
        )

    def _compile_current_step(self) -> None:
        if self._compiles_late and self._compiled_step != (step := self._runner.step):
            self.drop_captured()
            for vnode in self._runner.vnodes:
                self._compile(vnode)
            self._compiled_step = step

    def _compile(self, vnode: str) -> None:
        from p2pnet.compute.weights.quantized_kernels import has_kernels

        component = self._runner.component(vnode)
        if component.kernels and has_kernels():
            from p2pnet.compute.backends.cpu.decoding import kernel_forward

            node, adapter = self._graph.node(vnode), self._adapters.get(vnode)
            matrices = None if adapter is None else self._runner.component(adapter).module
            inputs = COMPONENTS[node.type].inputs if node.type in COMPONENTS else 0
            self._kernel_forwards[vnode] = kernel_forward(component.module, inputs, matrices)

    def parse_generation(self, request: vnode_pb2.ForwardRequest, tokens: int) -> HostGeneration:
        """The generation that a request asks for after its `tokens` tokens; raises UsageError."""
        graph, params = self._graph, request.generation
        shape = graph.tensor(graph.output).shape
        if not (reads_tokens(graph) and len(shape) == 2 and tokens) or request.hidden:
            raise UsageError("a host generates tokens only for a language model, in a session")
        count = min(params.tokens, graph.context_tokens - request.position - tokens + 1)
        return HostGeneration(
            Sampler.from_proto(params, shape[-1]).choose, count, frozenset(params.stop_tokens)
        )

    def drop_captured(self) -> None:
        """Frees the captured graphs. May be called outside a compute worker."""
        self._captured, self._captured_prefills, self.captured_bytes = {}, {}, 0

    def do_new_caches(self, nodes: Sequence[str]) -> dict[str, KVCache]:
        """Empty caches for the nodes that need one."""
        from p2pnet.compute.cached_forward import new_cache

        caches = {node: new_cache(self._runner.component(self._graph.home(node))) for node in nodes}
        for cache in filter(None, caches.values()):
            cache.tokens_max = self._graph.context_tokens
        return {node: cache for node, cache in caches.items() if cache is not None}

    def do_continue(
        self,
        stage: Stage,
        wanted: Sequence[str],
        chunks: Sequence[SessionChunk],
        last: bool = False,
        hidden: bool = False,
        has_time: Callable[[], bool] = lambda: True,
    ) -> list[Result]:
        """Like `run_batch`, for the next chunks of sessions, whose caches it updates.

        Args:
            last: return the network's output only for the last token.
            hidden: return the last hidden state instead of the network's output.
            has_time: whether generation on this host may continue for another token.
        """
        from p2pnet.compute.operations.kv_cache import KVCacheBatch

        sessions = [chunk.session.caches or self.do_new_caches(stage.nodes) for chunk in chunks]
        for chunk, caches in zip(chunks, sessions, strict=True):
            for cache in caches.values():
                cache.tokens = chunk.position
                cache.tokens_max = chunk.session.tokens_max or cache.tokens_max
        batch = {node: KVCacheBatch([caches[node] for caches in sessions]) for node in sessions[0]}
        infer = partial(self.do_infer, caches=batch, last=last, hidden=hidden)
        try:
            results = run_concatenated(infer, stage, wanted, [chunk.item for chunk in chunks])
        except MalformedError:  # retry one by one, so that only the invalid chunk fails
            return [
                self.do_continue(stage, wanted, (chunk,), last, hidden, has_time)[0]
                if _earliest(chunk.session.caches or {}) <= chunk.position
                else evicted(stage, chunk.position)
                for chunk in chunks
            ]
        output = self._graph.output
        final = [result for result in results if isinstance(result, dict) and output in result]
        if final:  # all results have the network's output, or none
            logits = [result[output] for result in final]
            replies = self._generate(stage, chunks, logits, batch, has_time)
            for result, reply in zip(final, replies, strict=True):
                result[output] = reply
        for chunk, caches in zip(chunks, sessions, strict=True):
            _keep(chunk.session, caches)
        return results

    def do_pack(self, stage: Stage, wanted: Sequence[str], pack: Pack) -> Result:
        """Like `do_continue`, for a pack. The network's output is the scores of its targets."""
        from p2pnet.compute.operations.packed_caches import PackedCaches

        session, counts = pack.session, [segment.tokens for segment in pack.segments]
        each = self._pack_caches(stage, pack)
        batch = {node: PackedCaches([caches[node] for caches in each], counts) for node in each[0]}
        infer = partial(self.do_infer, caches=batch, hidden=True)
        (result,) = run_concatenated(infer, stage, wanted, [pack.item])
        if not isinstance(result, dict):
            return result
        for segment, caches in zip(pack.segments, each, strict=True):
            sequence = Session(tokens=segment.position + segment.tokens)
            _keep(sequence, caches)
            session.packed = [*session.packed, sequence]
        session.size_bytes = sum(sequence.size_bytes for sequence in session.packed)
        if (output := self._graph.output) in result:
            result[output] = self._score(result[output], pack)
        return result

    def _pack_caches(self, stage: Stage, pack: Pack) -> list[Mapping[str, KVCache]]:
        """Takes each segment's caches from the session. A source's last use needs no copy."""
        sources = {at: sequence.caches or {} for at, sequence in enumerate(pack.session.packed)}
        uses = Counter(segment.source for segment in pack.segments if segment.position)
        sources = {at: sources[at] for at in uses}  # frees the others before any is copied
        pack.session.packed, pack.session.size_bytes = (), 0
        found: list[Mapping[str, KVCache]] = []
        for segment in pack.segments:
            span, copy = (segment.position, segment.position + segment.tokens), False
            if segment.position:
                uses[segment.source] -= 1
                caches, copy = sources[segment.source], uses[segment.source] > 0
            else:
                caches = self.do_new_caches(stage.nodes)
            found.append({node: own.continued(*span, copy=copy) for node, own in caches.items()})
        return found

    def do_time_decode(self) -> float:
        """Measures the seconds in which the runner's stages decode a token."""
        from p2pnet.compute.operations.kv_cache import KVCacheBatch

        total_s = 0.0
        for stage in inference_stages_of(self._graph, self._runner.vnodes):
            caches = {n: KVCacheBatch([c]) for n, c in self.do_new_caches(stage.nodes).items()}
            specs = {(e.node, e.slot): self._graph.tensor(e.source) for e in stage.inputs}
            inputs = {
                at: np.ones((1, 1, *each.shape[1:]), each.dtype) for at, each in specs.items()
            }
            step = partial(self.do_infer, stage.nodes, inputs, stage.nodes[-1:], caches)
            total_s += min(timeit.repeat(step, number=1, repeat=_TIMED_TOKENS))
        return total_s

    def _score(self, hidden: Array, pack: Pack) -> Array:
        """Each target's `token_score`, float32 [targets, 2]. Computes few logits at a time."""
        import torch

        graph, scored, scores = self._graph, pack.scored(), list[tuple[float, int]]()
        with torch.no_grad(), np.errstate(all="ignore"), on_cores(self._runner.cores):
            for begin in range(0, len(scored), _SCORED_AT_ONCE):
                places, *wanted = zip(*scored[begin : begin + _SCORED_AT_ONCE], strict=True)
                values = hidden[list(places), 0][None]
                for node in dict.fromkeys((graph.head, graph.output)):
                    op = self._runner.operation(node)
                    values = self._forward_node(graph_capture.run_eagerly, op, [values], None)
                scores += map(token_score, to_array(values)[0], *wanted)
        return np.array(scores, np.float32).reshape(-1, 2)

    def _generate(
        self,
        stage: Stage,
        chunks: Sequence[SessionChunk],
        logits: Sequence[Array],
        caches: Caches,
        has_time: Callable[[], bool],
    ) -> list[Array]:
        """Each chunk's top logits or sampled tokens. Decodes for as long as all can continue."""
        generations = [chunk.generation for chunk in chunks if chunk.generation is not None]
        while True:
            top = [chunk.top_logits.of(row) for chunk, row in zip(chunks, logits, strict=True)]
            continuing = [
                chunk.generation is not None and chunk.generation.step(row[0, -1])
                for chunk, row in zip(chunks, top, strict=True)
            ]
            if not all(continuing) or not has_time():
                break
            tokens = np.array([generation.tokens[-1:] for generation in generations], np.int64)
            inputs = {(edge.node, edge.slot): tokens for edge in stage.inputs}
            try:
                (rows,) = self.do_infer(
                    stage.nodes, inputs, [self._graph.output], caches, last=True
                )
            except MalformedError:  # the session that caused it fails at its next chunk
                break
            logits = [row[None] for row in rows]
        return [
            row if chunk.generation is None else np.array([chunk.generation.tokens], np.int64)
            for chunk, row in zip(chunks, top, strict=True)
        ]

    def do_infer(
        self,
        nodes: Sequence[str],
        inputs: Mapping[tuple[str, int], Array],
        outputs: Sequence[str],
        caches: Caches | None = None,
        *,
        last: bool = False,
        hidden: bool = False,
    ) -> list[Array]:
        """Like `InferenceRunner.do_infer`, with the faster forward passes.

        Also takes the sessions' caches by node, and `last` and `hidden` as in `do_continue`.
        """
        import torch

        query = _Query(tuple(nodes), tuple(inputs), tuple(outputs), last, hidden)
        arrays = [np.require(array, requirements="W") for array in inputs.values()]
        graph = self._graph
        with torch.no_grad(), np.errstate(all="ignore"), on_cores(self._runner.cores):
            self._compile_current_step()
            captures = self._runner.device == CPU and (self._compiles_late or not graph.trainable)
            if caches is not None and captures and _is_short(arrays[0], last=last):
                return self._decode(query, arrays, caches)
            return self._forward(graph_capture.run_eagerly, query, arrays, caches or {})

    def _decode(self, query: _Query, inputs: Sequence[Array], caches: Caches) -> list[Array]:
        """A decode step or short prefill. The second of a shape is captured, the rest replayed."""
        key = query, tuple((array.shape, array.dtype) for array in inputs)
        is_prefill = inputs[0].shape[1] > 1 or query.hidden  # a pack has any number of tokens
        captured = self._captured_prefills if is_prefill else self._captured
        room_bytes = self.captured_bytes_max - self.captured_bytes
        known = captured.get(key)
        if isinstance(known, CapturedGraph):
            values = dict(zip(query.outputs, known.replay(inputs, caches), strict=True))
            outputs = finite_outputs(values, query.nodes, query.outputs)
        elif known is not None and known <= room_bytes:
            inputs = [array.view() for array in inputs]  # two inputs may be one array only now
            recorder = graph_capture.GraphRecorder(inputs, caches)
            outputs = self._forward(recorder, query, inputs, caches)
            graph = recorder.finish(outputs)
            known = graph if graph.size_bytes <= room_bytes else graph.size_bytes
        elif is_prefill:
            meter = graph_capture.OutputMeter()
            outputs = self._forward(meter, query, inputs, caches)
            known = max(known or 0, meter.size_bytes)
        else:
            outputs = self._forward(graph_capture.run_eagerly, query, inputs, caches)
        count_max = _PREFILL_GRAPHS_PER_STAGE if is_prefill else _GRAPHS_PER_STAGE
        keep_latest(captured, key, known or 0, count_max * len(self._runner.stages))
        entries = [*self._captured.values(), *self._captured_prefills.values()]
        graphs = (graph for graph in entries if isinstance(graph, CapturedGraph))
        self.captured_bytes = sum(graph.size_bytes for graph in graphs)
        return outputs

    def _forward(
        self, do: Dispatch, query: _Query, inputs: Sequence[Array], caches: Caches
    ) -> list[Array]:
        def compute(op: Operation, inputs: list[Array]) -> Array:
            if op.node in self._adapter_nodes and op.node not in query.outputs:
                return inputs[0]  # a placeholder, which `_forward_node` drops
            is_end = op.node in (self._graph.head, self._graph.output)
            if is_end and query.last and self._graph.node(op.node).type in BY_TOKEN:
                inputs = [_last_token(do, array) for array in inputs]
            if is_end and query.hidden:
                output = inputs[0]
            else:
                output = self._forward_node(do, op, inputs, caches.get(op.node))
            if is_end and query.last:
                output = _last_token(do, output)
            return do(partial(array_as_received, op), output) if op.codec else output

        given = dict(zip(query.inputs, inputs, strict=True))
        return self._runner.evaluate(query.nodes, given, query.outputs, compute)

    def _forward_node(
        self, do: Dispatch, op: Operation, inputs: list[Array], caches: KVCacheBatch | None
    ) -> Array:
        """Uses the kernels if they support these inputs, and else torch."""
        component = self._runner.component(op.vnode)
        if adapter := self._adapters.get(op.node):
            inputs = inputs[:-1]  # the kernels have its weights already
        if (forward := self._kernel_forwards.get(op.vnode)) is not None:
            tensors = [*map(to_tensor, inputs)]
            component.validator.check(tensors, entry=op.entry)
            with component.translating_errors(tensors):
                if (output := forward(do, inputs, caches)) is not None:
                    return output
        if adapter:
            inputs.append(do(partial(self._runner.component(adapter).infer_arrays, 0), inputs[0]))
        if caches is None:
            return do(partial(component.infer_arrays, op.entry), *inputs)
        return do(partial(_infer_cached, component), *inputs, caches=caches)


def _is_short(chunk: Array, *, last: bool) -> bool:
    """Whether it is a decode step, or a few tokens that need only the `last` one's output."""
    if chunk.ndim < 2:
        return False
    samples, tokens = chunk.shape[:2]
    return bool(tokens == 1 or (last and samples * tokens <= _CAPTURED_TOKENS_MAX))


def _local_adapters(runner: NodeEvaluator) -> dict[str, str]:
    """The adapters whose weights go to the kernels instead of along an edge, by adapted node."""
    graph, here = runner.graph, set(runner.vnodes)
    return {
        node: adapter.id
        for node, adapter in adapters_of(graph).items()
        if {node, adapter.id} <= here
        and graph.consumers(adapter.id) == ((node, len(graph.node(node).inputs) - 1),)
        and COMPONENTS[graph.node(node).type].adapted
        and not runner.operation(adapter.id).codec
    }


def _infer_cached(component: InferenceComponent, *inputs: Array, caches: KVCacheBatch) -> Array:
    from p2pnet.compute.cached_forward import infer_cached
    from p2pnet.compute.components import activation

    return activation(infer_cached(component, [*map(to_tensor, inputs)], caches))


def _keep(session: Session, caches: Mapping[str, KVCache]) -> None:
    session.caches, session.earliest = caches, _earliest(caches)
    session.size_bytes = sum(cache.size_bytes for cache in caches.values())


def _earliest(caches: Mapping[str, KVCache]) -> int:
    """The earliest position to which a session can rewind."""
    return max((cache.earliest for cache in caches.values()), default=0)


def _last_token(do: Dispatch, array: Array) -> Array:
    return array if array.shape[1] == 1 else do(_last_of, array)


def _last_of(x: Any) -> Any:
    """Of an array, or of a GPU's tensor; see `activation`."""
    return np.ascontiguousarray(x[:, -1:]) if isinstance(x, np.ndarray) else x[:, -1:]
