"""`CompiledGraph`: a validated network with its shapes, costs and callable subgraphs.

`p2pnet.graph.compiler` creates it from a spec or from JSON. The JSON is canonical, so that one
digest (the manifest's `spec_digest`) identifies one graph. Changing any cost formula therefore
needs a new FORMAT_VERSION. A new key does not, if it is omitted at its default value like a node's
`group`: existing graphs keep their bytes.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, wraps
from typing import Any, TypeVar

from p2pnet.base.keys import sha256
from p2pnet.graph.catalogue.components import (
    ADAPTER,
    COMPONENTS,
    LOCAL_HEAD,
    SOFT_CAP,
    neighbour_of,
)
from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED, find_optimizer
from p2pnet.graph.catalogue.operator_graphs import (
    OPERATOR_GRAPH,
    OPERATOR_LOSS,
    mixes_samples,
    program_of,
)
from p2pnet.graph.catalogue.shapes import Shape, as_int
from p2pnet.graph.settings import (
    CHAIN,
    DTYPE,
    DTYPE_BYTES,
    EXPERTS,
    TARGET,
    TRAIN,
    USUAL_BATCH,
    Settings,
    TensorSpec,
)

T = TypeVar("T")

FORMAT_VERSION = 1

INPUT_GRADIENTS_KEPT = 4  # steps for which a host keeps the gradients of network inputs
PART_GRADIENTS_KEPT = 2  # the same for subgraphs that callers train
_SLOW_FLOPS, _STEP_S_MAX = 5 * 10**9, 300  # FLOP/s of a busy old core; seconds
BY_TOKEN = ("Linear", "TiedLinear")  # each token's output depends only on that token


@dataclass(frozen=True, slots=True)
class Node:
    """A layer or the loss. Sizes are in bytes; activations and FLOPs are per sample."""

    id: str
    type: str
    config: Config  # every key, defaults filled in
    inputs: tuple[str, ...]  # by slot: ids of nodes, names of network inputs, "y"
    output: TensorSpec
    param_shapes: Mapping[str, Shape]  # by torch's names, in torch's order
    param_bytes: int
    state_bytes: int  # parameters, gradients, buffers and optimizer state
    activation_bytes: int  # inputs, output and intermediate values, with gradients
    flops_forward: int
    flops_backward: int
    group: str = ""  # all VNodes of one group live on one host
    tied: str = ""  # the Embedding whose weight it shares; it belongs to that VNode
    codec: str = ""  # for its output on the wire; "": the network's
    buffers: Mapping[str, TensorSpec] = field(default_factory=dict)  # by torch's names
    frozen: bool = False  # its weights and buffers never change
    in_int8: tuple[str, ...] = ()  # the matrices that an int4 network has in int8

    @property
    def int8_values(self) -> int:
        """The number of values in the matrices `in_int8`."""
        return sum(math.prod(self.param_shapes[name]) for name in self.in_int8)


@dataclass(frozen=True, slots=True)
class ParameterGroup:
    """Parameters, named VNODE.NAME, that have other settings than their optimizer."""

    params: tuple[str, ...]
    config: Config
    trainable: bool = True  # if not they never change, though their node's buffers may


@dataclass(frozen=True)  # no slots, for the cached property
class Optimizer:
    """The optimizer of all VNodes; each has its own optimizer state."""

    type: str
    config: Config
    groups: tuple[ParameterGroup, ...] = ()

    @cached_property
    def copies(self) -> int:
        """The most tensors of a parameter's size in its optimizer state."""
        configs = (self.config, *(group.config for group in self.groups if group.trainable))
        return max(map(find_optimizer(self.type).copies, configs))


@dataclass(frozen=True, kw_only=True)  # no slots: the cached properties live in __dict__
class CompiledGraph(Settings):
    """A validated network. `nodes` are in topological order, without the loss.

    A *node* is a unit of computation; a *VNode* is a unit of hosting, named after a node. They are
    the same, except that a weight-tied node is a second entry point of the VNode whose weight it
    shares (its `home`).

    Attributes:
        training_version, needs: labels by which releases before 0.7.0 chose their rules of
            training. They are kept since a stored network's id hashes them; only audits read them.
            New networks have none, and graphs that differ only in them are equal.
    """

    name: str
    inputs: Mapping[str, TensorSpec]
    nodes: tuple[Node, ...]
    loss: Node  # inputs: the output node's id and "y"
    target: TensorSpec  # "y"
    optimizer: Optimizer
    format_version: int = FORMAT_VERSION
    training_version: int = field(default=1, compare=False)
    needs: str = field(default="", compare=False)

    @property
    def output(self) -> str:
        """The id of the node whose output is the network's."""
        return self.loss.inputs[0]

    @cached_property
    def head(self) -> str:
        """The last layer: the output node, or the one before a SoftCap in the same group."""
        last = self._by_id[self.output]
        before = self._by_id.get(last.inputs[0], last)
        capped = last.type == SOFT_CAP and last.group and last.group == before.group
        return before.id if capped else last.id

    @property
    def hidden(self) -> str:
        """The node with the final hidden states, which the head projects per token; "" if none."""
        last = self._by_id[self.head]
        by_token = last.type in BY_TOKEN and len(last.output.shape) == 2
        return last.inputs[0] if by_token and last.inputs[0] in self._by_id else ""

    @property
    def class_dim(self) -> int:
        """The output's dimension with the target's classes: 1 or -1; 0 if it has none."""
        return as_int(self.loss.config.get("class_dim", 0))

    @cached_property
    def ignores_target(self) -> bool:
        """Whether its loss needs only the output, as when a model computes its own."""
        return self.loss.type == OPERATOR_LOSS and not program_of(self.loss.config).uses(1)

    @cached_property
    def mixes_samples(self) -> bool:
        """Whether an operator graph may let a batch's samples affect each other's outputs."""
        return any(mixes_samples(node.config) for node in self.nodes)

    @property
    def has_usual_schedule(self) -> bool:
        """Whether its jobs warm up and decay by default."""
        return self.rounds > 0 and self.is_packed

    @property
    def has_gradient_rounds(self) -> bool:
        """Whether its rounds may have one step, in which the peers only compute gradients."""
        if not self.is_packed or self.optimizer.type != "AdamW" or self.optimizer.groups:
            return False
        if self.plans_steps:  # only an adapter's gradient is small enough for every step
            return any(node.frozen for node in self.nodes)
        return self.rounds == 1

    def vnodes(self) -> tuple[str, ...]:
        """The ids of all VNodes, in topological order, then the loss."""
        return (*(node.id for node in self.nodes if not node.tied), self.loss.id)

    def node(self, node_id: str) -> Node:
        """The node or loss with this id; KeyError if there is none."""
        return self._by_id[node_id]

    def home(self, node_id: str) -> str:
        """The VNode that the node belongs to; KeyError if there is no such node."""
        return self._by_id[node_id].tied or node_id

    def entries(self, vnode: str) -> tuple[str, ...]:
        """The nodes of a VNode: the one it is named after, then those tied to it, in order."""
        return self._entries[vnode]

    def consumers(self, ref: str) -> tuple[tuple[str, int], ...]:
        """The consumers of a node's output, a network input or "y": (node, slot).

        In topological order, the loss last: torch's autograd engine visits them in reverse.
        """
        return self._consumers.get(ref, ())

    def takes_target(self, node_id: str) -> bool:
        """Whether the backward pass begins at this node: the loss, or a block's head."""
        return node_id == self.loss.id or self._by_id[node_id].type == LOCAL_HEAD

    def block(self, node_id: str) -> str:
        """The name of the node's block; with `local`, no gradient leaves it."""
        node = self._by_id[node_id]
        return node.group or node.tied or node.id

    def leaves_block(self, node_id: str) -> bool:
        """Whether another block takes the node's output."""
        return any(self.block(end) != self.block(node_id) for end, _ in self.consumers(node_id))

    def gradient_flows(self, node_id: str, slot: int) -> bool:
        """Whether the node sends a gradient back to its input in this slot."""
        ref = self._by_id[node_id].inputs[slot]
        if _stops_gradient(self._by_id[node_id]):
            return False
        if ref not in self._by_id:  # a network input, or "y"
            return self.experts == TRAIN and ref != TARGET and self.inputs[ref].dtype == DTYPE
        if self.learning == CHAIN or ref not in self._reached:
            return ref in self._reached
        return self.block(ref) == self.block(node_id) and node_id in self.taught

    def is_frozen(self, vnode: str) -> bool:
        """Whether a VNode's state never changes from that of step 0."""
        return not self.trainable or self._by_id[vnode].frozen

    def is_reached(self, node_id: str) -> bool:
        """Whether the backward pass reaches a node; it stops where nothing trainable remains."""
        return node_id in self._reached

    def codec_of(self, ref: str) -> str:
        """The codec for a node's output and its gradient; for inputs, the network's."""
        return (self._by_id[ref].codec if ref in self._by_id else "") or self.codec

    def tensor(self, ref: str) -> TensorSpec:
        """The tensor of a node's output, a network input or "y"; KeyError if there is none."""
        if ref in self._by_id:
            return self._by_id[ref].output
        return self.target if ref == TARGET else self.inputs[ref]

    def taken_dtype(self, name: str) -> str:
        """The dtype in which its module takes an input or "y". Small integers travel as int64."""
        return next(iter(self.dtypes_of(name)), self.tensor(name).dtype)

    def cache_bytes(self, vnode: str) -> int:
        """The size of a VNode's KV cache per token."""
        node = self._by_id[vnode]
        kept = COMPONENTS[node.type].cached(node.config) if node.type in COMPONENTS else 0
        return kept * DTYPE_BYTES[DTYPE]

    def fixed_bytes(self, vnode: str) -> int:
        """The size of a session's recurrent state; a session that has any cannot be rewound."""
        node = self._by_id[vnode]
        kept = COMPONENTS[node.type].state(node.config) if node.type in COMPONENTS else 0
        return kept * DTYPE_BYTES[DTYPE]

    def session_bytes(self, vnodes: Iterable[str], tokens: int) -> int:
        """What these VNodes keep of a session of that length."""
        return sum(self.cache_bytes(vnode) * tokens + self.fixed_bytes(vnode) for vnode in vnodes)

    def weight_bytes(self, vnode: str) -> int:
        """The size of a VNode's state in memory, in a network whose frozen weights stay quantized.

        Inference holds tied quantized weights in two layouts: for lookup and for matmul.
        """
        is_quantized = self.weights != "float32" and self.is_frozen(vnode)
        return self.node(vnode).state_bytes * (1 + (is_quantized and len(self.entries(vnode)) > 1))

    def held_values(self, vnode: str) -> int:
        """How many values a step holds for a VNode's optimizer: gradients and statistics.

        Batch normalization statistics count only if the network is `copied`: see `Component`.
        """
        node = self._by_id[vnode]
        statistics = 0
        if self.copied and node.type == OPERATOR_GRAPH and not node.frozen:
            statistics = program_of(node.config).updated_values
        elif self.copied and "running_mean" in node.buffers and not node.frozen:
            statistics = 2 * self.micro_batches * math.prod(node.buffers["running_mean"].shape)
        return self.gradient_values(vnode) + statistics

    def gradient_values(self, vnode: str) -> int:
        """The number of values in the gradients of a VNode's parameters."""
        if self._by_id[vnode].frozen:
            return 0
        return sum(map(math.prod, self._by_id[vnode].param_shapes.values()))

    @cached_property
    def slow_step_s(self) -> int:
        """How long a slow machine takes for a batch; no step may time out sooner."""
        work = sum(node.flops_forward + node.flops_backward for node in (*self.nodes, self.loss))
        return min(work * min(self.batch_max, USUAL_BATCH) // _SLOW_FLOPS, _STEP_S_MAX)

    @property
    def part_tokens(self) -> int:
        """The most tokens in one prompt chunk; 0 if the network does not take sequences."""
        return max(spec.shape[0] if spec.shape else 0 for spec in self.inputs.values())

    @property
    def context_tokens(self) -> int:
        """The context length: the longest sequence, whether in chunks or at once."""
        return self.context or self.part_tokens

    @cached_property
    def is_frozen_sequence_model(self) -> bool:
        """Whether it has a context, and no weights that are trained except those of adapters."""
        trained = (node for node in self.nodes if node.param_shapes and not node.tied)
        types = {node.type for node in trained if not self.is_frozen(node.id)}
        return self.context > 0 and (not self.trainable or types == {ADAPTER})

    def to_json(self) -> bytes:
        """The canonical form: sorted keys, no spaces, ASCII."""
        return self._json

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of the canonical form: a manifest's `spec_digest`."""
        return sha256(self._json)

    @cached_property
    def _by_id(self) -> dict[str, Node]:
        return {node.id: node for node in (*self.nodes, self.loss)}

    @cached_property
    def _entries(self) -> dict[str, tuple[str, ...]]:
        entries = {vnode: [vnode] for vnode in self.vnodes()}
        for node in self.nodes:
            if node.tied:
                entries[node.tied].append(node.id)
        return {vnode: tuple(nodes) for vnode, nodes in entries.items()}

    @cached_property
    def _consumers(self) -> dict[str, tuple[tuple[str, int], ...]]:
        edges: dict[str, list[tuple[str, int]]] = {}
        for node in (*self.nodes, self.loss):
            for slot, ref in enumerate(node.inputs):
                edges.setdefault(ref, []).append((node.id, slot))
        return {ref: tuple(ends) for ref, ends in edges.items()}

    @cached_property
    def _reached(self) -> dict[str, None]:
        """With `chain`: the nodes that have a backward pass.

        That is all of them, unless some are frozen or stop the gradient.
        """
        ends = any(_stops_gradient(node) and node.type != ADAPTER for node in self.nodes)
        if not ends and (self.experts == TRAIN or not any(node.frozen for node in self.nodes)):
            return dict.fromkeys(self._by_id)
        begins = {self.loss.id: None}
        if self.experts == TRAIN:
            begins |= {name: None for name, spec in self.inputs.items() if spec.dtype == DTYPE}
        for node in self.nodes:
            home = self._by_id[self.home(node.id)]
            learns = not home.frozen and (home.param_shapes or home.buffers)
            follows = not _stops_gradient(node) and any(ref in begins for ref in node.inputs)
            if learns or neighbour_of(node.type) or follows:
                begins[node.id] = None
        if not ends:
            return begins
        reached = {self.loss.id: None}
        for node in reversed(self.nodes):
            takers = (self._by_id[taker] for taker, _ in self.consumers(node.id))
            gets_gradient = any(n.id in reached and not _stops_gradient(n) for n in takers)
            if node.id in begins and (gets_gradient or self.takes_target(node.id)):
                reached[node.id] = None
        return reached

    @cached_property
    def taught(self) -> dict[str, None]:
        """With `local`: the nodes that get a gradient from their own block."""
        taught: dict[str, None] = {}
        for node in (self.loss, *reversed(self.nodes)):
            ends = (end for end, _ in self.consumers(node.id) if end in taught)
            if self.takes_target(node.id) or self.block(node.id) in map(self.block, ends):
                taught[node.id] = None
        return taught

    @cached_property
    def parts(self) -> Mapping[str, Subgraph]:
        """The subgraphs that can be called on their own, by name; see `parts_of`."""
        return parts_of(self)

    @cached_property
    def by_length(self) -> dict[int, CompiledGraph]:
        """The cache of `p2pnet.graph.compiler.at_length`."""
        return {}

    @cached_property
    def computed(self) -> dict[object, Any]:
        """The cache of `per_graph`."""
        return {}

    @cached_property
    def _json(self) -> bytes:
        # Keys that were added later are omitted at their defaults, so that the bytes of
        # existing networks do not change.
        top = dataclasses.asdict(self)
        for setting in (*dataclasses.fields(Settings), *EARLIER_LABELS):
            if setting.name not in FIRST_SETTINGS and top[setting.name] == setting.default:
                del top[setting.name]
        if not self.optimizer.groups:
            del top["optimizer"]["groups"]
        for node in (*top["nodes"], top["loss"]):
            for key in _LATER_KEYS:
                if not node[key]:
                    del node[key]
            for key, default in _LATER_CONFIG.items():
                if node["config"].get(key) == default:
                    del node["config"][key]
        return json.dumps(top, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


EARLIER_LABELS = tuple(key for key in dataclasses.fields(CompiledGraph) if not key.compare)
FIRST_SETTINGS = ("learning", "seed", "micro_batches", "cut_every")
_LATER_KEYS = ("group", "tied", "codec", "buffers", "frozen", "in_int8")
_LATER_CONFIG = {
    "class_dim": 1, "weight": (), "ignore_index": IGNORED, "scale": 0.0, "mask": "where",
    "padding_idx": -1, "turned": 0, "gated": False, "sinks": False,
    "ahead": False, "distances": 0, "skipped": (),
}  # fmt: skip


def per_graph(compute: Callable[[CompiledGraph], T]) -> Callable[[CompiledGraph], T]:
    """Caches a function's result in the graph that it takes."""

    @wraps(compute)
    def cached(graph: CompiledGraph) -> T:
        if compute not in graph.computed:
            graph.computed[compute] = compute(graph)
        found: T = graph.computed[compute]
        return found

    return cached


def _stops_gradient(node: Node) -> bool:
    """Whether a node stops the gradient: it passes none to its inputs."""
    return node.type in COMPONENTS and COMPONENTS[node.type].stops_gradient


# Subgraphs are single nodes or groups that callers can run on their own (`SubgraphRequest`), if the
# owner allows it (`Settings.experts`). All nodes of a subgraph are on one host.


@dataclass(frozen=True, slots=True)
class Subgraph:
    """A callable subgraph: one node or one group, named by its id.

    `nodes` are in topological order, without losses. `inputs` come from outside the part, each
    once, in order of first use. `outputs` are the nodes whose output is used outside, or is the
    network's.
    """

    name: str
    nodes: tuple[str, ...]
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]

    def taken(self, *, backward: bool) -> tuple[str, ...]:
        """The tensors of a call: the inputs and, for a backward, the gradients of the outputs."""
        return (*self.inputs, *self.outputs) if backward else self.inputs


def parts_of(graph: CompiledGraph) -> dict[str, Subgraph]:
    """All parts by name, in topological order of their first nodes.

    If a group and a node have the same name, only the group is a part. Nodes computed by an
    external system, and groups that contain them, are not parts: they can be called on that system.
    """
    members: dict[str, list[str]] = {}
    groups = {node.group for node in graph.nodes if node.group}
    for node in graph.nodes:
        if graph.takes_target(node.id):
            continue
        if node.id not in groups:
            members[node.id] = [node.id]
        if node.group:
            members.setdefault(node.group, []).append(node.id)
    for node in graph.nodes:
        if neighbour_of(node.type):
            members.pop(node.id, None)
            members.pop(node.group, None)
    return {name: _part(graph, name, nodes) for name, nodes in members.items()}


def _part(graph: CompiledGraph, name: str, nodes: list[str]) -> Subgraph:
    own = dict.fromkeys(nodes)

    def is_output(node: str) -> bool:
        outside = (end for end, _ in graph.consumers(node) if end not in own)
        return node == graph.output or not all(map(graph.takes_target, outside))

    inputs = [ref for node in nodes for ref in graph.node(node).inputs if ref not in own]
    outputs = tuple(filter(is_output, nodes))
    return Subgraph(name, tuple(nodes), tuple(dict.fromkeys(inputs)), outputs)


def is_whole(graph: CompiledGraph, part: Subgraph) -> bool:
    """Whether the part is the whole network, except for the loss and heads."""
    everything = [node.id for node in graph.nodes if not graph.takes_target(node.id)]
    return list(part.nodes) == everything


def learns(graph: CompiledGraph, part: Subgraph) -> bool:
    """Whether the part has weights that can be trained."""
    homes = (graph.node(graph.home(node)) for node in part.nodes)
    return any(home.param_shapes and not home.frozen for home in homes)


def allows(graph: CompiledGraph, use: str) -> bool:
    """Whether the owner allows this use of parts, one of `EXPERTS`."""
    return EXPERTS.index(graph.experts) >= EXPERTS.index(use)
