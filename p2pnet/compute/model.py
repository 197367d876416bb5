"""A whole packed network on one device, with one autograd graph for each block.

Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.batch import Batch
from p2pnet.compute.joined_packs import JoinedPack
from p2pnet.compute.operations.head_loss import TokenLosses
from p2pnet.graph.catalogue.components import ADAPTER
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.gpu_memory import Checkpointing, blocks_of
from p2pnet.graph.packable import mixes_tokens
from p2pnet.graph.packed import SOFT_CAP_KEY, training_graph

_Values = dict[str, Tensor]  # by node


class _Block(NamedTuple):
    """Nodes that are recomputed together.

    Attributes:
        inputs: the earlier nodes' values that it takes.
        live: the values, earlier ones too, that later blocks or the head take.
        params: the names of its trainable parameters.
    """

    nodes: tuple[Node, ...]
    inputs: tuple[str, ...]
    live: tuple[str, ...]
    params: tuple[str, ...]


class Model:
    """The modules of a network's VNodes, whose trainable parameters it moves into one vector.

    Attributes:
        params: by `VNODE/NAME`; views of `all_params`.
        matrices: the parameters that backends multiply by.
    """

    def __init__(self, graph: CompiledGraph, modules: Mapping[str, nn.Module]) -> None:
        self.graph, self.modules = graph, modules
        self.params: dict[str, Tensor] = {
            f"{vnode}/{name}": param
            for vnode in graph.vnodes()
            for name, param in modules[vnode].named_parameters()
            if param.requires_grad
        }
        self.all_params = nn.utils.parameters_to_vector(self.params.values()).detach()
        nn.utils.vector_to_parameters(self.all_params, self.params.values())
        self.is_adapter = all(self._vnode_of(name).type == ADAPTER for name in self.params)
        self.matrices = [
            param for param in self.params.values() if param.ndim == 2 and not self.is_adapter
        ]
        self.blocks = self._blocks()
        self.head_params = self._params_of(graph.node(graph.head))
        self.cap = cast(float, training_graph(graph).node(graph.head).config[SOFT_CAP_KEY])
        self.vocabulary = graph.node(graph.head).output.shape[-1]
        self.learns: set[str] = set()  # the nodes whose values need gradients
        for node in graph.nodes:
            if self._params_of(node) or not self.learns.isdisjoint(node.inputs):
                self.learns.add(node.id)

    @cached_property
    def all_gradients(self) -> Tensor:
        """A model that only scores never needs them."""
        return torch.zeros_like(self.all_params)

    @cached_property
    def gradients(self) -> dict[str, Tensor]:
        """By the names in `params`; views of `all_gradients`."""
        return self.split(self.all_gradients)

    @property
    def device(self) -> torch.device:
        return self.all_params.device

    def split(self, vector: Tensor) -> dict[str, Tensor]:
        """Views of a vector in the shapes of `params`."""
        parts = torch.split(vector, [param.numel() for param in self.params.values()])
        named = zip(self.params.items(), parts, strict=True)
        return {name: part.view(param.shape) for (name, param), part in named}

    def _vnode_of(self, name: str) -> Node:
        return self.graph.node(name.rpartition("/")[0])

    def _params_of(self, *nodes: Node) -> tuple[str, ...]:
        homes = {self.graph.home(node.id) for node in nodes}
        return tuple(name for name in self.params if name.rpartition("/")[0] in homes)

    def _blocks(self) -> list[_Block]:
        live, found = {self.graph.hidden: None}, []
        for nodes in reversed(blocks_of(self.graph)):
            own = {node.id for node in nodes}
            inputs = dict.fromkeys(ref for node in nodes for ref in node.inputs if ref not in own)
            found.append(_Block(nodes, tuple(inputs), tuple(live), self._params_of(*nodes)))
            live = {ref: None for ref in live if ref not in own} | inputs
        return found[::-1]


class Passes(Protocol):
    """A pack's forward pass, and its one backward pass."""

    def forward(self) -> TokenLosses:
        """Its caller may change the gradients in place, to weight the targets."""

    def backward(self) -> None:
        """Adds to the model's gradients."""


class EagerPasses:
    """`Passes` that never wait for the device, unless a layer does.

    Args:
        plan: None: no backward pass follows.
        between_blocks: is called before each, and may raise an error to give up.

    Attributes:
        values: those of the pack, on the device.
    """

    def __init__(
        self,
        model: Model,
        backend: PackBackend,
        pack: JoinedPack,
        plan: Checkpointing | None,
        between_blocks: Callable[[], None] = lambda: None,
    ) -> None:
        self._model, self._backend, self._pack, self._plan = model, backend, pack, plan
        self.values = torch.from_numpy(pack.values).to(model.device, copy=True)
        self._arrays = torch.split(self.values, pack.shape.sections)
        self._between_blocks = between_blocks
        self._batch: Batch | None = None
        self._losses: TokenLosses | None = None
        self._checkpoints: dict[int, _Values] = {}  # by block: all that is live before it
        self._graphs: dict[int, tuple[_Values, _Values]] = {}  # by block: its inputs and outputs

    @property
    def reads_lengths(self) -> bool:
        """See `Batch`; known after the forward pass."""
        return self._batch is not None and self._batch.reads_lengths

    def forward(self) -> TokenLosses:
        model, graph, pack = self._model, self._model.graph, self._pack
        tokens, positions, _, targets, places, starts = self._arrays
        self._batch = Batch(pack.lengths, positions, None, starts.int(), pack.shape.longest)
        self._backend = self._backend.of(self._batch)
        values = {next(iter(graph.inputs)): tokens[None]}
        for index in range(len(model.blocks)):
            is_kept = self._plan is not None and index >= len(model.blocks) - self._plan.kept
            if self._plan is not None and not is_kept and index % self._plan.stride == 0:
                self._checkpoints[index] = values
            values = self._forward_block(index, values, keep=is_kept)
        self._between_blocks()
        with torch.no_grad():
            hidden = values.pop(graph.hidden)[0].index_select(0, places)
            head = model.modules[graph.home(graph.head)]
            self._losses = self._backend.head_loss(head, hidden, targets, model.cap)
        return self._losses

    def backward(self) -> None:
        model, losses, self._losses = self._model, self._losses, None
        assert losses is not None
        self._add(model.head_params, losses.weight_gradients)
        by_token = F.pad(losses.gradient, (0, 0, 0, 1)).index_select(0, self._arrays[2])
        gradients = {model.graph.hidden: by_token[None]}
        del losses, by_token
        # The other thread would cost a switch for each block.
        with torch.autograd.set_multithreading_enabled(False):
            for index in reversed(range(len(model.blocks))):
                if any(node.id in model.learns for node in model.blocks[index].nodes):
                    self._backward_block(index, gradients)
        self._checkpoints.clear()
        self._graphs.clear()

    def _forward_block(self, index: int, values: _Values, *, keep: bool) -> _Values:
        """Returns the values that are live after a block."""
        self._between_blocks()
        model, block = self._model, self._model.blocks[index]
        inputs = {
            ref: values[ref].detach().requires_grad_(ref in model.learns) for ref in block.inputs
        }
        own = dict(inputs)
        with torch.enable_grad():  # without it, some layers would round as in inference
            for node in block.nodes:
                module, given = (
                    model.modules[model.graph.home(node.id)],
                    [own[ref] for ref in node.inputs],
                )
                own[node.id] = self._backend.run(module, given, mixes_tokens=mixes_tokens(node))
        outputs = {ref: own[ref] for ref in block.live if ref not in values}
        if keep:
            self._graphs[index] = inputs, outputs
        return {ref: outputs[ref].detach() if ref in outputs else values[ref] for ref in block.live}

    def _backward_block(self, index: int, gradients: _Values) -> None:
        """Replaces the gradients of a block's outputs by those of its inputs."""
        if index not in self._graphs:
            for earlier in range(max(self._checkpoints), index):
                values = self._forward_block(earlier, self._checkpoints[earlier], keep=False)
                self._checkpoints[earlier + 1] = values
            self._forward_block(index, self._checkpoints.pop(index), keep=True)
        self._between_blocks()
        inputs, outputs = self._graphs.pop(index)
        ends = [ref for ref in outputs if ref in gradients and outputs[ref].requires_grad]
        starts = [ref for ref in inputs if inputs[ref].requires_grad]
        names = self._model.blocks[index].params
        found = torch.autograd.grad(
            [outputs[ref] for ref in ends],
            [*(inputs[ref] for ref in starts), *(self._model.params[name] for name in names)],
            [gradients.pop(ref) for ref in ends],
            materialize_grads=True,
        )
        for ref, gradient in zip(starts, found, strict=False):
            gradients[ref] = gradients[ref] + gradient if ref in gradients else gradient
        self._add(names, found[len(starts) :])

    def _add(self, names: Sequence[str], gradients: Sequence[Tensor]) -> None:
        if names:
            torch._foreach_add_([self._model.gradients[name] for name in names], list(gradients))
