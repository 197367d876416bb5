"""Simulated computation, in which a tensor is a hash of everything it depends on. Sans-I/O.

The state after step n therefore proves that every earlier step was applied exactly once, in order,
on the right batch. `Golden` computes the fault-free reference.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np

from p2pnet.base.keys import sha256
from p2pnet.errors import LocalError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Span, fold
from p2pnet.graph.settings import TARGET
from p2pnet.graph.stages import stages_of
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.step_events import Metrics

SAMPLES = 4  # per micro-batch
_STEP_BYTES = 8


def batch_of(name: str, step: int, micro_batch: int = 0) -> bytes:
    """One input of a step. Batches are the same in every run."""
    return _hash(b"batch", name.encode(), b"%d %d" % (step, micro_batch))


def initial(seed: int, vnode: str) -> bytes:
    return _hash(b"init", b"%d" % seed, vnode.encode())


class Hosted:
    """A network's VNodes on one host, grouped into pipeline stages."""

    def __init__(self, graph: CompiledGraph, states: Mapping[str, bytes]) -> None:
        self.graph = graph
        self.states = dict(states)
        self.stages = stages_of(graph, tuple(states))
        self._position = {node.id: i for i, node in enumerate((*graph.nodes, graph.loss))}
        # The state and inputs of each forward pass that awaits its backward pass.
        self._passes: dict[tuple[int, int, str], tuple[bytes, bytes]] = {}
        self._held: dict[int, dict[str, dict[tuple[int, str], bytes]]] = {}
        self._totals: dict[int, dict[str, Array]] = {}  # all-reduced over all shards

    def open(self, vnodes: Sequence[str]) -> tuple[int, ...]:
        found = stages_of(self.graph, vnodes)
        self.stages = (*self.stages, *(stage for stage in found if stage not in self.stages))
        return tuple(self.stages.index(stage) for stage in found)

    def forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[bytes]
    ) -> tuple[tuple[bytes, ...], Metrics | None]:
        """Returns one output per output edge, and the metrics if the stage has the loss."""
        shape = self.stages[stage]
        outside = {(e.node, e.slot): x for e, x in zip(shape.inputs, inputs, strict=True)}
        values: dict[str, bytes] = {}
        metrics: Metrics | None = None
        for node in shape.nodes:
            refs = self.graph.node(node).inputs
            given = [outside.get((node, i)) or values[ref] for i, ref in enumerate(refs)]
            state = self.states[self.graph.home(node)]
            taken = _hash(node.encode(), b"%d %d" % (step, micro_batch), *given)
            self._passes[step, micro_batch, node] = (state, taken)
            output = values[node] = _hash(b"forward", state, taken)
            if node == self.graph.loss.id:
                loss = int.from_bytes(output[:6], "big") / 2**48
                metrics = Metrics(loss, output[6] % 5, SAMPLES)
        return tuple(values[edge.node] for edge in shape.outputs), metrics

    def backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[bytes]
    ) -> tuple[bytes, ...]:
        """Returns the gradients of the input edges, and accumulates those of the VNodes."""
        shape = self.stages[stage]
        arrived: dict[str, list[tuple[int, int, bytes]]] = {}
        for edge, gradient in zip(shape.gradients_wanted, gradients, strict=True):
            place = (-self._position[edge.consumer], edge.slot, gradient)
            arrived.setdefault(edge.node, []).append(place)
        leaving: dict[tuple[str, int], bytes] = {}
        for node in reversed(shape.nodes):
            state, taken = self._passes.pop((step, micro_batch, node))
            parts = [part[2] for part in sorted(arrived.pop(node, []))]
            if not parts and TARGET not in self.graph.node(node).inputs:
                continue
            mine = _hash(b"backward", state, taken, *parts)
            home = self.graph.home(node)
            self._held.setdefault(step, {}).setdefault(home, {})[micro_batch, node] = mine
            for slot, ref in enumerate(self.graph.node(node).inputs):
                if self.graph.gradient_flows(node, slot):
                    gradient = _hash(mine, b"%d" % slot)
                    if ref in shape.nodes:
                        part = (-self._position[node], slot, gradient)
                        arrived.setdefault(ref, []).append(part)
                    else:
                        leaving[node, slot] = gradient
        return tuple(leaving[edge.node, edge.slot] for edge in shape.gradients_out)

    def pack(self, vnode: str, step: int) -> bytes:
        """The update that a replica applies for the step."""
        held = self._held.get(step, {}).get(vnode, {})
        if self.graph.copied:
            if not self.graph.held_values(vnode):
                return b""
            total = self._totals.get(step, {}).get(vnode)
            if total is None:
                total = self.sums(vnode, step, range(self.graph.lanes))[0, self.graph.lanes]
            return total.tobytes()
        return _hash(*(held[key] for key in sorted(held)))

    def sums(self, vnode: str, step: int, shards: Iterable[int]) -> dict[Span, Array]:
        """The numeric gradient sums of `shards`, or nothing if one of them is incomplete."""
        graph, found = self.graph, dict[Span, Array]()
        in_shard = graph.micro_batches // graph.lanes
        held = self._held.get(step, {}).get(vnode, {})
        for shard in shards:
            mine = [held[key] for key in sorted(held) if key[0] // in_shard == shard]
            if len(mine) < in_shard * len(graph.entries(vnode)):
                return {}
            rng = np.random.default_rng(int.from_bytes(_hash(*mine), "big"))
            found[shard, shard + 1] = rng.random(graph.held_values(vnode), np.float32)
        fold(found, graph.lanes, np.add)
        return found

    def apply(self, step: int, norm: float = 0.0) -> None:
        """Applies the accumulated gradients to the states."""
        for vnode, state in self.states.items():
            update = self.pack(vnode, step)
            self.states[vnode] = _hash(b"apply", state, b"%d" % step, update, repr(norm).encode())
        self._held.pop(step, None)
        self._totals.pop(step, None)

    def complete(self, vnode: str, step: int) -> bool:
        """Whether all of the VNode's gradients for the step have been accumulated."""
        if vnode in self._totals.get(step, {}):
            return True
        if self.graph.copied and not self.graph.held_values(vnode):
            return True
        held = self._held.get(step, {}).get(vnode, {})
        return len(held) == self.graph.micro_batches * len(self.graph.entries(vnode))

    def squares(self, step: int) -> list[float]:
        """The squared norms that add up to the global gradient norm."""
        held = self._held.get(step, {})
        return [int.from_bytes(self.pack(vnode, step)[:4], "big") / 2**32 for vnode in held]


class Golden:
    """The fault-free reference run of a network, computed on demand."""

    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph
        self._hosted = Hosted(graph, {v: initial(graph.seed, v) for v in graph.vnodes()})
        self._states = [self._digests(0)]
        self._losses: list[float] = []

    def states(self, step: int) -> Mapping[str, bytes]:
        """The SHA-256 of every VNode's state after a step."""
        while len(self._states) <= step:
            self._step()
        return self._states[step]

    def loss(self, step: int) -> float:
        """The loss of a step, counting from 1."""
        self.states(step)
        return self._losses[step - 1]

    def _step(self) -> None:
        step, graph, hosted = len(self._states), self._graph, self._hosted
        losses = []
        for part in range(graph.micro_batches):
            # With every VNode on one host, the inputs of each stage come from outside the network
            # or from earlier stages.
            outputs: dict[tuple[str, int], bytes] = {}
            for index, stage in enumerate(hosted.stages):
                given = [
                    outputs.get((edge.node, edge.slot)) or batch_of(edge.source, step, part)
                    for edge in stage.inputs
                ]
                found, metrics = hosted.forward(index, step, part, given)
                for edge, output in zip(stage.outputs, found, strict=True):
                    outputs[edge.consumer, edge.slot] = output
                if metrics is not None:
                    losses.append(metrics.loss)
            gradients: dict[tuple[str, int], bytes] = {}
            for index in reversed(range(len(hosted.stages))):
                stage = hosted.stages[index]
                if not stage.learns:
                    continue
                given = [gradients[edge.consumer, edge.slot] for edge in stage.gradients_wanted]
                found = hosted.backward(index, step, part, given)
                for source, gradient in zip(stage.gradients_out, found, strict=True):
                    gradients[source.node, source.slot] = gradient
        # Sum in the same order as the step ledger sums shards.
        total = 0.0
        for loss in losses:
            total += loss * SAMPLES
        self._losses.append(total / (SAMPLES * len(losses)))
        norm = sum(hosted.squares(step)) if graph.clip_norm else 0.0
        hosted.apply(step, norm)
        self._states.append(self._digests(step))

    def _digests(self, step: int) -> Mapping[str, bytes]:
        return {vnode: sha256(stored(state, step)) for vnode, state in self._hosted.states.items()}


def tensor_of(digest: bytes) -> Array:
    """Encodes a hash as a batch with four numbers per sample."""
    return np.frombuffer(digest + bytes(32), "<f4").reshape(SAMPLES, 4)


def target_of(digest: bytes) -> Array:
    """Encodes a hash as a batch of targets."""
    return np.frombuffer(digest, "<i8")


def stored(state: bytes, step: int) -> bytes:
    """Serializes a state with its step."""
    return step.to_bytes(_STEP_BYTES, "big") + state


class HashingRunner(Hosted):
    """A torch-free stand-in for `StageRunner`."""

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> None:
        here = [vnode for vnode in graph.vnodes() if vnode in vnodes]
        super().__init__(graph, dict.fromkeys(here, b""))
        self.device = device
        self._step = 0
        self.options = RunnerOptions()
        self.shared: Mapping[str, Collection[int]] = {}
        self.repeats = 0

    def do_make(self, vnode: str, state: bytes | None) -> int:
        if state is None:
            self.do_adopt(vnode, initial(self.graph.seed, vnode), 0)
        else:
            step = int.from_bytes(state[:_STEP_BYTES], "big")
            self.do_adopt(vnode, state[_STEP_BYTES:], step)
        return self._step

    def do_adopt(self, vnode: str, state: bytes, step: int) -> None:
        self.states[vnode] = state
        self._step = step

    def do_save(self, step: int, vnodes: Collection[str]) -> Mapping[str, bytes]:
        if step != self._step:
            raise LocalError(f"{self.graph.name} is at step {self._step} here, not {step}")
        return {vnode: stored(self.states[vnode], step) for vnode in sorted(vnodes)}

    def do_forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array], *batch: int
    ) -> tuple[tuple[Array, ...], Metrics | None]:
        found, metrics = self.forward(stage, step, micro_batch, _digests(inputs))
        return tuple(map(tensor_of, found)), metrics

    def do_backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array]
    ) -> tuple[Array, ...]:
        found = self.backward(stage, step, micro_batch, _digests(gradients))
        self._share(step)
        return tuple(map(tensor_of, found))

    def _share(self, step: int) -> None:
        for vnode, shards in self.shared.items():
            if sums := self.sums(vnode, step, shards):
                self.options.on_sums(step, vnode, sums)

    def do_hold(self, step: int, totals: Mapping[str, Array]) -> None:
        self._totals[step] = dict(totals)

    def do_restart(
        self,
        shards: Sequence[int],
        from_step: int,
        shared: Mapping[str, Collection[int]],
        repeats: int,
    ) -> None:
        """See `StageRunner`. Recomputed steps give the same hashes."""
        self.shared, self.repeats = shared, repeats
        for step in range(from_step, from_step + self.graph.window):
            self._share(step)

    def do_squared_norms(self, step: int, vnodes: Collection[str]) -> list[float]:
        return self.squares(step)

    def do_apply(self, step: int, norm: float) -> None:
        if step != self._step + 1:
            raise LocalError(f"{self.graph.name} is at step {self._step} here: no {step}")
        for vnode in self.states:
            if not self.complete(vnode, step):
                raise LocalError(f"{vnode} holds no gradients for step {step}")
        self.apply(step, norm)
        self._step = step


def _digests(arrays: Sequence[Array]) -> list[bytes]:
    return [array.tobytes()[:32] for array in arrays]


def _hash(*parts: bytes) -> bytes:
    return sha256(b"".join(len(part).to_bytes(4, "big") + part for part in parts))
