"""Creates the components of a host's VNodes from their states, and saves their states.

The `do_...` methods run in compute workers, the only threads that import torch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from p2pnet.compute.quantization import plain
from p2pnet.compute.state import encode_state, view_state, without_optimizer
from p2pnet.compute.weights.disk_state import DiskState
from p2pnet.errors import LocalError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TRAIN
from p2pnet.graph.training_mode import mode_of
from p2pnet.vnode.inference.runner import InferenceRunner
from p2pnet.vnode.training.component_factory import make_component
from p2pnet.vnode.training.recomputation import Recomputation

if TYPE_CHECKING:
    from p2pnet.vnode.training.component import Component


class ComponentStates(InferenceRunner):
    """Loads and saves some VNodes of a network. It starts empty; `do_make` creates components."""

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> None:
        super().__init__(graph, vnodes, device)
        self._mode = mode_of(graph)
        self._base_step = 0  # the step of the initial states
        self._partly_applied = False  # a step failed after it was applied to some VNodes
        self.recomputation = Recomputation(graph)

    def share(self, vnode: str, other: ComponentStates) -> None:
        """Shares another runner's frozen component."""
        self._components[vnode] = other._components[vnode]
        self.recomputation.streams = other.recomputation.streams

    def do_make(self, vnode: str, state: bytes | None) -> int:
        """Creates a component from a state, or else from the seed. Returns the state's step.

        The step of a frozen VNode is always 0.

        Raises:
            MalformedError: the state is invalid, or belongs to another component.
            SpecError, ResourceError: the component cannot be created.
        """
        frozen = self.graph.is_frozen(vnode)
        empty = frozen and state is not None
        made = make_component(self.graph, vnode, self.device, empty=empty, kernels=self.kernels)
        step = 0
        if state is not None:
            tensors, step = view_state(state)
            if frozen and not self._mode.keeps_quantized:
                tensors = plain(tensors)
            is_served_only = self.graph.rounds > 0  # its optimizer state is the outer step's
            if is_served_only:
                tensors = without_optimizer(tensors)
            made.load(tensors, step, may_rest=is_served_only or self.graph.experts == TRAIN)
        self._add(vnode, made)
        if not frozen:
            self.step = self._base_step = step
        return step

    def do_load_weights(self, states: Mapping[str, bytes], step: int) -> None:
        """Loads other trained weights. Raises MalformedError."""
        for vnode, component in self._components.items():
            if component.params:
                component.load(without_optimizer(view_state(states[vnode])[0]), 0)
        self.step = step

    def do_make_like(self, vnode: str, other: Component) -> None:
        """Creates a frozen component that has the same weights as another, not a copy."""
        made = make_component(self.graph, vnode, self.device, empty=True, kernels=self.kernels)
        made.adopt(other)
        self._add(vnode, made)

    def do_make_streamed(self, vnode: str, state: DiskState) -> None:
        """Creates a frozen component that reads its weights from the disk in each pass."""
        made = make_component(self.graph, vnode, self.device, empty=True, kernels=self.kernels)
        made.load_frozen(state, exact=True)
        self._add(vnode, made)
        self.recomputation.streams = True

    def do_save(self, step: int, vnodes: Collection[str] | None = None) -> dict[str, bytes]:
        """Returns the states after `step` as safetensors, for `vnodes` or all local VNodes.

        Raises:
            LocalError: they are at another step.
        """
        if self._partly_applied:
            raise LocalError(f"step {self.step + 1} was applied only in part here")
        if step != self.step:
            raise LocalError(f"{self.graph.name} is at step {self.step} here, not {step}")
        return {
            vnode: encode_state(
                component.state(copy=False), 0 if self.graph.is_frozen(vnode) else step
            )
            for vnode, component in sorted(self._components.items())
            if vnodes is None or vnode in vnodes
        }
