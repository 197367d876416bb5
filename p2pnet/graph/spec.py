"""Parses YAML specs, and adds the auxiliary heads for local learning. Does not import torch.

Only this module uses YAML and pydantic, so only submitting processes load them. Errors are one
sentence that names the file and the node. `compile_graph` checks shapes, names and config values.

Local learning is greedy and decoupled (Belilovsky et al., "Decoupled Greedy Learning of CNNs", ICML
2020): each block is trained by an auxiliary head with the same kind of loss as the network's, so no
gradient leaves a block, and no block waits for later ones. A block is a group, and is on one host.
Heads are ordinary nodes of the compiled graph, which take the block's output and "y", and return a
loss.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from importlib import resources
from pathlib import Path
from typing import Annotated, Any

import yaml
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    StrictBool,
    StrictFloat,
    StrictInt,
    StrictStr,
    ValidationError,
)

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, SpecError, reraised
from p2pnet.graph.catalogue.components import LOCAL_HEAD
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS, program_of
from p2pnet.graph.catalogue.shapes import Shape, head_features
from p2pnet.graph.compiled import CompiledGraph, Node, ParameterGroup
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.default_split import default_micro_batches
from p2pnet.graph.settings import (
    AUTO,
    DTYPE,
    LOCAL,
    OFF,
    PLANNED,
    ROUND_STEPS,
    SOME,
    TARGET,
    Draft,
    Settings,
    TensorSpec,
    usual_momentum,
    usual_warmup,
)
from p2pnet.records.access import Access

# Kinds of heads: one or two layers after a LayerNorm, for images also after pooling to 2 x 2.
# `benchmarks.local_learning` has measurements of these and others.
HEADS = ("linear", "mlp")
MLP_HIDDEN = 128


def with_heads(
    inputs: Mapping[str, TensorSpec],
    nodes: Sequence[Draft],
    loss: Draft,
    *,
    head: str = HEADS[0],
) -> tuple[list[Draft], Draft]:
    """Divides the nodes into blocks, and adds a head at each end of a block.

    A node without a group is its own block, but one without parameters joins the block of
    its input.

    Raises:
        SpecError: the network is invalid, or a block cannot have a head.
    """
    if head not in HEADS:
        raise SpecError(f"head must be {' or '.join(HEADS)}, not {head[:64]!r}")
    graph = compile_graph(
        name="local",
        inputs=inputs,
        nodes=nodes,
        loss=loss,
        optimizer="SGD",
        optimizer_config={},
    )
    blocks = _blocks_of(graph)
    ends = _ends_of(graph, blocks)
    drafts: list[Draft] = []
    by_id = {draft.id: draft for draft in nodes}
    for node in graph.nodes:
        drafts.append(dataclasses.replace(by_id[node.id], group=blocks[node.id]))
        if node.id in ends:
            drafts.append(_head(graph, node, blocks[node.id], head))
    return drafts, dataclasses.replace(loss, group=blocks[loss.id])


def _blocks_of(graph: CompiledGraph) -> dict[str, str]:
    """The name of each node's block, including the loss's."""
    taken = dict.fromkeys(node.group for node in graph.nodes)
    place = {node.id: number for number, node in enumerate(graph.nodes)}
    blocks: dict[str, str] = {}
    for node in graph.nodes:
        feeders = [ref for ref in node.inputs if ref in place]
        if node.group:
            blocks[node.id] = node.group
        elif node.param_shapes or not feeders:
            blocks[node.id] = f"{node.id}.block" if node.id in taken else node.id
        else:
            blocks[node.id] = blocks[max(feeders, key=place.__getitem__)]
    last = blocks[graph.output]
    if graph.loss.group not in ("", last):
        raise SpecError(f"{graph.loss.id} belongs to the block of {graph.output}: {last}")
    blocks[graph.loss.id] = last
    return blocks


def _ends_of(graph: CompiledGraph, blocks: Mapping[str, str]) -> dict[str, None]:
    """The nodes that need a head: parameters at or before them, and no consumer in the block."""
    learns: dict[str, bool] = {}  # whether there are parameters at or before a node in its block
    ends: dict[str, None] = {}
    for node in graph.nodes:
        block = blocks[node.id]
        before = (learns[ref] for ref in node.inputs if blocks.get(ref) == block)
        learns[node.id] = (bool(node.param_shapes) and not node.frozen) or any(list(before))
        inside = any(blocks[end] == block for end, _ in graph.consumers(node.id))
        if learns[node.id] and not inside:
            ends[node.id] = None
    return ends


def _head_loss(graph: CompiledGraph) -> tuple[dict[str, object], Shape]:
    """The settings of the heads' loss, and the shape that they predict.

    A model's own loss may need all its outputs. Heads then learn the target by a standard loss.
    """
    loss, prediction = graph.loss, graph.tensor(graph.output).shape
    if loss.type != OPERATOR_LOSS:
        inherited = [key for key in ("label_smoothing", "class_dim") if key in loss.config]
        return {"loss": loss.type, **{key: loss.config[key] for key in inherited}}, prediction
    if graph.ignores_target:
        raise SpecError("learning: local needs a target for its heads, but the loss ignores y")
    if graph.target.dtype == DTYPE:
        return {"loss": "MSELoss"}, graph.target.shape or (1,)
    prediction = next((each.shape for each in program_of(loss.config).outputs), prediction)
    class_dim = 1 if prediction[1:] == graph.target.shape else -1
    return {"loss": "CrossEntropyLoss", "class_dim": class_dim}, prediction or (1,)


def _head(graph: CompiledGraph, node: Node, block: str, head: str) -> Draft:
    given = node.output.shape
    config, prediction = _head_loss(graph)
    classifies = config["loss"] == "CrossEntropyLoss"
    if not given:
        raise SpecError(f"{node.id} ends a block, but returns a single number: a head needs more")
    classes_last = not classifies or config["class_dim"] == -1
    if given[:-1] == prediction[:-1] and (classes_last or len(prediction) == 1):
        over, outputs = "last", prediction[-1]
    elif classifies and len(prediction) > 1:
        raise SpecError(
            f"{node.id} ends a block and returns {list(given)}, from which a head cannot predict "
            f"the classes of {list(prediction)}: put it in one group with the next node"
        )
    else:
        over, outputs = "picture" if len(given) == 3 else "all", math.prod(prediction)
    features = head_features({"over": over}, given)[-1]
    config |= {"over": over, "in_features": features, "out_features": outputs}
    if head == "mlp":
        config["hidden"] = MLP_HIDDEN
    return Draft(f"{node.id}.head", LOCAL_HEAD, config, (node.id, TARGET), block)


try:  # ten times as fast, if PyYAML was built with libyaml
    from yaml import CSafeLoader as _SafeLoader
except ImportError:
    from yaml import SafeLoader as _SafeLoader  # type: ignore[assignment]

SHIPPED = "digits"
SPEC_BYTES_MAX = 1 << 20
SPEC_DEPTH_MAX = 16
_FENCE = re.compile(r"^```[a-z]*\s*$", re.MULTILINE)
_DEFAULTS = Settings()


# A case-insensitive keyword.
_Word = Annotated[
    StrictStr, BeforeValidator(lambda given: given.lower() if isinstance(given, str) else given)
]


def _switch(given: object) -> object:
    """Maps booleans back to words, since YAML parses `off` and `on` as booleans."""
    return {False: OFF, True: SOME}[given] if isinstance(given, bool) else given


def _several(given: object) -> object:
    return given.split() if isinstance(given, str) else given


def _number(given: object) -> object:
    return AUTO if isinstance(given, str) and given.lower() == "auto" else given


def _steps(given: object) -> object:
    if given is None:
        return ""  # which is refused like any other text
    return None if isinstance(given, str) and given.lower() == PLANNED else given


class _Model(BaseModel):
    model_config = ConfigDict(extra="forbid")


class _Input(_Model):
    shape: list[StrictInt]
    dtype: StrictStr = DTYPE


class _Node(_Model):
    id: StrictStr
    type: StrictStr
    config: dict[StrictStr, Any] = Field(default_factory=dict)
    inputs: list[StrictStr] | None = None
    group: StrictStr | None = None
    tied: StrictStr | None = None
    codec: StrictStr | None = None
    trainable: StrictBool = True


class _Group(BaseModel):
    model_config = ConfigDict(extra="allow")  # its config keys are beside `params`
    params: list[StrictStr]
    trainable: StrictBool = True


class _Optimizer(BaseModel):
    model_config = ConfigDict(extra="allow")  # its config keys are beside `type`
    type: StrictStr
    groups: list[_Group] = Field(default_factory=list)


class _Rounds(_Model):
    steps: Annotated[StrictInt | None, BeforeValidator(_steps)] = ROUND_STEPS  # None: auto
    rate: StrictFloat = _DEFAULTS.round_rate
    momentum: StrictFloat = _DEFAULTS.round_momentum
    warmup: StrictInt | None = None


class _Spec(_Model):
    name: StrictStr
    inputs: dict[StrictStr, _Input] = Field(min_length=1)
    nodes: list[_Node] = Field(min_length=1)
    loss: _Node
    optimizer: _Optimizer
    learning: _Word = _DEFAULTS.learning
    head: _Word | None = None  # only for learning: local
    seed: StrictInt = _DEFAULTS.seed
    lanes: StrictInt = _DEFAULTS.lanes
    micro_batches: StrictInt | None = None  # as many as lanes, or `default_micro_batches`
    cut_every: StrictInt = _DEFAULTS.cut_every
    keep: StrictInt = _DEFAULTS.keep
    batch_max: StrictInt = _DEFAULTS.batch_max
    clip_norm: StrictFloat = _DEFAULTS.clip_norm
    decay: _Word = _DEFAULTS.decay
    staleness: StrictInt = _DEFAULTS.staleness
    replicas: Annotated[StrictInt, BeforeValidator(_number)] = _DEFAULTS.replicas
    codec: StrictStr = _DEFAULTS.codec
    experts: _Word = _DEFAULTS.experts
    exchange: StrictStr = _DEFAULTS.exchange
    check: Annotated[_Word, BeforeValidator(_switch)] = _DEFAULTS.checked
    trainable: bool = _DEFAULTS.trainable
    context: StrictInt = _DEFAULTS.context
    weights: _Word = _DEFAULTS.weights
    tokenizer: StrictStr = _DEFAULTS.tokenizer
    trust: Annotated[list[StrictStr], BeforeValidator(_several)] = Field(default_factory=list)
    access: dict[StrictStr, Any] = Field(default_factory=dict)
    rounds: _Rounds | None = None
    max_length: StrictInt = _DEFAULTS.max_length
    data_dtypes: StrictStr = _DEFAULTS.data_dtypes
    exact_target: StrictBool = _DEFAULTS.exact_target
    batch_min: StrictInt = _DEFAULTS.batch_min


def load_spec(
    source: Path | str | Mapping[str, Any],
    chosen: Mapping[str, Any] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> CompiledGraph:
    """Compiles a spec: a path, a mapping, or YAML text (with at least one line break).

    `digits` is the spec that ships with p2pnet, unless there is a file of that name. `chosen`
    supplies settings and access lists that the spec omits; `overrides` replaces its own.

    Raises:
        SpecError: one sentence that names the file, the node and what was expected.
    """
    chosen, overrides = chosen or {}, overrides or {}
    if isinstance(source, Mapping):
        return _compile({**source, **overrides}, chosen)
    if isinstance(source, str) and "\n" in source:
        return _compile({**_parse_yaml(source.encode()), **overrides}, chosen)
    path = Path(source)
    with reraised(SpecError, as_=SpecError, prefix=path):
        return _compile({**_parse_yaml(_read(path)), **overrides}, chosen)


def with_access(graph: CompiledGraph, access: Mapping[str, object]) -> CompiledGraph:
    """The graph with the given access lists, in a spec's format, replaced. Raises SpecError."""
    terms = graph.access.changed(access)
    return dataclasses.replace(
        graph, may_train=terms.train, may_infer=terms.infer, may_export=terms.export
    )


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(SPEC_BYTES_MAX + 1)
    except FileNotFoundError:
        if str(path) == SHIPPED:
            return resources.files("p2pnet").joinpath(f"data/{SHIPPED}.yaml").read_bytes()
        raise SpecError("no such file: give the path of a spec, such as network.yaml") from None
    except IsADirectoryError:
        raise SpecError("is a directory: give the path of a spec in it") from None
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        raise SpecError(f"cannot be read: {getattr(error, 'strerror', error)}") from None


# --- YAML ---------------------------------------------------------------------


class _Loader(_SafeLoader):
    """Safe YAML without duplicate keys, in which 1e-3 is a number as in YAML 1.2."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        mapping = super().construct_mapping(node, deep=True)
        if len(mapping) < len(node.value):
            line = node.start_mark.line + 1
            raise SpecError(f"duplicate key in the mapping that begins in line {line}")
        return mapping

    def construct_yaml_int(self, node: yaml.ScalarNode) -> int:
        digits = str(node.value).lstrip("+-").replace("_", "")
        if digits.isdigit() and digits.startswith("0") and int(digits) > 7:
            line = node.start_mark.line + 1
            raise SpecError(
                f"{node.value} in line {line} is octal in YAML: write {int(digits)} without a zero "
                "in front"
            )
        return int(super().construct_yaml_int(node))


_Loader.add_constructor("tag:yaml.org,2002:int", _Loader.construct_yaml_int)
_Loader.add_implicit_resolver(
    "tag:yaml.org,2002:float",
    re.compile(r"[-+]?[0-9]+(\.[0-9]*)?[eE][-+]?[0-9]+$"),
    list("-+0123456789"),
)


def _parse_yaml(data: bytes) -> Mapping[str, Any]:
    if len(data) > SPEC_BYTES_MAX:
        raise SpecError(f"a spec has at most {SPEC_BYTES_MAX >> 20} MiB")
    with reraised(MalformedError, as_=SpecError, prefix="is not YAML"):
        # Text pasted from a web page may have no-break spaces, which YAML treats as letters, or a
        # Markdown code fence.
        text = _FENCE.sub("", decode_text(data).replace("\u00a0", " "))
    try:
        _check_events(text)
        content = yaml.load(text, Loader=_Loader)  # a SafeLoader
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        line = f" in line {mark.line + 1}" if mark else ""
        problem = getattr(error, "problem", None) or getattr(error, "reason", None) or "unreadable"
        raise SpecError(f"is not YAML: {problem}{line}") from None
    except ValueError as error:  # an invalid date or number
        raise SpecError(f"is not YAML: {error}") from None
    if not isinstance(content, dict):
        raise SpecError("a spec must be a mapping with name, inputs, nodes, loss and optimizer")
    return content


def _check_events(text: str) -> None:
    """Rejects aliases and deep nesting, which can expand a small text into a huge value."""
    depth = 0
    for event in yaml.parse(text, Loader=_SafeLoader):
        if isinstance(event, yaml.AliasEvent):
            raise SpecError(f"a spec must not have YAML aliases (*{event.anchor})")
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        if depth > SPEC_DEPTH_MAX:
            raise SpecError(f"the YAML is nested deeper than {SPEC_DEPTH_MAX} levels")


# --- the mapping --------------------------------------------------------------


def _compile(content: Mapping[str, Any], chosen: Mapping[str, Any]) -> CompiledGraph:
    try:
        spec = _Spec.model_validate({**chosen, **content})
    except ValidationError as error:
        raise SpecError(_sentence(error, content)) from None
    previous = [next(iter(spec.inputs)), *(node.id for node in spec.nodes)]
    *drafts, loss = map(_draft, [*spec.nodes, spec.loss], previous)
    inputs = {
        name: TensorSpec(tuple(given.shape), given.dtype) for name, given in spec.inputs.items()
    }
    if spec.learning == LOCAL:
        drafts, loss = with_heads(inputs, drafts, loss, head=spec.head or HEADS[0])
    elif spec.head is not None:
        raise SpecError("head needs learning: local")
    is_open = spec.micro_batches is None and "lanes" not in spec.model_fields_set
    if spec.micro_batches is None:
        spec.micro_batches = spec.lanes
    if spec.max_length and "batch_max" not in content:
        spec.batch_max = 1  # for inference, which returns logits
    if not spec.trainable and "check" not in content:
        spec.check = OFF  # it has no steps
    if spec.check != OFF and spec.rounds is None and "replicas" not in spec.model_fields_set:
        spec.replicas = 2
    rounds = spec.rounds or _Rounds(steps=0)
    plans_steps = rounds.steps is None
    if rounds.steps is None:
        if rounds.warmup is not None:
            raise SpecError("rounds: auto steps have their own warmup: leave it out, or give steps")
        rounds.steps = ROUND_STEPS
    if spec.rounds is not None:
        if rounds.steps < 1:
            raise SpecError("rounds: a round has at least 1 step (DiLoCo's inner steps)")
        if spec.cut_every not in (_DEFAULTS.cut_every, rounds.steps):
            raise SpecError("every round is committed: leave out cut_every, or rounds")
        spec.cut_every = rounds.steps
        if "momentum" not in rounds.model_fields_set:
            rounds.momentum = usual_momentum(spec.optimizer.type)
    if rounds.warmup is None:
        rounds.warmup = usual_warmup(rounds.steps, spec.optimizer.type)
    access = Access().changed({**chosen.get("access", {}), **spec.access})
    settings = {
        key.name: getattr(spec, key.name)
        for key in dataclasses.fields(Settings)
        if hasattr(spec, key.name) and key.name != "rounds"
    }
    graph = compile_graph(
        name=spec.name,
        inputs=inputs,
        nodes=drafts,
        loss=loss,
        optimizer=spec.optimizer.type,
        optimizer_config=dict(spec.optimizer.model_extra or {}),
        optimizer_groups=[
            ParameterGroup(tuple(group.params), group.model_extra or {}, group.trainable)
            for group in spec.optimizer.groups
        ],
        settings=Settings(
            **settings,
            rounds=rounds.steps,
            plans_steps=plans_steps,
            round_rate=rounds.rate,
            round_momentum=rounds.momentum,
            round_warmup=rounds.warmup,
            checked=OFF if rounds.steps else spec.check,
            round_check=spec.check if rounds.steps else OFF,
            trusted=" ".join(sorted(dict.fromkeys(spec.trust))),
            may_train=access.train,
            may_infer=access.infer,
            may_export=access.export,
        ),
    )
    parts = default_micro_batches(graph) if is_open else 1
    return graph if parts == 1 else dataclasses.replace(graph, micro_batches=parts)


def _draft(node: _Node, previous: str) -> Draft:
    """Converts a node; without `inputs` it takes the output of the previous one."""
    inputs = (previous,) if node.inputs is None else tuple(node.inputs)
    for key in ("group", "tied", "codec"):
        if getattr(node, key) == "":
            raise SpecError(f"{node.id} has an empty {key}: give a name, or omit the key")
    return Draft(
        node.id, node.type, node.config, inputs, node.group or "", node.tied or "",
        node.codec or "", frozen=not node.trainable,
    )  # fmt: skip


_EXPECTED = {
    "string_type": "expected text",
    "int_type": "expected a whole number",
    "float_type": "expected a number",
    "bool_type": "expected true or false",
    "list_type": "expected a list",
    "dict_type": "expected a mapping",
    "model_type": "expected a mapping",
    "invalid_key": "keys must be text",
    "too_short": "must not be empty",
}


def _sentence(error: ValidationError, content: Mapping[str, Any]) -> str:
    """Pydantic's first error as one sentence, with the node's id instead of its index."""
    first, *others = error.errors(include_url=False, include_context=False)
    *parents, last = _place(first["loc"], content)
    where = ".".join(parents) or "the spec"
    if first["type"] == "missing":
        siblings = [str(err["loc"][-1]) for err in others if err["loc"][:-1] == first["loc"][:-1]]
        meant = get_close_matches(last, siblings, 1)
        return f"{where} has no {last}" + "".join(f": write it so, not {key!r}" for key in meant)
    if first["type"] == "extra_forbidden":
        model: type[_Model] = _Node if parents else _Spec
        if first["loc"][0] in ("inputs", "rounds"):
            model = _Input if first["loc"][0] == "inputs" else _Rounds
        return f"{where} has the unknown key {last!r}: it takes {', '.join(model.model_fields)}"
    what = _EXPECTED.get(first["type"], first["msg"])
    got = "" if first["type"] == "too_short" else f", not {repr(first['input'])[:60]}"
    if first["type"] == "string_type" and isinstance(first["input"], bool):
        got += " (YAML reads yes, no, on and off as booleans: put it in quotes)"
    return f"{'.'.join((*parents, last))}: {what}{got}"


def _place(loc: tuple[int | str, ...], content: Mapping[str, Any]) -> list[str]:
    names = [str(part) for part in loc if part != "[key]"]
    if loc[0] == "nodes" and len(loc) > 1 and isinstance(loc[1], int):
        node = content["nodes"][loc[1]]
        name = node.get("id") if isinstance(node, dict) else None
        names[:2] = [f"node {name}" if isinstance(name, str) else f"node number {loc[1] + 1}"]
    return names
