"""Trains the components of a network on this host, stage by stage, on numpy arrays.

The `do_...` methods run in compute workers, the only threads that import torch. Results do not
depend on which VNodes share a stage, to the bit: each has its own forward and backward pass, and
the gradients of an output are summed from the last consumer to the first, like in torch's
autograd. Gradients are held until the step is applied.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Self

import numpy as np

from p2pnet.base.units import CPU
from p2pnet.compute.parallel import in_parallel, tiling
from p2pnet.compute.preemption import preemption_point
from p2pnet.compute.state import (
    PARAM,
    HeldGradients,
    flat,
    on_host,
    to_array,
    to_tensor,
)
from p2pnet.compute.token_weights import TokenWeights
from p2pnet.errors import CancelledByUs, LocalError, MalformedError, UsageError
from p2pnet.graph.attestations import gradient_name, output_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_fillers
from p2pnet.graph.packed import training_graph
from p2pnet.graph.stages import stages_of, whole_stage
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import NO_TERMS
from p2pnet.vnode.inference.evaluator import as_received
from p2pnet.vnode.stage_plan import Operation, StagePlan, StagePlanner
from p2pnet.vnode.training.all_reduce import rounded
from p2pnet.vnode.training.component_states import ComponentStates
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.step_checks import (
    check_finite,
    check_held,
    check_held_on_gpu,
    check_outputs,
    checked_inputs,
)
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnet.graph.compiled import Subgraph
    from p2pnet.vnode.training.component import Component

NO_GRADIENTS: Array = np.empty(0, np.float32)  # stands in for the gradients of an idle VNode
_NO_LABELS = Metrics(0.0, 0, 1)  # of a micro-batch whose labels are all ignored


class StageRunner(ComponentStates):
    """Trains one network's VNodes on this host, in one term. Used by the compute workers.

    `do_forward` and `do_backward` of different micro-batches may run at once, unless it
    `needs_order`: gradients are added in micro-batch order, whichever pass ends first.

    Its `stages` are those of `training_graph`.
    """

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str = "cpu") -> None:
        super().__init__(graph, vnodes, device)
        if (trained := training_graph(graph)) is not graph:
            self._made, self.stages = StagePlanner(trained), stages_of(trained, self.vnodes)
            self._runs = tuple(map(self._made.of_stage, self.stages))
        self.options = RunnerOptions()
        self.shared: Mapping[str, Collection[int]] = {}  # by VNode: its shards in the all-reduce
        self.repeats = 0  # see `ReplicaAssignment`
        self.terms = NO_TERMS  # the learning rate and schedule
        self.token_weights: Sequence[TokenWeights] = ()  # by pack, if an objective is trained
        self.stopped = False  # the term has ended: a pass in progress gives up
        self._summing = {vnode: threading.Lock() for vnode in self.vnodes}  # guards held gradients
        self._again = 0  # the last step that was recomputed
        self._held: dict[int, dict[str, HeldGradients]] = {}
        self._micro_batches: dict[int, int] = {}  # by step, in a packed network
        self._weights: dict[tuple[int, int, int], float] = {}  # of micro-batches in progress
        self._subgraph_plans: dict[str, StagePlan] = {}  # plans of subgraphs trained alone

    @property
    def workers(self) -> int:
        """How many workers may compute for it at once; `SpareMemory` sets it."""
        return self.recomputation.workers

    @property
    def tile_workers(self) -> int:
        """How many workers may share the tiles of one pack; 0: it has no tiles."""
        has_tiles = self.graph.is_packed and self.device == CPU
        return self.workers + self.recomputation.helpers if has_tiles else 0

    @property
    def needs_order(self) -> bool:
        """Whether its passes must run one at a time."""
        return any(component.needs_order for component in self._components.values())

    @property
    def draws(self) -> bool:
        """Whether its passes draw random numbers from the network's seed, as dropout does."""
        return any(component.draws for component in self._components.values())

    def beside(self, vnode: str, step: int) -> Self:
        """Returns a runner that shares a VNode's component, to recompute a step without effects."""
        other = type(self)(self.graph, (vnode,), self.device)
        other._components, other._again = {vnode: self._components[vnode]}, step
        return other

    def merge_stages(self) -> None:
        """Makes the whole network, which must be here, one stage."""
        if len(self.stages) > 1:
            self.stages = (whole_stage(training_graph(self.graph)),)
            self._runs = tuple(map(self._made.of_stage, self.stages))

    def open(self, vnodes: Sequence[str]) -> tuple[int, ...]:
        """Returns the indexes of the stages for exactly these VNodes, and adds any new stages.

        May be called outside a compute worker.
        """
        found = stages_of(training_graph(self.graph), vnodes)
        for stage in found:
            if stage not in self.stages:
                self._runs = (*self._runs, self._made.of_stage(stage))
                self.stages = (*self.stages, stage)
        return tuple(self.stages.index(stage) for stage in found)

    def do_load_weights(self, states: Mapping[str, bytes], step: int) -> None:
        """Drops the held gradients, and loads other trained weights. Raises MalformedError."""
        self._held.clear()
        self._micro_batches.clear()
        super().do_load_weights(states, step)

    # Steps

    def do_forward(
        self,
        stage: int,
        step: int,
        micro_batch: int,
        inputs: Sequence[Array],
        batch_samples: int,
        micro_batches: int = 0,
    ) -> tuple[tuple[Array, ...], Metrics | None]:
        """Runs a stage's forward pass; returns one output per output edge, and the loss's metrics.

        `inputs` has one array per input edge. What the backward pass needs is kept. In a packed
        network, `batch_samples` counts the batch's trained tokens, and `micro_batches` its packs.

        Raises:
            MalformedError: unsupported inputs, or a result with NaN or infinity.
            ResourceError: not enough memory.
        """
        if micro_batches:
            self._micro_batches[step] = micro_batches
        run, last = self._runs[stage], micro_batch == self._micro_batches_in(step) - 1
        with self._tiling():
            values, metrics = self._forward(run, step, micro_batch, inputs, last=last)
        if micro_batch and metrics == _NO_LABELS and has_fillers(self.graph):
            metrics = Metrics(0.0, 0, 0)  # a filler
        # The loss is a mean over the batch: each micro-batch's gradient counts by its share.
        samples = metrics.samples if metrics and self._mode.counts_tokens else len(inputs[0])
        if samples > batch_samples:
            raise MalformedError(
                f"a micro-batch has {samples} samples, more than its batch of {batch_samples}"
            )
        if run.shape.learns:
            self._weights[stage, step, micro_batch] = samples / batch_samples
        return tuple(to_array(values[edge.node]) for edge in run.shape.outputs), metrics

    def do_score(self, micro_batch: int, inputs: Sequence[Array]) -> None:
        """Runs a pack through the whole network without gradients, for its `token_weights`.

        A runner that does this cannot train: `recomputation` keeps one plan for a stage.
        """
        run = self._runs[0]
        ops = tuple(replace(op, wants_gradient=(False,) * len(op.sources)) for op in run.ops)
        plan = StagePlan(replace(run.shape, learns=False), ops)
        with self._tiling():
            self._forward(plan, self.step + 1, micro_batch, inputs, last=False)

    def _forward(
        self, run: StagePlan, step: int, micro_batch: int, inputs: Sequence[Array], *, last: bool
    ) -> tuple[dict[str, Tensor], Metrics | None]:
        """Returns values by node, and the loss's metrics; `last`: the last micro-batch."""
        outside = checked_inputs(run.shape, inputs, step, merges=self.device != CPU)
        recorder = self.options.recorder
        whole = recorder is not None and (step == self._again or recorder.keeps)
        sent, learns = dict.fromkeys(edge.node for edge in run.shape.outputs), run.shape.learns
        metrics: Metrics | None = None

        def compute(op: Operation, tensors: Sequence[Tensor], keep: bool) -> Tensor:
            nonlocal metrics
            output, found = self._forward_node(step, micro_batch, op, tensors, keep and learns)
            metrics = found if op.is_graphs_loss else metrics
            if last and (buffers := self._components[op.vnode].held_buffers()):
                self._holding(step, op.vnode).buffers = buffers
            if recorder is not None and (whole or op.node in sent):
                name = output_name(micro_batch, op.node)
                recorder.made(self.repeats, step, name, to_array(output))
            return output

        values = self.recomputation.forward(run, step, micro_batch, outside, compute)
        values |= zip(sent, on_host([values[node] for node in sent]), strict=True)
        check_outputs(run.shape, values, step)
        if recorder is not None:
            got = zip(run.shape.inputs, inputs, strict=True)
            for ref, array in {edge.source: array for edge, array in got}.items():
                recorder.got(self.repeats, step, output_name(micro_batch, ref), array)
        return values, metrics

    def _forward_node(
        self, step: int, micro_batch: int, op: Operation, tensors: Sequence[Tensor], keep: bool
    ) -> tuple[Tensor, Metrics | None]:
        self.check_running()
        # Use weights of a fixed age, not the newest, so that the result does not depend on this
        # host's speed. Local learning has no staleness, and may apply steps before they are
        # decided.
        staleness = self.graph.staleness
        age = self.step - max(self._base_step, step - 1 - staleness) if staleness else 0
        component, key = self._components[op.vnode], (step, micro_batch, op.node)
        output, metrics = component.forward(
            key,
            tensors,
            op.wants_gradient,
            entry=op.entry,
            draw=self._draw(component, op, step, micro_batch),
            micro_batch=micro_batch,
            age=age,
            extra=op.extra,
            soft_cap=op.soft_cap,
            weights=self.token_weights[micro_batch] if self.token_weights else None,
            shares_prefixes=self.options.is_inner_loop,
        )
        if not (keep and op.is_reached):
            component.discard(key)
        return as_received(output, op.codec, op.node, step), metrics

    def do_backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array | None]
    ) -> tuple[Array | None, ...]:
        """Runs a stage's backward pass, and returns a gradient for each input edge that needs one.

        `gradients` has one array per output edge that returns a gradient. In both lists, None means
        that the gradient is already summed into that of a later consumer. Parameter gradients are
        accumulated and held.

        Raises:
            MalformedError: a gradient does not have its output's shape, or has NaN or infinity.
        """
        weight, run = self._weights.pop((stage, step, micro_batch)), self._runs[stage]
        with self._tiling():
            found = self._backward(run, step, micro_batch, gradients, weight)
        returned: list[Array | None] = [*found]
        for first, *others in run.sums:
            total = found[first]
            for other in others:
                total, returned[other] = total + found[other], None
            returned[first] = total
        return tuple(returned)

    def _backward(
        self,
        run: StagePlan,
        step: int,
        micro_batch: int,
        gradients: Sequence[Array | None],
        weight: float = 1.0,
    ) -> tuple[Array, ...]:
        arrived: dict[str, list[tuple[int, int, Tensor]]] = {}
        recorder = self.options.recorder
        whole = recorder is not None and (step == self._again or recorder.keeps)
        for out, array in zip(run.shape.gradients_wanted, gradients, strict=True):
            if array is not None:
                place = (-self._made.position[out.consumer], out.slot, to_tensor(array))
                arrived.setdefault(out.node, []).append(place)
        leaving: dict[tuple[str, int], Tensor] = {}
        unchecked: list[tuple[Component, HeldGradients]] = []

        def recompute(op: Operation, tensors: Sequence[Tensor], keep: bool) -> Tensor:
            return self._forward_node(step, micro_batch, op, tensors, keep)[0]

        for op in self.recomputation.backward(run, step, micro_batch, recompute):
            self.check_running()
            component = self._components[op.vnode]
            key = (step, micro_batch, op.node)
            parts = sorted(arrived.pop(op.node, []), key=lambda part: part[:2])
            if not parts and not op.is_loss:
                component.discard(key)  # local learning: only other blocks use this output
                continue
            gradients_in = [part[2] for part in parts]
            found, params = component.backward(key, gradients_in, weight)
            for slot, gradient in enumerate(found):
                if gradient is None:
                    continue
                source = op.sources[slot]
                seen = as_received(gradient, op.source_codecs[slot], op.node, step)
                if recorder is not None and (whole or not op.inner[slot]):
                    name = gradient_name(micro_batch, op.node, slot)
                    recorder.made(self.repeats, step, name, to_array(seen))
                if op.inner[slot]:
                    arrived.setdefault(source, []).append((-op.position, slot, seen))
                else:
                    leaving[op.node, slot] = seen
            if params:
                others = [*gradients_in, *(tensor for tensor in found if tensor is not None)]
                with self._summing[op.vnode]:
                    held = self._holding(step, op.vnode)
                    held.add(micro_batch, op.entry, params, others)
                    held.bound += component.bound
                    if held.complete and not params[0].is_cpu:
                        unchecked.append((component, held))
                    elif held.complete:
                        check_held(component, held, step)
                    if op.vnode in self.shared:
                        while unchecked:  # before its gradients leave
                            check_held_on_gpu([unchecked.pop()], step)
                        self._share(step, op.vnode, held)
        check_held_on_gpu(unchecked, step)
        wanted = run.shape.gradients_out
        leaving = dict(zip(leaving, on_host([*leaving.values()]), strict=True))
        for edge in wanted:
            check_finite(leaving[edge.node, edge.slot], f"the gradient of {edge.node}", step)
        if recorder is not None:
            for out, array in zip(run.shape.gradients_wanted, gradients, strict=True):
                assert array is not None  # verified hosts send each gradient separately
                name = gradient_name(micro_batch, out.consumer, out.slot)
                recorder.got(self.repeats, step, name, array)
        return tuple(to_array(leaving[edge.node, edge.slot]) for edge in wanted)

    def _share(self, step: int, vnode: str, held: HeldGradients) -> None:
        sums = held.share(self.shared[vnode])
        if self.graph.is_rounded:
            size = self.graph.gradient_values(vnode)
            for span, row in sums.items():
                try:
                    gradients = rounded(row[:size], self.graph, vnode, step, span)
                except UsageError as error:
                    raise MalformedError(f"{vnode} in step {step}: {error}") from None
                sums[span] = np.concatenate([gradients, row[size:]])
        if sums:
            self.options.on_sums(step, vnode, sums)

    def do_hold(self, step: int, totals: Mapping[str, Array]) -> None:
        """Holds the all-reduced gradients, by VNode.

        Raises:
            MalformedError: one has NaN or infinity.
        """
        if step <= self.step:
            return  # applied before this replica learned of the new assignment
        for vnode, row in totals.items():
            if not len(row):
                self._held.setdefault(step, {})[vnode] = HeldGradients()
                continue
            component, held = self._components[vnode], self._holding(step, vnode)
            held.hold(row, component.held_like)
            held.bound = math.inf
            check_held(component, held, step)

    def do_restart(
        self,
        shards: Sequence[int],
        from_step: int,
        shared: Mapping[str, Collection[int]],
        repeats: int = 0,
    ) -> None:
        """Discards the work on some shards, from a step on.

        Complete sums stay, unless `repeats` has grown, which means that everything is recomputed.
        `shared` lists the shards that are computed here from now on.
        """
        self.shared = shared
        if repeats != self.repeats:
            self.repeats, self._again = repeats, from_step
            self._held = {step: held for step, held in self._held.items() if step < from_step}

        def restarts(step: int, micro_batch: int) -> bool:
            shard = micro_batch * self.graph.lanes // self._micro_batches_in(step)
            return step >= from_step and shard in shards

        self._weights = {at: kept for at, kept in self._weights.items() if not restarts(*at[1:])}
        self.recomputation.discard_if(lambda key: restarts(*key))
        for component in self._components.values():
            component.discard_if(lambda key: restarts(*key[:2]))
        for step, by_vnode in self._held.items():
            for vnode, held in by_vnode.items() if step >= from_step else ():
                held.restart(shards)
                if vnode in shared:
                    self._share(step, vnode, held)

    def do_attest_all(self, step: int) -> None:
        """Records digests of all tensors of a step, as for a recomputed step."""
        self._again = step

    def do_squared_norms(self, step: int, vnodes: Collection[str] | None = None) -> list[float]:
        """Returns the squared norms of a step's held gradients, for `vnodes` or all local VNodes.

        The global norm for gradient clipping is computed from them.
        """
        from p2pnet.compute.optimizers import gradient_squares

        held = self._held.get(step, {})
        return [
            square
            for vnode in self.vnodes
            if vnode in held and (vnodes is None or vnode in vnodes)
            for square in held[vnode].squares
            or gradient_squares(held[vnode].total[: len(self._components[vnode].params)])
        ]

    def held_gradients(self, step: int) -> dict[str, Array]:
        """The gradients of a step that is not applied, named `VNODE/NAME` as in the states."""
        found = {}
        for vnode, component in self._components.items():
            held = self._held.get(step, {}).get(vnode) or HeldGradients()
            for index, (name, param) in enumerate(component.params.items()):
                gradient = held.total[index] if held.total else param.new_zeros(param.shape)
                found[f"{vnode}/{PARAM}{name}"] = gradient.cpu().numpy()
        return found

    def do_apply(self, step: int, norm: float) -> None:
        """Runs the optimizer on the held gradients of `step`. `norm` is the global gradient norm.

        Raises:
            LocalError: `step` is not the next one, or gradients are missing.
        """
        if step != self.step + 1:
            raise LocalError(
                f"{self.graph.name} has the states of step {self.step} here: cannot apply {step}"
            )
        by_vnode = self._held.get(step, {})
        for vnode in self.vnodes:
            if self._components[vnode].holds and not (
                vnode in by_vnode and by_vnode[vnode].complete
            ):
                raise LocalError(f"{vnode} holds no gradients for step {step}")

        def apply(vnode: str) -> None:
            held = by_vnode.get(vnode) or HeldGradients()
            self._components[vnode].apply(
                held.total,
                norm=norm,
                clip_norm=self.graph.clip_norm,
                buffers=held.buffers,
                terms=self.terms,
                step=step,
                is_fused=self.options.is_inner_loop and self.graph.is_packed,
            )

        self._partly_applied = True  # until all VNodes have applied it
        largest_first = sorted(self.vnodes, key=lambda vnode: -self.graph.node(vnode).param_bytes)
        in_parallel(apply, largest_first, self.workers)
        self._partly_applied = False
        self._held.pop(step, None)
        self._micro_batches.pop(step, None)
        self.step = step

    # Subgraphs that are trained alone

    def do_parts(
        self, step: int, parts: Sequence[tuple[Subgraph, Sequence[Array]]]
    ) -> dict[str, list[Array]]:
        """Trains single subgraphs, in a step in which all other VNodes are idle.

        Each subgraph comes with its inputs and the gradients of its outputs. Parameter gradients
        are held, and summed if a VNode is in several subgraphs. Returns the gradients of the float
        inputs, by subgraph. Raises the same errors as `do_forward` and `do_backward`.
        """
        self._held[step] = {vnode: HeldGradients() for vnode in self.vnodes}
        found = {
            part.name: self._train_part(part, tensors, step, index)
            for index, (part, tensors) in enumerate(parts)
        }
        for vnode, shards in self.shared.items():
            if shards:
                total = self._held[step][vnode].total
                self.options.on_sums(step, vnode, {(0, 1): flat(total) if total else NO_GRADIENTS})
        return found

    def _train_part(
        self, part: Subgraph, tensors: Sequence[Array], step: int, index: int
    ) -> list[Array]:
        if part.name not in self._subgraph_plans:
            self._subgraph_plans[part.name] = self._made.of_part(part)
        run = self._subgraph_plans[part.name]
        count = len(part.inputs)
        given = dict(zip(part.inputs, tensors[:count], strict=True))
        inputs = [given[edge.source] for edge in run.shape.inputs]
        self._forward(run, step, index, inputs, last=True)
        found = self._backward(run, step, index, tensors[count:])
        totals: dict[str, Array] = {}
        for edge, gradient in reversed(list(zip(run.shape.gradients_out, found, strict=True))):
            so_far = totals.get(edge.source)
            totals[edge.source] = gradient if so_far is None else so_far + gradient
        return [totals[ref] for ref in part.inputs if ref in totals]

    # Helpers

    def _tiling(self) -> AbstractContextManager[None]:
        return tiling(self.tile_workers, is_fused=self.options.is_inner_loop)

    def check_running(self) -> None:
        """Lets urgent work run; raises CancelledByUs if the runner was stopped."""
        preemption_point()
        if self.stopped:
            raise CancelledByUs("the term has ended")

    def _micro_batches_in(self, step: int) -> int:
        return self._micro_batches.get(step, self.graph.micro_batches)

    def _holding(self, step: int, vnode: str) -> HeldGradients:
        held = self._held.setdefault(step, {})
        if vnode not in held:
            graph = self.graph
            apart = graph.is_rounded or self.options.shards_separately
            held[vnode] = HeldGradients(
                len(graph.entries(vnode)), self._micro_batches_in(step), graph.lanes, apart
            )
        return held[vnode]

    def _draw(self, component: Component, op: Operation, step: int, micro_batch: int) -> int:
        from p2pnet.compute.components import draw_seed

        if not component.draws:
            return 0
        return draw_seed(self.graph.seed, op.node, step, micro_batch)
