"""Checks a conversion: the network trains a few steps beside the module, and must not differ.

Rounding must never cause a refusal, so it is kept from growing, and is measured:

- Both begin each step with the same weights, and both optimizers get the same gradients. Adam would
  otherwise turn the rounding of a gradient near zero into a whole step.
- A difference counts only if it is far above what tiny changes of the weights, inputs and
  activations do to the module itself.
- It must recur on further batches. A ReLU's input may round to either side of zero.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, cast

import torch
from torch import Tensor

from p2pnet.base.units import format_size
from p2pnet.compute.state import BUFFER, PARAM
from p2pnet.errors import MalformedError, ResourceError, SpecError
from p2pnet.from_torch.losses import Loss
from p2pnet.from_torch.other_data import limits_of_data
from p2pnet.from_torch.random_batches import Batch, RandomBatches, SameNoise
from p2pnet.from_torch.reference import Reference, Results, sample
from p2pnet.from_torch.torch_optimizer import Places
from p2pnet.graph.catalogue.components import LOCAL_HEAD
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.default_split import is_splittable
from p2pnet.graph.settings import TARGET, Settings, TensorSpec
from p2pnet.hops.tensors import Array
from p2pnet.node.hardware import free_memory_bytes
from p2pnet.vnode.stage_plan import Operation
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

# The batch sizes of the steps, none of which the converter has seen; fewer for a large model.
STEP_SIZES, LARGE_STEP_SIZES = (4, 9, 4), (2, 3)
FLOPS_MAX, BYTES_MAX = 5 * 10**10, 1 << 30  # of all steps; of a step's activations
ATTEMPTS = 3
DIFFERENCE_MAX = 1e-4  # relative to a tensor's norm
NOISE_FACTOR, NOISE_RUNS = 10, 2
_ROUNDING = 2.0**-22

# A tensor's description, its value in the network, its getter, and a distance that is always fine.
_Compared = tuple[str, Tensor, Callable[[Results], Tensor], float]


def check_conversion(
    graph: CompiledGraph,
    states: Mapping[str, bytes],
    places: Places,
    loss: Loss,
    reference: Reference,
) -> dict[str, Any]:
    """Compares losses, gradients, buffers, optimizer steps and inference on random batches.

    It changes the state of torch's generator.

    Returns:
        The settings that keep out data for which they would differ; see `DATA_LIMITS`.

    Raises:
        SpecError: they differ; the message names the layer.
        ResourceError: this machine's memory is too small.
    """
    graph = _plain(graph)
    sizes = _sizes(graph)
    _check_memory(graph, max(sizes))
    batches = RandomBatches(
        {
            name: TensorSpec(graph.tensor(name).shape, graph.taken_dtype(name))
            for name in (*graph.inputs, TARGET)
        }
    )
    accepts = partial(reference.run, seed=0, trains=graph.trainable)
    if not batches.fit(sizes[0], lambda batch: accepts(batch) is not None):
        raise SpecError(
            "the network cannot be checked, as the module fails on random batches: "
            f"{reference.failure}"
        )
    comparison = _Comparison(_Network(graph, states, places), reference)
    if graph.trainable:
        reference.check_no_python_state(batches.draw(sizes[0]))
    comparison.check_same_weights()
    passes = [(size, True) for size in sizes if graph.trainable] + [(1, False), (sizes[1], False)]
    for size, trains in passes:
        _check_pass(comparison, batches, size, trains)
    limits = limits_of_data(graph, loss, reference, batches.draw(sizes[0]))
    # Code that guards against tiny batches is no reason to refuse all others.
    for size in range(min(sizes) - 1, 0, -1) if graph.trainable else ():
        try:
            _check_pass(comparison, batches, size, trains=True)
        except SpecError:
            return limits | {"batch_min": size + 1}
    return limits


def _check_pass(comparison: _Comparison, batches: RandomBatches, size: int, trains: bool) -> None:
    """Raises SpecError for a difference that recurs on several batches of this size."""
    found = comparison.differences(batches.draw(size), trains)
    for _ in range(ATTEMPTS - 1):
        again = found and comparison.differences(batches.draw(size), trains)
        found = {what: why for what, why in found.items() if what in again}
    if found:
        raise _refusal(next(iter(found.values())), trains)


def _refusal(why: str, trains: bool = True) -> SpecError:
    mode = "training" if trains else "inference (eval mode)"
    return SpecError(f"the network would differ from the module in {mode}: {why}")


def _plain(graph: CompiledGraph) -> CompiledGraph:
    """The network without the settings by which its user has chosen to differ from torch."""
    nodes = [draft_of(node) for node in graph.nodes if node.type != LOCAL_HEAD]
    settings = Settings(trainable=graph.trainable, data_dtypes=graph.data_dtypes)
    return changed(graph, settings, nodes=nodes)


def _sizes(graph: CompiledGraph) -> Sequence[int]:
    flops = sum(node.flops_forward + node.flops_backward for node in graph.nodes)
    activation_bytes = sum(node.activation_bytes for node in graph.nodes)
    is_small = (
        sum(STEP_SIZES) * flops <= FLOPS_MAX and max(STEP_SIZES) * activation_bytes <= BYTES_MAX
    )
    return STEP_SIZES if is_small else LARGE_STEP_SIZES


def _check_memory(graph: CompiledGraph, size: int) -> None:
    # The module's gradients are kept beside the network's state.
    needed = sum(
        node.state_bytes + node.param_bytes * graph.trainable + size * node.activation_bytes
        for node in graph.nodes
    )
    if needed > (free := free_memory_bytes()):
        raise ResourceError(
            f"checking the network against the module needs {format_size(needed)} of memory, but "
            f"{format_size(free)} is free: submit it from a larger machine, or as a spec"
        )


class _Runner(StageRunner):
    """Keeps the `sample` of each node's output, and shows its weights."""

    layers: dict[str, tuple[torch.Size, Tensor]]

    def weights(self) -> dict[tuple[str, str], Tensor]:
        """The parameters and buffers themselves, by VNode and name."""
        return {
            (vnode, name.removeprefix(kind)): torch.from_numpy(array)
            for vnode, component in self._components.items()
            for name, array in component.state(copy=False).items()
            for kind in (PARAM, BUFFER)
            if name.startswith(kind)
        }

    def gradients(self, step: int) -> dict[tuple[str, str], Tensor]:
        """The gradients of a step that is not applied yet, named like the weights."""
        return {
            cast("tuple[str, str]", tuple(key.split(f"/{PARAM}", 1))): torch.from_numpy(array)
            for key, array in self.held_gradients(step).items()
        }

    def _forward_node(
        self, step: int, micro_batch: int, op: Operation, tensors: Sequence[Tensor], keep: bool
    ) -> tuple[Tensor, Metrics | None]:
        output, metrics = super()._forward_node(step, micro_batch, op, tensors, keep)
        self.layers.setdefault(op.node, (output.shape, sample(output)))
        return output, metrics

    def _infer_node(self, op: Operation, inputs: list[Array]) -> Array:
        output = super()._infer_node(op, inputs)
        self.layers[op.node] = (torch.Size(output.shape), sample(torch.tensor(output)))
        return output


class _Network:
    """Runs a network with its hosts' code, and gives the results torch's names."""

    def __init__(self, graph: CompiledGraph, states: Mapping[str, bytes], places: Places) -> None:
        self._graph, self._places = graph, places
        try:
            self._trainer = LocalTrainer(graph, states, 0, make_runner=_Runner)
        except MalformedError as error:
            raise SpecError(f"the module or its optimizer cannot be loaded: {error}") from None
        self._runner = cast(_Runner, self._trainer.runner)

    def weights(self) -> dict[str, Tensor]:
        return self._named(self._runner.weights())

    def train(self, batch: Batch, *, may_split: bool) -> Results:
        """Takes a step, in two micro-batches if a swarm may choose so. Raises MalformedError."""
        runner, step = self._runner, self._runner.step + 1
        count = 2 if may_split and is_splittable(self._graph) and not runner.draws else 1
        parts = [
            {name: _sent(tensor.tensor_split(count)[index]) for name, tensor in batch.items()}
            for index in range(count)
        ]
        runner.layers = {}
        for _ in self._trainer.passes(parts, applies=False):
            pass
        gradients = self._named(runner.gradients(step))
        runner.do_apply(step, 0.0)
        loss = torch.tensor(self._trainer.metrics.loss)
        return Results(loss, runner.layers, gradients, self.weights())

    def infer(self, batch: Batch) -> Results:
        """Raises MalformedError."""
        graph, runner = self._graph, self._runner
        inputs = {end: _sent(batch[name]) for name in graph.inputs for end in graph.consumers(name)}
        runner.layers = {}
        (output,) = runner.do_infer([node.id for node in graph.nodes], inputs, [graph.output])
        return Results(torch.tensor(output), runner.layers)

    def _named(self, tensors: Mapping[tuple[str, str], Tensor]) -> dict[str, Tensor]:
        return {name: tensors[place] for name, place in self._places.items() if place in tensors}


def _sent(tensor: Tensor) -> Array:
    return (tensor if tensor.is_floating_point() else tensor.long()).numpy()


class _Comparison:
    """Runs the same passes in a network and in its module."""

    def __init__(self, network: _Network, reference: Reference) -> None:
        self._network, self._reference = network, reference
        self._seed = 0

    def check_same_weights(self) -> None:
        """Raises SpecError if passes of the module alone have changed its weights."""
        weights = self._reference.weights()
        for name, tensor in self._network.weights().items():
            if _distance(tensor, weights[name]):
                raise _refusal(f"the forward changes {name}")

    def differences(self, batch: Batch, trains: bool) -> dict[str, str]:
        """Describes each tensor that differs; none if the module itself fails on this batch.

        Raises:
            SpecError: a difference that rounding cannot explain.
        """
        self._seed += 1
        reference, seed = self._reference, self._seed
        if (wanted := reference.run(batch, seed, trains=trains)) is None:
            return {}
        try:
            with SameNoise(seed):
                if trains:
                    found = self._network.train(
                        batch, may_split=len(batch[TARGET]) == max(STEP_SIZES)
                    )
                else:
                    found = self._network.infer(batch)
        except MalformedError as error:
            raise _refusal(str(error), trains) from None

        @cache
        def perturbed() -> list[Results | None]:
            return [reference.run_perturbed(batch, seed, trains=trains) for _ in range(NOISE_RUNS)]

        differing = {}
        for what, ours, pick, floor in self._tensors(found, wanted):
            theirs = pick(wanted)
            distance, allowed = _distance(ours, theirs), floor + DIFFERENCE_MAX * _norm(theirs)
            if distance > allowed:
                noise = (_distance(pick(r), theirs) if r else math.inf for r in perturbed())
                if distance > allowed + NOISE_FACTOR * max(noise):
                    differing[what] = f"{what} differs {_share(distance, theirs)}"
        if differing and (layer := _first_layer(found, wanted)):
            differing = dict.fromkeys(differing, layer)
        if trains:
            # Also after a difference, so that torch's optimizer has seen every gradient.
            if (why := self._optimizer_difference(found, wanted)) and not differing:
                raise _refusal(why)
            weights = reference.weights()
            for name, tensor in self._network.weights().items():
                weights[name].data.copy_(tensor.view(weights[name].shape))
        return differing

    def _tensors(self, found: Results, wanted: Results) -> Iterator[_Compared]:
        """Gradients come first, from the last layer back, since their names say most."""
        # A bias before a softmax or a normalization has a gradient of zero, but for rounding.
        layers: dict[str, float] = {}
        for name, theirs in wanted.gradients.items():
            layer = name.rpartition(".")[0]
            layers[layer] = layers.get(layer, 0.0) + _norm(theirs)
        for name, theirs in reversed(wanted.gradients.items()):
            ours = found.gradients[name] if name in found.gradients else torch.zeros_like(theirs)
            floor = NOISE_FACTOR * _ROUNDING * layers[name.rpartition(".")[0]]
            yield f"the gradient of {name}", ours, partial(_gradient, name), floor
        before = self._reference.weights()
        for name in wanted.buffers:
            ours = found.buffers[name] if name in found.buffers else before[name]
            yield f"the buffer {name}", ours, partial(_buffer, name), 0.0
        what = "the loss" if wanted.gradients else "the output"
        output = found.output
        if output.ndim == wanted.output.ndim == 2:  # eval mode may omit the last of several outputs
            output = output[:, : wanted.output.shape[1]]
        yield what, output, lambda results: results.output, 0.0

    def _optimizer_difference(self, found: Results, wanted: Results) -> str:
        gradients = {
            name: found.gradients.get(name, each) for name, each in wanted.gradients.items()
        }
        before, after = self._reference.weights(), self._network.weights()
        for name, theirs in self._reference.updated(gradients).items():
            update = theirs - sample(before[name])
            distance = _distance(sample(after.get(name, before[name])), theirs)
            if distance > DIFFERENCE_MAX * _norm(update) + _ROUNDING * _norm(theirs):
                return f"the update of {name} differs {_share(distance, update)}"
        return ""


def _first_layer(found: Results, wanted: Results) -> str:
    """Names the first layer whose output clearly differs, if any."""
    for name, (shape, theirs) in wanted.layers.items():
        if name in found.layers and found.layers[name][0][1:] == shape[1:]:
            ours = found.layers[name][1][: len(theirs)]  # of a micro-batch, it has fewer values
            theirs = theirs[: len(ours)]
            distance = _distance(ours, theirs)
            if distance > NOISE_FACTOR * DIFFERENCE_MAX * _norm(theirs):
                return f"the first layer whose output differs is {name}, {_share(distance, theirs)}"
    return ""


def _gradient(name: str, results: Results) -> Tensor:
    return results.gradients[name]


def _buffer(name: str, results: Results) -> Tensor:
    return results.buffers[name]


def _norm(tensor: Tensor) -> float:
    """Leaves out infinities, which masks have."""
    return float(torch.linalg.vector_norm(tensor.detach().double().nan_to_num(0, 0, 0)))


def _distance(ours: Tensor, theirs: Tensor) -> float:
    if ours.numel() != theirs.numel():
        return math.inf
    if torch.equal(ours := ours.reshape(theirs.shape).to(theirs.dtype), theirs):
        return 0.0
    return _norm(ours.double() - theirs.double())


def _share(distance: float, theirs: Tensor) -> str:
    norm = _norm(theirs)
    return f"by {100 * distance / norm:.2g}%" if distance < norm else "entirely"
