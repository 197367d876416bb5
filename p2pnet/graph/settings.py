"""A network's settings with their defaults, and its nodes before compilation."""

from __future__ import annotations

import difflib
import heapq
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import LOCAL_HEAD
from p2pnet.graph.catalogue.config import DIMS_MAX, LENGTH_MAX
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.catalogue.shapes import Shape, show
from p2pnet.records.access import ANYONE, Access, check_authorities

GRAPH_NODES_MAX = 10_000
INPUTS_MAX = 64
NODE_BYTES_MAX = 1 << 50
CONTEXT_MAX = 1 << 24  # tokens
MAX_LENGTH_MAX = 1 << 15  # tokens in a training sample
# Storage formats for frozen weights, with their bits per value; int4 includes a scale per group.
WEIGHTS = {"float32": 32, "bfloat16": 16, "int8": 8, "int4": 5}
SNAPSHOT_EVERY = 20  # steps
SNAPSHOT_EVERY_MAX = 10_000
ROUND_STEPS = 30
PLANNED = "auto"  # instead of a round's steps: see `Settings.plans_steps`
KEEP_MIN, KEEP_MAX = 2, 16  # commits
SEED_MAX = 2**63 - 1
MICRO_BATCHES_MAX = 64
BATCH_MAX = 1024  # samples
USUAL_BATCH = 32  # a typical training batch
STALENESS_MAX = 8  # steps
REPLICAS_MAX = 16
AUTO = 0  # for `replicas`: as many as speed up a step
CHAIN, LOCAL = "chain", "local"
CODECS = ("auto", "raw", "zstd", "fp16", "int8")
EXCHANGES = ("raw", "fp16", "int8")
EVERYTHING, MATRICES = DECAYS = ("all", "matrices")  # the parameters that get weight decay
USUAL_CLIP_NORM = 1.0  # for language models and adapters, as in transformers' Trainer
# Verification: other replicas recompute none, a random sample, or all of the steps.
REPEATED_MIN = 0.02  # share of steps sampled, besides one per snapshot interval
UPDATES_VERIFIED_MIN = 0.05  # share of DiLoCo pseudo-gradients
OFF, SOME, ALL = CHECKS = ("off", "auto", "all")
# What callers may do with a network's subgraphs; each level includes the previous ones.
NO_CALLS, FORWARD_ONLY, GRADIENTS, TRAIN = EXPERTS = ("closed", "forward", "gradients", "train")
# Steps in progress at a time: one is applied while the next is fed.
CHAIN_WINDOW, LOCAL_WINDOW = 2, 32
# Micro-batches between forward and backward, for which a VNode keeps activations (1F1B's bound).
IN_FLIGHT_MAX = 8
TARGET = "y"  # the name of the loss's second input
DTYPE = "float32"  # for everything except tokens and class targets
INTEGER_DTYPE = "int64"  # for those
DTYPE_BYTES = {"float32": 4, "int64": 8}
SMALL_DTYPES = ("bool", "uint8", "int8", "int16", "int32")  # data may have them; sent as int64
DATA_DTYPES = (DTYPE, INTEGER_DTYPE, *SMALL_DTYPES)

_UNCHECKED = " (a public swarm checks unless you accept unverified results with check: off)"
_DATASET = re.compile("[0-9a-f]{32}")
_MODULE_NAMES = re.compile("[A-Za-z0-9_. -]*")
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
    in_int8: tuple[str, ...] = ()  # the matrices that an int4 network has in int8


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """How a network is trained.

    Attributes:
        learning: "chain": ordinary backpropagation from one loss; "local": every block has its own
            auxiliary head.
        micro_batches: the number of micro-batches per batch, 1 to 64.
        lanes: the number of data-parallel shards into which they are divided.
        cut_every: steps between two snapshots, each of which is committed.
        keep: how many commits are retained, including the last.
        batch_max: the largest batch, in samples, for which hosts reserve memory.
        clip_norm: the limit of the gradients' global norm; 0: no clipping.
        decay: the parameters that get weight decay: "all", or "matrices", which exempts those with
            one dimension, such as biases and the weights of norms.
        staleness: by how many steps the weights of a forward pass may lag.
        replicas: the number of hosts for each VNode; 0 ("auto"): as many as speed up a step.
        codec: for tensors on the wire.
        exchange: the codec of the gradient all-reduce. It is applied even without replicas, so that
            the result does not depend on their number.
        checked: which steps other replicas recompute before they are accepted.
        trusted: authorities whose registered hosts are verified less often: sorted peer ids,
            separated by spaces.
        experts: what callers may do with the network and its subgraphs: nothing ("closed"), get
            outputs ("forward"), also get input gradients ("gradients"), or train it by sending
            output gradients ("train").
        may_train, may_infer, may_export: the access lists; see `p2pnet.records.access`.
        trainable: if false, the weights are frozen and hosts reserve no memory for training.
        context: the context length. Sequences arrive in chunks, each at most as long as the
            network's inputs; 0: the length of the inputs.
        weights: the format in which frozen weights are sent, and in which a fully frozen or packed
            network keeps them; see WEIGHTS.
        tokenizer: the id of the dataset with the tokenizer's files; "": tokens are bytes.
        rounds: DiLoCo's inner steps per round; 0: synchronize at every step.
        round_rate, round_momentum: of DiLoCo's outer optimizer.
        round_warmup: warm-up steps of the inner optimizer in each round: its learning rate rises,
            and Adam's momentum averages over about half as many steps; 0: no warm-up.
        round_check: which pseudo-gradients other peers recompute; replaces `checked`.
        plans_steps: the planner chooses each round's inner steps and warm-up; `rounds` is then only
            what estimates assume.
        max_length: above 0, the network is a *packed* language model: it trains on whole samples of
            up to this many tokens, in batches of any size, and its frozen weights stay in the
            format `weights`. `batch_max` then only limits inference. See `p2pnet.graph.packed`.
        target_modules: the names by which its adapters were selected, separated by spaces; "": all
            that can be. See `p2pnet.graph.target_modules`.
        data_dtypes: for a network from a torch module; see `dtypes_of`. "x:uint8,bool y:float32".
        exact_target: its loss gives another result for a target with a dimension of length 1 more
            or less, so targets are never reshaped.
        batch_min: the smallest batch for which it computes what its module does.
    """

    learning: str = CHAIN
    seed: int = 0
    micro_batches: int = 1
    lanes: int = 1
    cut_every: int = SNAPSHOT_EVERY
    keep: int = KEEP_MIN
    batch_max: int = BATCH_MAX
    clip_norm: float = 0.0
    decay: str = EVERYTHING
    staleness: int = 0
    replicas: int = 1
    codec: str = CODECS[0]
    experts: str = FORWARD_ONLY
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
    plans_steps: bool = False
    max_length: int = 0
    target_modules: str = ""
    data_dtypes: str = ""
    exact_target: bool = False
    batch_min: int = 1

    def dtypes_of(self, name: str) -> tuple[str, ...]:
        """The dtypes that data for an input or the target may have; empty for any.

        The first is the one in which the module gets it. The module treats the others alike, or
        does not take them at all, so that converting them changes no meaning.
        """
        entries = (entry.partition(":") for entry in self.data_dtypes.split())
        return next((tuple(dtypes.split(",")) for key, _, dtypes in entries if key == name), ())

    @property
    def is_packed(self) -> bool:
        """Whether it trains on packed samples. `TrainingMode` has what follows from that."""
        return bool(self.max_length)

    @property
    def copied(self) -> bool:
        """Whether several hosts may compute a step, or hold its result."""
        return self.lanes > 1 or self.replicas != 1 or self.is_rounded

    @property
    def in_rows(self) -> bool:
        """Whether each replica of the network has its own hosts, and can compute a step alone."""
        return self.lanes > 1 or self.checked != OFF

    @property
    def check_mode(self) -> str:
        """The verification mode: `round_check` when training in rounds, otherwise `checked`."""
        return self.round_check if self.rounds else self.checked

    @property
    def repeated(self) -> float:
        """The minimum share of the work that is recomputed for verification."""
        if self.rounds and self.check_mode == SOME:
            return UPDATES_VERIFIED_MIN
        if self.check_mode != SOME:
            return float(self.check_mode == ALL)
        return 1 - (1 - 1 / self.cut_every) * (1 - REPEATED_MIN)

    @property
    def is_rounded(self) -> bool:
        """Whether the all-reduce quantizes gradient sums."""
        return self.exchange != EXCHANGES[0]

    @property
    def access(self) -> Access:
        """The spec's access lists, which the log can override."""
        return Access(self.may_train, self.may_infer, self.may_export)

    @property
    def replicas_max(self) -> int:
        """The maximum number of replicas of a VNode."""
        return min(self.lanes, REPLICAS_MAX) if self.replicas == AUTO else self.replicas

    @property
    def window(self) -> int:
        """How many steps may be in progress at a time."""
        if self.learning == LOCAL:
            return min(LOCAL_WINDOW, self.cut_every)  # hosts keep two snapshots
        return CHAIN_WINDOW + self.staleness

    def why_frozen(self, name: str) -> str:
        """Why network `name` cannot be trained; "" if it can."""
        if self.trainable:
            return ""
        return (
            f"{name} cannot be trained, as it was submitted with trainable: false: train an "
            "adapter for it (`p2pnet train --adapter r=8`)"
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
            ("decay", self.decay, DECAYS),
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
        if self.batch_max < self.micro_batches and not self.is_packed:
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
            raise SpecError(
                f"check needs another replica to recompute steps: replicas: 2{_UNCHECKED}"
            )
        if self.checked != OFF and self.staleness:
            raise SpecError(f"check needs a staleness of 0{_UNCHECKED}")
        plain = self.learning == CHAIN and self.experts != TRAIN
        if self.checked != OFF and not plain:
            raise SpecError(f"check needs learning: chain, and no experts: train{_UNCHECKED}")
        for name, is_set in (("lanes above 1", self.lanes > 1), ("exchange", self.is_rounded)):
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
        if not _MODULE_NAMES.fullmatch(self.target_modules):
            raise SpecError(f"target_modules must name modules, not {self.target_modules[:80]!r}")
        for entry in self.data_dtypes.split():
            if not {*entry.partition(":")[2].split(",")} <= {*DATA_DTYPES}:
                raise SpecError(f"data_dtypes must be like x:uint8,bool, not {entry[:80]!r}")
        if self.experts == TRAIN and (self.learning != CHAIN or self.staleness):
            raise SpecError("experts: train needs learning: chain and a staleness of 0")
        self._check_rounds()
        self._check_packing()

    def _check_packing(self) -> None:
        for setting, conflicts in (
            ("learning: local", self.learning != CHAIN),
            ("staleness", self.staleness),
            ("experts: train", self.experts == TRAIN),
            ("trainable: false", not self.trainable),
            ("micro_batches, as their number follows the batch", self.micro_batches != self.lanes),
        ):
            if self.is_packed and conflicts:
                raise SpecError(f"a network with max_length has no {setting}")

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
        if self.plans_steps and not (self.rounds and self.is_packed):
            raise SpecError(
                "the steps of a round can be auto only in a language model with a max_length: give "
                f"a number, such as {ROUND_STEPS}"
            )
        if not self.rounds:
            return
        for setting, conflicts, why in (
            ("learning: local", self.learning != CHAIN, "each worker has the whole network"),
            ("staleness", self.staleness, "workers do not wait for each other between steps"),
            ("experts: train", self.experts == TRAIN, "nobody else can train it meanwhile"),
            ("lanes, replicas or exchange", self.copied, "every worker is already a replica"),
            ("trainable: false", not self.trainable, "nothing changes"),
        ):
            if conflicts:
                raise SpecError(f"a network that trains in rounds has no {setting}, as {why}")


DATA_LIMITS = ("data_dtypes", "exact_target", "batch_min")  # found by checking a torch module


def dtypes_text(dtypes: Mapping[str, Sequence[str]]) -> str:
    """`Settings.data_dtypes`, given the dtypes by the names of tensors."""
    return " ".join(f"{name}:{','.join(dtypes[name])}" for name in sorted(dtypes))


def data_dtype(dtype: str) -> str:
    """The one of `DATA_DTYPES` that stands for a dtype of numpy or torch."""
    if dtype in DATA_DTYPES:
        return dtype
    return DTYPE if "float" in dtype else INTEGER_DTYPE


def usual_momentum(optimizer: str) -> float:
    """The default of `Settings.round_momentum`. Muon does better with a higher inner rate."""
    return 0.6 if optimizer == MUON else Settings().round_momentum


def usual_warmup(steps: int, optimizer: str) -> int:
    """The default of `Settings.round_warmup`.

    Adam, also as part of Muon, is reset in every round. Without a warm-up it would weight a round's
    first gradients several times, and its last ones barely.
    """
    return min(steps // 5, 20) if optimizer in ("Adam", "AdamW", MUON) else 0


_RANGES = (
    ("seed", 0, SEED_MAX, "a whole number"),
    ("micro_batches", 1, MICRO_BATCHES_MAX, "a whole number"),
    ("lanes", 1, MICRO_BATCHES_MAX, "a whole number"),
    ("cut_every", 1, SNAPSHOT_EVERY_MAX, "a number of steps"),
    ("keep", KEEP_MIN, KEEP_MAX, "a number of commits"),
    ("batch_min", 1, BATCH_MAX, "a number of samples"),
    ("batch_max", 1, BATCH_MAX, "a number of samples"),
    ("staleness", 0, STALENESS_MAX, "a number of steps"),
    ("context", 0, CONTEXT_MAX, "a number of tokens"),
    ("max_length", 0, MAX_LENGTH_MAX, "a number of tokens"),
    ("rounds", 0, SNAPSHOT_EVERY_MAX, "a number of steps"),
)


def in_order(inputs: Mapping[str, TensorSpec], nodes: Sequence[Draft]) -> list[Draft]:
    """Sorts nodes topologically, keeping the spec's order where possible."""
    place = {draft.id: position for position, draft in enumerate(nodes)}
    for draft in nodes:
        for ref in draft.inputs:
            if not (ref in place or ref in inputs or (ref == TARGET and draft.type == LOCAL_HEAD)):
                near = difflib.get_close_matches(ref[:64], [*place, *inputs], n=1)
                hint = f": did you mean {near[0]}?" if near else ""
                raise SpecError(
                    f"{draft.id} takes {ref!r}, which is neither a node nor an input{hint}"
                )
    sorter = TopologicalSorter({d.id: [ref for ref in d.inputs if ref in place] for d in nodes})
    try:
        sorter.prepare()
    except CycleError as error:
        cycle = error.args[1]
        shown = cycle if len(cycle) <= 10 else [*cycle[:5], "...", *cycle[-4:]]
        raise SpecError(f"the nodes form a cycle: {' -> '.join(shown)}") from None
    ready: list[int] = []
    order: list[Draft] = []
    while sorter.is_active():
        for node_id in sorter.get_ready():
            heapq.heappush(ready, place[node_id])
        order.append(nodes[heapq.heappop(ready)])
        sorter.done(order[-1].id)
    return order


def check_names(
    name: str, inputs: Mapping[str, TensorSpec], nodes: Sequence[Draft], loss: Draft
) -> None:
    """Checks counts and ids of inputs and nodes, and their groups and codecs."""
    check_id("name", name)
    if not 1 <= len(inputs) <= INPUTS_MAX:
        raise SpecError(f"a network must have 1 to {INPUTS_MAX} inputs, not {len(inputs)}")
    if not 1 <= len(nodes) <= GRAPH_NODES_MAX:
        raise SpecError(f"a network must have 1 to {GRAPH_NODES_MAX} nodes, not {len(nodes)}")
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
