"""`CompiledGraph`, a checked network with its shapes and costs, and its parts.

`p2pnet.graph.compiler` creates it from a spec or from JSON. The JSON is canonical, so that one
digest (the manifest's `spec_digest`) identifies one graph. So a change to any formula needs a
new FORMAT_VERSION. A new key does not if it is omitted at its default value, like a node's
`group`: existing graphs keep their bytes.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from p2pnet.base.keys import sha256
from p2pnet.graph.catalogue.components import (
    ADAPTER,
    COMPONENTS,
    LOCAL_HEAD,
    SOFT_CAP,
    Shape,
    neighbour_of,
)
from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.draft import (
    CHAIN,
    DTYPE,
    DTYPE_BYTES,
    EXPERTS,
    LOCAL,
    OFF,
    TARGET,
    TRAIN,
    USUAL_BATCH,
    Settings,
    TensorSpec,
)

FORMAT_VERSION = 1

# Memory of a hosted VNode beside its tensors: objects, queues and buffers.
VNODE_OVERHEAD_BYTES = 256 << 10
# Micro-batches between forward and backward, for which a VNode keeps activations (1F1B's bound).
IN_FLIGHT_MAX = 8
INPUT_GRADIENTS_KEPT = 4  # steps whose gradients of network inputs a host keeps
PART_GRADIENTS_KEPT = 2  # the same for parts that callers train
SNAPSHOTS_HELD = 3  # states after a cut, which local learning keeps until the next ones are there
# Its `within` is what plain C would unroll pictures into; the kernels that torch ships do not.
_KEEP_NOTHING = ("Conv2d",)
LOADING_SHARE = 8  # of weights that were received: about what that leaves in the heap
_SLOW_FLOPS, _STEP_S_MAX = 5 * 10**9, 300  # a second, on a busy old core; seconds
BY_TOKEN = ("Linear", "TiedLinear")  # the output for a token depends on no other
_USUAL = Settings()


@dataclass(frozen=True, slots=True)
class Node:
    """A component or the loss. Sizes are in bytes; activations and FLOPs are for one sample."""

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


@dataclass(frozen=True, slots=True)
class Optimizer:
    """The optimizer of all VNodes; each has its own optimizer state."""

    type: str
    config: Config


@dataclass(frozen=True, kw_only=True)  # no slots: the cached properties live in __dict__
class CompiledGraph(Settings):
    """A checked network. `nodes` are in topological order, without the loss.

    A *node* computes; a *VNode* is hosted, and named after a node. They are the same, except
    that a tied node is a second entry of the VNode whose weight it shares (its `home`).
    """

    name: str
    inputs: Mapping[str, TensorSpec]
    nodes: tuple[Node, ...]
    loss: Node  # inputs: the output node's id and "y"
    target: TensorSpec  # "y"
    optimizer: Optimizer
    format_version: int = FORMAT_VERSION

    @property
    def output(self) -> str:
        """The id of the node whose output is the network's."""
        return self.loss.inputs[0]

    @cached_property
    def head(self) -> str:
        """The last layer: the output node, or the one before a SoftCap that is always beside it."""
        last = self._by_id[self.output]
        before = self._by_id.get(last.inputs[0], last)
        capped = last.type == SOFT_CAP and last.group and last.group == before.group
        return before.id if capped else last.id

    @property
    def hidden(self) -> str:
        """What the output is a projection of, token by token; "" if it is none."""
        last = self._by_id[self.head]
        by_token = last.type in BY_TOKEN and len(last.output.shape) == 2
        return last.inputs[0] if by_token and last.inputs[0] in self._by_id else ""

    @property
    def kept_optimizer(self) -> Optimizer:
        """The one whose state commits have: with `rounds`, that which applies them."""
        if not self.rounds:
            return self.optimizer
        momentum = self.round_momentum
        nesterov = momentum > 0
        return Optimizer("SGD", {"lr": self.round_rate, "momentum": momentum, "nesterov": nesterov})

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

    def gradient_flows(self, node_id: str, slot: int) -> bool:
        """Whether the node sends a gradient back to its input in this slot."""
        ref = self._by_id[node_id].inputs[slot]
        if _is_blind(self._by_id[node_id]):
            return False
        if ref not in self._by_id:  # a network input, or "y"
            return self.experts == TRAIN and ref != TARGET and self.inputs[ref].dtype == DTYPE
        if self.learning == CHAIN or ref not in self._reached:
            return ref in self._reached
        return self.block(ref) == self.block(node_id) and node_id in self.taught

    def is_frozen(self, vnode: str) -> bool:
        """Whether its state never changes: it is always that after step 0."""
        return not self.trainable or self._by_id[vnode].frozen

    def is_reached(self, node_id: str) -> bool:
        """Whether a training step has a backward pass of the node.

        It ends where nothing that can be trained is left.
        """
        return node_id in self._reached

    def codec_of(self, ref: str) -> str:
        """The codec for a node's output and its gradient; for inputs, the network's."""
        return (self._by_id[ref].codec if ref in self._by_id else "") or self.codec

    def tensor(self, ref: str) -> TensorSpec:
        """The tensor of a node's output, a network input or "y"; KeyError if there is none."""
        if ref in self._by_id:
            return self._by_id[ref].output
        return self.target if ref == TARGET else self.inputs[ref]

    def memory_bytes(self, vnode: str) -> int:
        """The memory that a host needs for a VNode while training with the largest batches.

        That is its state, and once more what a commit stores of it; what is kept of all
        micro-batches between forward and backward; another copy of the weights per step of
        `staleness`; and with `local`, outputs that wait for a slower block. Copies exchange
        gradients: then it has its own sums, those that it adds up for others, and the result.
        """
        home = self._by_id[vnode]
        if not self.trainable:  # one batch at a time, and the cache of one long text
            passing = self._passing_bytes.get(vnode, 0) * self.batch_max
            passing += home.state_bytes // LOADING_SHARE
            if len(self.entries(vnode)) > 1 and self.weights != "float32":
                passing += home.state_bytes  # tied weights: by row, and as they are multiplied
            return home.state_bytes + passing + self.session_bytes(vnode) + VNODE_OVERHEAD_BYTES
        samples = -(-self.batch_max // self.micro_batches)
        in_flight = min(self.micro_batches * (1 + self.staleness), IN_FLIGHT_MAX)
        if self.checked != OFF:
            in_flight = self.micro_batches
        flying = 0
        for entry in self.entries(vnode):
            kept, passing = self._step_bytes(entry)
            if self.checked != OFF:  # hosts that round differently keep all of a step
                kept, passing = self._by_id[entry].activation_bytes, 0
            flying += kept * (in_flight if self.is_reached(entry) else 1) + passing
        stored = (home.state_bytes - home.param_bytes) * 3 // 2  # no gradients; encoding copies it
        stored *= SNAPSHOTS_HELD if self.learning == LOCAL else 1
        stored += 2 * home.param_bytes if self.rounds else 0  # what a round began with, and changed
        stashed = 0 if home.frozen else home.param_bytes * self.staleness
        waiting = self._given_away_bytes(vnode) * self.window if self.learning == LOCAL else 0
        waiting += self._given_back_bytes(vnode) * INPUT_GRADIENTS_KEPT
        waiting += self._parts_given_back.get(vnode, 0) * PART_GRADIENTS_KEPT
        flying = (flying + waiting) * samples
        sums = 2 if self.replicas_max > 1 else 0
        sums += self.lanes if self.is_rounded else 0  # only added up when rounded
        shared = sums * 4 * self.held_values(vnode) * (1 + self.staleness)
        shared += self.session_bytes(vnode)
        return home.state_bytes + stored + stashed + flying + shared + VNODE_OVERHEAD_BYTES

    def _step_bytes(self, node_id: str) -> tuple[int, int]:
        """Bytes per sample that a node's forward leaves for its backward, and that pass meanwhile.

        Between nodes of a block, which are on one host, a tensor is there once, and its gradient
        gone at once. What crosses blocks may come from another host: then each has it, and for a
        while its gradient.
        """
        node, block = self._by_id[node_id], self.block(node_id)
        if node_id == self.loss.id:
            return node.activation_bytes, 0
        taken = {ref: self.tensor(ref) for ref in node.inputs}
        times = 2 if self.is_reached(node_id) else 1  # `activation_bytes` has all gradients
        edges = [*(taken[ref] for ref in node.inputs), node.output]
        counted = sum(it.size_bytes * (times if it.dtype == DTYPE else 1) for it in edges)
        kept = node.output.size_bytes
        if node.type not in _KEEP_NOTHING:
            kept += (node.activation_bytes - counted) // times
        crossing = [ref for ref in taken if ref not in self._by_id or self.block(ref) != block]
        kept += sum(taken[ref].size_bytes for ref in crossing)
        passing = sum(taken[ref].size_bytes for ref in crossing if taken[ref].dtype == DTYPE)
        if any(self.block(end) != block for end, _ in self.consumers(node_id)):
            passing += node.output.size_bytes
        return kept, passing * (times - 1)

    @cached_property
    def _passing_bytes(self) -> dict[str, int]:
        """Bytes per sample of inputs and outputs, which are kept only while a VNode computes.

        The VNodes of a group are on one host, one after another: only the largest counts.
        """
        largest: dict[str, tuple[int, str]] = {}
        for node in (*self.nodes, self.loss):
            size = (node.activation_bytes // 2, self.home(node.id))  # without gradients
            block = self.block(node.id)
            largest[block] = max(size, largest.get(block, size))
        return {vnode: size_bytes for size_bytes, vnode in largest.values()}

    def cache_bytes(self, vnode: str) -> int:
        """What a session keeps for each token."""
        node = self._by_id[vnode]
        kept = COMPONENTS[node.type].cached(node.config) if node.type in COMPONENTS else 0
        return kept * DTYPE_BYTES[DTYPE]

    def session_bytes(self, vnode: str) -> int:
        """What is set aside for one long text, if the network is made for that."""
        longest = self.context if self.trainable else self.context_tokens
        return self.cache_bytes(vnode) * longest + self.fixed_bytes(vnode)

    def fixed_bytes(self, vnode: str) -> int:
        """What a session keeps however long it is; if anything, it cannot go back."""
        node = self._by_id[vnode]
        kept = COMPONENTS[node.type].state(node.config) if node.type in COMPONENTS else 0
        return kept * DTYPE_BYTES[DTYPE]

    def held_values(self, vnode: str) -> int:
        """How many numbers a step leaves for a VNode's optimizer, and its statistics.

        The latter, of batch normalisation, only if it is `copied`: see `Component`.
        """
        node = self._by_id[vnode]
        statistics = 0
        if self.copied and "running_mean" in node.buffers and not node.frozen:
            statistics = 2 * self.micro_batches * math.prod(node.buffers["running_mean"].shape)
        return self.gradient_values(vnode) + statistics

    def gradient_values(self, vnode: str) -> int:
        """How many numbers the gradients of a VNode's parameters have."""
        if self._by_id[vnode].frozen:
            return 0
        return sum(map(math.prod, self._by_id[vnode].param_shapes.values()))

    def _given_away_bytes(self, vnode: str) -> int:
        """Bytes per sample of a VNode's outputs for other blocks."""
        return sum(
            self._by_id[entry].output.size_bytes
            for entry in self.entries(vnode)
            if any(self.block(end) != self.block(entry) for end, _ in self.consumers(entry))
        )

    def _given_back_bytes(self, vnode: str) -> int:
        """Bytes per sample of gradients of network inputs, which wait for the caller."""
        return sum(
            self.inputs[ref].size_bytes
            for entry in self.entries(vnode)
            for slot, ref in enumerate(self._by_id[entry].inputs)
            if ref in self.inputs and self.gradient_flows(entry, slot)
        )

    @cached_property
    def _parts_given_back(self) -> dict[str, int]:
        """Bytes per sample, by VNode, of input gradients of parts that callers can train."""
        found: dict[str, int] = {}
        for part in self.parts.values() if self.experts == TRAIN else ():
            if learns(self, part):
                home = self.home(part.nodes[0])
                taken = (self.tensor(ref) for ref in part.inputs)
                size_bytes = sum(spec.size_bytes for spec in taken if spec.dtype == DTYPE)
                found[home] = found.get(home, 0) + size_bytes
        return found

    @cached_property
    def slow_step_s(self) -> int:
        """How long a slow machine works on a batch: nobody may call a step lost before."""
        work = sum(it.flops_forward + it.flops_backward for it in (*self.nodes, self.loss))
        return min(work * min(self.batch_max, USUAL_BATCH) // _SLOW_FLOPS, _STEP_S_MAX)

    @property
    def part_tokens(self) -> int:
        """The most tokens that it takes at a time; 0 if it does not take sequences."""
        return max(spec.shape[0] if spec.shape else 0 for spec in self.inputs.values())

    @property
    def context_tokens(self) -> int:
        """The length of the longest sequence that it takes, in parts or at once."""
        return self.context or self.part_tokens

    def at_length(self, length: int) -> CompiledGraph:
        """The same network, with the same weights, for sequences of `length` tokens.

        Every input's first dimension (after the batch's) becomes `length`.

        Raises:
            SpecError: it does not take sequences, or not of this length.
        """
        from p2pnet.graph.compiler import at_length

        return at_length(self, length)

    def to_json(self) -> bytes:
        """The canonical form: sorted keys, no spaces, ASCII."""
        return self._json

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of the canonical form: a manifest's `spec_digest`."""
        return sha256(self._json)

    @staticmethod
    def from_json(data: bytes) -> CompiledGraph:
        """See `p2pnet.graph.compiler.from_json`."""
        from p2pnet.graph.compiler import from_json

        return from_json(data)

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
        """With `chain`: the nodes with a backward pass.

        Without frozen ones, and without any that give their inputs no gradient, all have one.
        """
        everything = dict.fromkeys(self._by_id)
        ends = any(_is_blind(node) and node.type != ADAPTER for node in self.nodes)
        if not ends and (self.experts == TRAIN or not any(node.frozen for node in self.nodes)):
            return everything
        begins = {self.loss.id: None}
        if self.experts == TRAIN:
            begins |= {name: None for name, spec in self.inputs.items() if spec.dtype == DTYPE}
        for node in self.nodes:
            home = self._by_id[self.home(node.id)]
            learns = not home.frozen and (home.param_shapes or home.buffers)
            follows = not _is_blind(node) and any(ref in begins for ref in node.inputs)
            if learns or neighbour_of(node.type) or follows:
                begins[node.id] = None
        if not ends:
            return begins
        reached = {self.loss.id: None}
        for node in reversed(self.nodes):
            takers = (taker for taker, _ in self.consumers(node.id))
            is_asked = any(it in reached and not _is_blind(self._by_id[it]) for it in takers)
            if node.id in begins and (is_asked or self.takes_target(node.id)):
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
    def parts(self) -> Mapping[str, GraphPart]:
        """The parts that can be called by themselves, by name; see `parts_of`."""
        return parts_of(self)

    @cached_property
    def by_length(self) -> dict[int, CompiledGraph]:
        """The cache of `p2pnet.graph.compiler.at_length`."""
        return {}

    @cached_property
    def _json(self) -> bytes:
        # Keys that were added later are omitted at their defaults, so that the bytes of
        # existing networks do not change.
        top = dataclasses.asdict(self)
        for key in LATER_SETTINGS:
            if top[key] == getattr(_USUAL, key):
                del top[key]
        for node in (*top["nodes"], top["loss"]):
            for key in _LATER_KEYS:
                if not node[key]:
                    del node[key]
            for key, usual in _LATER_CONFIG.items():
                if node["config"].get(key) == usual:
                    del node["config"][key]
        return json.dumps(top, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


LATER_SETTINGS = (
    "batch_max", "clip_norm", "staleness", "replicas", "codec", "experts", "lanes", "exchange",
    "checked", "trusted", "may_train", "may_infer", "trainable", "context", "weights", "tokenizer",
    "may_export", "keep", "rounds", "round_rate", "round_momentum",
    "round_warmup", "round_check",
)  # fmt: skip
_LATER_KEYS = ("group", "tied", "codec", "buffers", "frozen")
_LATER_CONFIG = {
    "class_dim": 1, "weight": (), "ignore_index": IGNORED, "scale": 0.0, "mask": "where",
    "padding_idx": -1, "turned": 0, "gated": False, "sinks": False,
    "ahead": False, "distances": 0,
}  # fmt: skip


def _is_blind(node: Node) -> bool:
    """Whether it gives its inputs no gradient."""
    return node.type in COMPONENTS and COMPONENTS[node.type].blind


# Parts: nodes and groups that callers can use by themselves (`PartRequest`), if the owner allows it
# (`Settings.experts`). All nodes of a part live on one host.


@dataclass(frozen=True, slots=True)
class GraphPart:
    """A node or a group. `name` is its id; `nodes` are in topological order, without losses.

    `inputs` come from outside the part, each once, in order of first use. `outputs` are the
    nodes whose output is used outside, or is the network's.
    """

    name: str
    nodes: tuple[str, ...]
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]

    def taken(self, *, backward: bool) -> tuple[str, ...]:
        """The tensors of a call: the inputs and, for a backward, the gradients of the outputs."""
        return (*self.inputs, *self.outputs) if backward else self.inputs


def parts_of(graph: CompiledGraph) -> dict[str, GraphPart]:
    """All parts by name, in topological order of their first nodes.

    If a group and a node have the same name, only the group is a part. Nodes that another
    system computes, and groups with such nodes, are not parts: they can be called there.
    """
    members: dict[str, list[str]] = {}
    groups = {node.group for node in graph.nodes if node.group}
    elsewhere = [node for node in graph.nodes if neighbour_of(node.type)]
    for node in graph.nodes:
        if graph.takes_target(node.id):
            continue
        if node.id not in groups:
            members[node.id] = [node.id]
        if node.group:
            members.setdefault(node.group, []).append(node.id)
    for node in elsewhere:
        members.pop(node.id, None)
        members.pop(node.group, None)
    return {name: _part(graph, name, nodes) for name, nodes in members.items()}


def _part(graph: CompiledGraph, name: str, nodes: list[str]) -> GraphPart:
    own = dict.fromkeys(nodes)
    taken = [ref for node in nodes for ref in graph.node(node).inputs if ref not in own]
    return GraphPart(
        name,
        tuple(nodes),
        tuple(dict.fromkeys(taken)),
        tuple(node for node in nodes if node == graph.output or _is_taken(graph, node, own)),
    )


def _is_taken(graph: CompiledGraph, node: str, own: dict[str, None]) -> bool:
    takers = (taker for taker, _ in graph.consumers(node))
    return any(taker not in own and not graph.takes_target(taker) for taker in takers)


def is_whole(graph: CompiledGraph, part: GraphPart) -> bool:
    """Whether the part is the whole network, except for the loss and heads."""
    everything = [node.id for node in graph.nodes if not graph.takes_target(node.id)]
    return list(part.nodes) == everything


def learns(graph: CompiledGraph, part: GraphPart) -> bool:
    """Whether the part has weights that can be trained."""
    homes = (graph.node(graph.home(node)) for node in part.nodes)
    return any(home.param_shapes and not home.frozen for home in homes)


def allows(graph: CompiledGraph, use: str) -> bool:
    """Whether the owner allows a use of single parts, one of `EXPERTS`."""
    return EXPERTS.index(graph.experts) >= EXPERTS.index(use)
