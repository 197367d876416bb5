"""A network's spec before it is compiled; checks settings, names and references, sorts nodes."""

from __future__ import annotations

import difflib
import heapq
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import LOCAL_HEAD, Shape, show
from p2pnet.graph.catalogue.config import DIMS_MAX, LENGTH_MAX
from p2pnet.records.access import ANYONE, Access, check_authorities

NODES_MAX = 10_000
INPUTS_MAX = 64
NODE_BYTES_MAX = 1 << 50
CONTEXT_MAX = 1 << 24  # tokens
# The forms of weights that are not trained, with bits for each number; groups of int4 have a scale
# each.
WEIGHTS = {"float32": 32, "bfloat16": 16, "int8": 8, "int4": 5}
SNAPSHOT_EVERY = 20  # steps
SNAPSHOT_EVERY_MAX = 10_000
ROUND_STEPS = 30
KEEP_MIN, KEEP_MAX = 2, 16  # commits
SEED_MAX = 2**63 - 1
MICRO_BATCHES_MAX = 64
BATCH_MAX = 1024  # samples
USUAL_BATCH = 32  # that most networks are trained with
STALENESS_MAX = 8  # steps
REPLICAS_MAX = 16
AUTO = 0  # replicas: as many as make a step faster
CHAIN, LOCAL = "chain", "local"
CODECS = ("auto", "raw", "zstd", "fp16", "int8")
EXCHANGES = ("raw", "fp16", "int8")
# Which steps other copies compute again, before they count: none, some at random, or all.
REPEATED_MIN = 0.02  # of steps, at random, beside the one between two cuts
UNITS_REPEATED_MIN = 0.05  # of what peers train in rounds
OFF, SOME, ALL = CHECKS = ("off", "auto", "all")
# What callers may do with a network's parts; each includes those before it.
CLOSED, FORWARD, GRADIENTS, TRAIN = EXPERTS = ("closed", "forward", "gradients", "train")
# Steps in progress at a time: one is applied while the next is fed.
CHAIN_WINDOW, LOCAL_WINDOW = 2, 32
TARGET = "y"  # the name of the loss's second input
DTYPE = "float32"  # for everything except tokens and class targets
WHOLE_DTYPE = "int64"  # for those
DTYPE_BYTES = {"float32": 4, "int64": 8}

_DATASET = re.compile("[0-9a-f]{32}")
_ID = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,63}")  # never "." or ".."


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """A tensor's dtype and its shape for one sample (without the batch dimension)."""

    shape: Shape
    dtype: str = DTYPE

    @property
    def size_bytes(self) -> int:
        """Size of one sample."""
        return math.prod(self.shape) * DTYPE_BYTES[self.dtype]


@dataclass(frozen=True, slots=True)
class Draft:
    """A node of a spec: its config as written, with all inputs named."""

    id: str
    type: str
    config: Mapping[str, object]
    inputs: tuple[str, ...]
    group: str = ""  # nodes of one group live on one host; "": any host
    tied: str = ""  # the Embedding whose weight it shares
    codec: str = ""  # for its output on the wire; "": the network's
    frozen: bool = False  # its weights never change


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """How a network is trained.

    Attributes:
        learning: "chain": ordinary backpropagation from one loss; "local": every block
            has its own head.
        micro_batches: the number of micro-batches per batch, 1 to 64.
        lanes: into how many groups they are divided, each of which another copy can compute.
        cut_every: steps between two commits.
        keep: how many commits the network can return to, the last one included.
        batch_max: the largest batch, in samples, for which hosts reserve memory.
        clip_norm: the limit of the gradients' global norm; 0: no clipping.
        staleness: how many steps old the weights of a forward pass are.
        replicas: the number of hosts with a copy of each VNode; 0 ("auto"): as many as make a step
            faster.
        codec: for tensors on the wire.
        exchange: for the sums of gradients that copies send each other; also rounds where there are
            no copies, so that the result does not depend on their number.
        checked: which steps other copies compute again before they count.
        trusted: authorities whose registered hosts are checked less: peer ids, sorted, with spaces.
        experts: what callers may do with the network and its parts: nothing ("closed"), get
            outputs ("forward"), also gradients of the inputs ("gradients"), or train it with
            gradients of its output ("train").
        may_train, may_infer, may_export: who may do that; see `p2pnet.records.access`.
        trainable: false: the weights stay as they are, so hosts need memory for nothing else.
        context: the longest sequence that the network takes in parts (see `Sessions`), each as
            long as its inputs at most; 0: as long as its inputs.
        weights: how those that are not trained are sent, and kept by a network that is not trained
            at all: see WEIGHTS.
        tokenizer: the id of the dataset with the files of its tokenizer; "": it reads bytes.
        rounds: how many steps each peer trains alone before all share what has changed; 0: they
            share each step.
        round_rate, round_momentum: of the optimizer that applies what a round has changed.
        round_warmup: steps in which each peer's optimizer gets going in a round: its rate rises,
            and Adam's momentum is of about half as many; 0: it is at once as the spec says.
        round_check: whose work of a round others repeat, instead of `checked`.
    """

    learning: str = CHAIN
    seed: int = 0
    micro_batches: int = 1
    lanes: int = 1
    cut_every: int = SNAPSHOT_EVERY
    keep: int = KEEP_MIN
    batch_max: int = BATCH_MAX
    clip_norm: float = 0.0
    staleness: int = 0
    replicas: int = 1
    codec: str = CODECS[0]
    experts: str = FORWARD
    exchange: str = EXCHANGES[0]
    checked: str = OFF
    trusted: str = ""
    may_train: str = ANYONE
    may_infer: str = ANYONE
    may_export: str = ANYONE
    trainable: bool = True
    context: int = 0
    weights: str = "float32"
    tokenizer: str = ""
    rounds: int = 0
    round_rate: float = 1.0
    round_momentum: float = 0.8
    round_warmup: int = 0
    round_check: str = OFF

    @property
    def copied(self) -> bool:
        """Whether several hosts may compute a step, or hold its result."""
        return self.lanes > 1 or self.replicas != 1 or self.is_rounded

    @property
    def in_rows(self) -> bool:
        """Whether each copy of the network has hosts of its own, and can compute a step alone."""
        return self.lanes > 1 or self.checked != OFF

    @property
    def check_mode(self) -> str:
        """What others repeat: `checked`, or `round_check`."""
        return self.round_check if self.rounds else self.checked

    @property
    def repeated(self) -> float:
        """The share of steps that are computed again to check them, at least."""
        if self.rounds and self.check_mode == SOME:
            return UNITS_REPEATED_MIN
        if self.check_mode != SOME:
            return float(self.check_mode == ALL)
        return 1 - (1 - 1 / self.cut_every) * (1 - REPEATED_MIN)

    @property
    def is_rounded(self) -> bool:
        """Whether sums of gradients are rounded."""
        return self.exchange != EXCHANGES[0]

    @property
    def access(self) -> Access:
        """Who may use the network, unless its log says otherwise."""
        return Access(self.may_train, self.may_infer, self.may_export)

    @property
    def replicas_max(self) -> int:
        """The most copies that a VNode may have."""
        return min(self.lanes, REPLICAS_MAX) if self.replicas == AUTO else self.replicas

    @property
    def window(self) -> int:
        """How many steps may be in progress at a time."""
        if self.learning == LOCAL:
            return min(LOCAL_WINDOW, self.cut_every)  # hosts keep the states of two cuts
        return CHAIN_WINDOW + self.staleness

    def why_frozen(self, name: str) -> str:
        """Why nobody can train network `name`; "" if it can be trained."""
        if self.trainable:
            return ""
        return (
            f"{name} cannot be trained, as it was submitted with trainable: false: train an "
            "adapter beside it (`p2pnet train --adapter r=8`)"
        )

    def check(self) -> None:
        """Raises SpecError if a setting is out of range, or conflicts with another."""
        if self.learning not in (CHAIN, LOCAL):
            raise SpecError(f"learning must be chain or local, not {self.learning[:64]!r}")
        for name, low, high, unit in _RANGES:
            value = getattr(self, name)
            if type(value) is not int or not low <= value <= high:
                raise SpecError(f"{name} must be {unit}, {low} to {high}, not {value!r}")
        if type(self.replicas) is not int or not AUTO <= self.replicas <= REPLICAS_MAX:
            raise SpecError(
                f"replicas must be a number of hosts, 1 to {REPLICAS_MAX}, or auto, "
                f"not {self.replicas!r}"
            )
        if type(self.clip_norm) is not float or not 0 <= self.clip_norm < math.inf:
            raise SpecError(f"clip_norm must be a number of at least 0, not {self.clip_norm!r}")
        for name, chosen, choices in (
            ("codec", self.codec, CODECS),
            ("exchange", self.exchange, EXCHANGES),
            ("experts", self.experts, EXPERTS),
            ("check", self.check_mode, CHECKS),
            ("weights", self.weights, WEIGHTS),
        ):
            if chosen not in choices:
                raise SpecError(f"{name} must be one of {', '.join(choices)}, not {chosen[:64]!r}")
        self.access.check()
        check_authorities(self.trusted)
        if self.micro_batches % self.lanes:
            raise SpecError(
                f"micro_batches={self.micro_batches} cannot be divided into lanes={self.lanes} of "
                "the same size"
            )
        if self.batch_max < self.micro_batches:
            raise SpecError(
                f"batch_max={self.batch_max} samples cannot be split into "
                f"micro_batches={self.micro_batches}"
            )
        for name in ("clip_norm", "staleness"):
            if self.learning != CHAIN and getattr(self, name):
                raise SpecError(
                    f"{name} needs learning: chain, as local learning has no global step"
                )
        if self.checked != OFF and self.replicas_max < 2:
            raise SpecError("check needs another copy that computes steps again: replicas: 2")
        if self.checked != OFF and self.staleness:
            raise SpecError("check needs a staleness of 0")
        plain = self.learning == CHAIN and self.experts != TRAIN
        needing = ("lanes above 1", self.lanes > 1), ("exchange", self.is_rounded)
        for name, is_set in (*needing, ("check", self.checked != OFF)):
            if is_set and not plain:
                raise SpecError(f"{name} needs learning: chain, and no experts: train")
        if 1 < self.lanes < self.replicas:
            raise SpecError(
                f"replicas={self.replicas} hosts cannot share lanes={self.lanes}: use as many lanes"
            )
        if self.learning != CHAIN and self.replicas != 1:
            raise SpecError("replicas above 1 need learning: chain")
        if type(self.trainable) is not bool:
            raise SpecError(f"trainable must be true or false, not {self.trainable!r}")
        if not self.trainable and ((self.copied and self.replicas == 1) or self.experts == TRAIN):
            raise SpecError("trainable: false needs lanes: 1, exchange: raw and no experts: train")
        if self.tokenizer and not _DATASET.fullmatch(self.tokenizer):
            raise SpecError(f"tokenizer must be the id of a dataset, not {self.tokenizer[:80]!r}")
        if self.experts == TRAIN and (self.learning != CHAIN or self.staleness):
            raise SpecError("experts: train needs learning: chain and a staleness of 0")
        self._check_rounds()

    def _check_rounds(self) -> None:
        if type(self.round_rate) is not float or not 0 < self.round_rate < math.inf:
            raise SpecError(f"rounds: rate must be a number above 0, not {self.round_rate!r}")
        if type(self.round_momentum) is not float or not 0 <= self.round_momentum < 1:
            raise SpecError(
                f"rounds: momentum must be at least 0 and below 1, not {self.round_momentum!r}"
            )
        if type(self.round_warmup) is not int or not 0 <= self.round_warmup <= self.rounds:
            raise SpecError(
                f"rounds: warmup must be 0 to the {self.rounds} steps of a round, not "
                f"{self.round_warmup!r}"
            )
        if not self.rounds:
            return
        for said, is_so, why in (
            ("learning: local", self.learning != CHAIN, "each trainer has the whole network"),
            ("staleness", self.staleness, "a trainer waits for nobody between two steps"),
            ("experts: train", self.experts == TRAIN, "nobody else can train it meanwhile"),
            ("lanes, replicas or exchange", self.copied, "every peer that takes part is a copy"),
            ("trainable: false", not self.trainable, "nothing changes"),
        ):
            if is_so:
                raise SpecError(f"a network that trains in rounds has no {said}, as {why}")


def usual_warmup(steps: int, optimizer: str) -> int:
    """`Settings.round_warmup` unless a spec says otherwise. Only Adam was seen to gain by it."""
    return min(steps // 5, 20) if optimizer in ("Adam", "AdamW") else 0


_RANGES = (
    ("seed", 0, SEED_MAX, "a whole number"),
    ("micro_batches", 1, MICRO_BATCHES_MAX, "a whole number"),
    ("lanes", 1, MICRO_BATCHES_MAX, "a whole number"),
    ("cut_every", 1, SNAPSHOT_EVERY_MAX, "a number of steps"),
    ("keep", KEEP_MIN, KEEP_MAX, "a number of commits"),
    ("batch_max", 1, BATCH_MAX, "a number of samples"),
    ("staleness", 0, STALENESS_MAX, "a number of steps"),
    ("context", 0, CONTEXT_MAX, "a number of tokens"),
    ("rounds", 0, SNAPSHOT_EVERY_MAX, "a number of steps"),
)


def in_order(inputs: Mapping[str, TensorSpec], nodes: Sequence[Draft]) -> list[Draft]:
    """Sorts nodes topologically, keeping the spec's order where possible."""
    place = {draft.id: position for position, draft in enumerate(nodes)}
    after: dict[str, list[int]] = {}
    waiting = [0] * len(nodes)
    for position, draft in enumerate(nodes):
        for ref in draft.inputs:
            if ref in place:
                after.setdefault(ref, []).append(position)
                waiting[position] += 1
            elif ref not in inputs and not (ref == TARGET and draft.type == LOCAL_HEAD):
                near = difflib.get_close_matches(ref[:64], [*place, *inputs], n=1)
                hint = f": did you mean {near[0]}?" if near else ""
                raise SpecError(
                    f"{draft.id} takes {ref!r}, which is neither a node nor an input{hint}"
                )
    ready = [position for position, count in enumerate(waiting) if not count]
    order: list[Draft] = []
    while ready:
        draft = nodes[heapq.heappop(ready)]
        order.append(draft)
        for position in after.get(draft.id, ()):
            waiting[position] -= 1
            if not waiting[position]:
                heapq.heappush(ready, position)
    if len(order) < len(nodes):
        raise SpecError(f"the nodes form a cycle: {_cycle(nodes, place, waiting)}")
    return order


def _cycle(nodes: Sequence[Draft], place: Mapping[str, int], waiting: Sequence[int]) -> str:
    """A cycle for display: "a -> b -> a" if a feeds b."""
    # Every waiting node has a waiting input, so going back from one ends in a cycle.
    position = next(position for position, count in enumerate(waiting) if count)
    path: dict[str, None] = {}
    while nodes[position].id not in path:
        path[nodes[position].id] = None
        position = next(
            place[ref] for ref in nodes[position].inputs if ref in place and waiting[place[ref]]
        )
    ids = list(path)
    ring = ids[ids.index(nodes[position].id) :][::-1]
    ring = [*ring, ring[0]]
    return " -> ".join(ring if len(ring) <= 10 else [*ring[:5], "...", *ring[-4:]])


def check_names(
    name: str, inputs: Mapping[str, TensorSpec], nodes: Sequence[Draft], loss: Draft
) -> None:
    """Checks counts and ids of inputs and nodes, and their groups and codecs."""
    check_id("name", name)
    if not 1 <= len(inputs) <= INPUTS_MAX:
        raise SpecError(f"a network must have 1 to {INPUTS_MAX} inputs, not {len(inputs)}")
    if not 1 <= len(nodes) <= NODES_MAX:
        raise SpecError(f"a network must have 1 to {NODES_MAX} nodes, not {len(nodes)}")
    taken: dict[str, str] = {}
    for what, id in (
        *(("an input", id) for id in inputs),
        *(("a node", draft.id) for draft in nodes),
        ("the loss", loss.id),
    ):
        check_id(f"the id of {what}", id)
        if id == TARGET:
            raise SpecError(
                f"{what} is named y, which is reserved for the loss's target: rename it"
            )
        if id in taken:
            who = "two nodes" if what == taken[id] == "a node" else f"{taken[id]} and {what}"
            raise SpecError(f"{who} have the same id {id}")
        taken[id] = what
    for draft in (*nodes, loss):
        if draft.group:
            check_id(f"the group of {draft.id}", draft.group)
        if draft.codec and draft.codec not in CODECS:
            raise SpecError(
                f"the codec of {draft.id} must be one of {', '.join(CODECS)}, not {draft.codec!r}"
            )


def check_id(what: str, name: str) -> None:
    """Raises SpecError unless `name` is valid for a network, node or group."""
    if not _ID.fullmatch(name):
        raise SpecError(
            f"{what} must be 1 to 64 letters, digits, dashes, underscores and dots, and not begin "
            f"with a dot: not {name[:80]!r}"
        )


def check_tensor(where: str, spec: TensorSpec) -> None:
    """Checks the dtype, shape and size of a network's input or a node's output."""
    if spec.dtype not in DTYPE_BYTES:
        raise SpecError(
            f"{where}: dtype must be {' or '.join(DTYPE_BYTES)}, not {spec.dtype[:64]!r}"
        )
    if len(spec.shape) > DIMS_MAX:
        raise SpecError(f"{where}: a sample has at most {DIMS_MAX} dimensions")
    for length in spec.shape:
        if type(length) is not int or not 1 <= length <= LENGTH_MAX:
            raise SpecError(f"{where}: a shape must be whole numbers above 0, not {length!r}")
    if spec.size_bytes > NODE_BYTES_MAX:
        raise SpecError(f"{where}: a sample of {show(spec.shape)} is larger than any host")
