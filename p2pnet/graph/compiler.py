"""Compiles a spec into a `CompiledGraph`: validates it, and infers shapes, bytes and FLOPs.

`from_json` recompiles a peer's graph and accepts it only if the bytes are identical, so a peer
cannot misstate derived numbers.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, TypeVar

from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError, NewerError, SpecError
from p2pnet.graph.catalogue.components import (
    ADAPTER,
    COMPONENTS,
    LOCAL_HEAD,
    TIED_HOME,
    find_component,
)
from p2pnet.graph.catalogue.config import Config, fill
from p2pnet.graph.catalogue.functions import CONSTANTS_MAX
from p2pnet.graph.catalogue.kinds import Component
from p2pnet.graph.catalogue.losses_and_optimizers import find_loss, find_optimizer
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS, program_of, scratch_bytes
from p2pnet.graph.catalogue.shapes import Shape, ShapeError, as_shape, show
from p2pnet.graph.compiled import (
    EARLIER_LABELS,
    FIRST_SETTINGS,
    FORMAT_VERSION,
    CompiledGraph,
    Node,
    Optimizer,
    ParameterGroup,
)
from p2pnet.graph.parameter_groups import compile_optimizer
from p2pnet.graph.settings import (
    DTYPE,
    DTYPE_BYTES,
    INTEGER_DTYPE,
    NODE_BYTES_MAX,
    TARGET,
    WEIGHTS,
    Draft,
    Settings,
    TensorSpec,
    check_names,
    check_tensor,
    in_order,
)
from p2pnet.graph.validation import check_graph

JSON_BYTES_MAX = 4 << 20
_LENGTHS_KEPT = 64
_DEFAULTS = Settings()

T = TypeVar("T")


def compile_graph(
    *,
    name: str,
    inputs: Mapping[str, TensorSpec],
    nodes: Sequence[Draft],
    loss: Draft,
    optimizer: str,
    optimizer_config: Mapping[str, object],
    optimizer_groups: Sequence[ParameterGroup] = (),
    settings: Settings = _DEFAULTS,
) -> CompiledGraph:
    """Checks a network, and computes its shapes, bytes and FLOPs.

    The loss's draft has one input, the output node.

    Raises:
        SpecError: one sentence that names the node and what was expected.
    """
    settings.check()
    check_names(name, inputs, nodes, loss)
    for input_name, spec in inputs.items():
        check_tensor(f"input {input_name}", spec)
    chosen = compile_optimizer(optimizer, optimizer_config, optimizer_groups)

    _check_constants(nodes)
    drafts = {draft.id: draft for draft in nodes}
    _check_ties(drafts)
    known: dict[str, TensorSpec] = dict(inputs)
    compiled: dict[str, Node] = {}
    order = in_order(inputs, nodes)
    for draft in order:
        if draft.type != LOCAL_HEAD:
            compiled[draft.id] = _compile_node(draft, drafts, known, chosen, settings)
            known[draft.id] = compiled[draft.id].output
    compiled_loss, target = _compile_loss(loss, known, inputs)
    known[TARGET] = target  # only for heads
    for draft in order:
        if draft.type == LOCAL_HEAD:
            compiled[draft.id] = _compile_node(draft, drafts, known, chosen, settings)
    graph = CompiledGraph(
        name=name,
        inputs=dict(sorted(inputs.items())),
        nodes=tuple(compiled[draft.id] for draft in order),
        loss=compiled_loss,
        target=target,
        optimizer=chosen,
        **{key.name: getattr(settings, key.name) for key in dataclasses.fields(Settings)},
    )
    check_graph(graph)
    if any(node.frozen or not graph.is_reached(node.id) for node in graph.nodes):
        graph = _partly_frozen(graph)
    elif graph.trainable and graph.weights != "float32":
        raise SpecError(f"weights: {graph.weights} needs trainable: false")
    if len(graph.to_json()) > JSON_BYTES_MAX:
        raise SpecError(f"the compiled network is larger than {JSON_BYTES_MAX >> 20} MiB")
    return graph


@lru_cache(maxsize=8)  # every status reply repeats the graph
def from_json(data: bytes) -> CompiledGraph:
    """Parses a peer's graph, which must be exactly what we would have compiled ourselves.

    Raises:
        MalformedError: too large, not JSON, another format version, an invalid network, or
            not in canonical form.
    """
    if len(data) > JSON_BYTES_MAX:
        raise MalformedError(f"a compiled graph has at most {JSON_BYTES_MAX >> 20} MiB")
    try:
        top = json.loads(data.decode())
        version = _get(top, "format_version", int)
        if _is_newer(top):
            raise NewerError("a compiled graph")
        if version != FORMAT_VERSION:
            raise MalformedError(
                f"a compiled graph has the invalid format {version}: submit its spec again"
            )
        chosen = _get(top, "optimizer", dict)
        groups = _get(chosen, "groups", list) if "groups" in chosen else []
        loss = _draft(_get(top, "loss", dict))
        settings: dict[str, Any] = {
            key.name: _get(top, key.name, type(key.default))
            for key in dataclasses.fields(Settings)
            if key.name in top or key.name in FIRST_SETTINGS
        }
        graph = compile_graph(
            name=_get(top, "name", str),
            inputs={
                name: TensorSpec(tuple(_get(spec, "shape", list)), _get(spec, "dtype", str))
                for name, spec in _get(top, "inputs", dict).items()
            },
            nodes=[_draft(node) for node in _get(top, "nodes", list)],
            loss=dataclasses.replace(loss, inputs=loss.inputs[:1]),
            optimizer=_get(chosen, "type", str),
            optimizer_config=_get(chosen, "config", dict),
            optimizer_groups=list(map(_group, groups)),
            settings=Settings(**settings),
        )
        labels: dict[str, Any] = {
            key.name: _get(top, key.name, type(key.default))
            for key in EARLIER_LABELS
            if key.name in top
        }
        graph = dataclasses.replace(graph, **labels) if labels else graph
    except (ValueError, RecursionError):
        raise MalformedError("a compiled graph is not JSON") from None
    except SpecError as error:
        raise MalformedError(f"a compiled graph is invalid: {error}") from None
    if graph.to_json() != data:
        raise MalformedError("a compiled graph is not in its canonical form")
    return graph


def _is_newer(top: object) -> bool:
    """Whether a graph uses a format, key or node type that only later versions know."""
    if not isinstance(top, dict) or type(version := top.get("format_version")) is not int:
        return False
    nodes = top.get("nodes")
    rows = [node for node in nodes if isinstance(node, dict)] if isinstance(nodes, list) else []
    known_keys = {field.name for field in dataclasses.fields(CompiledGraph)}
    return (
        version > FORMAT_VERSION
        or not top.keys() <= known_keys
        or any(not row.keys() <= {field.name for field in dataclasses.fields(Node)} for row in rows)
        or any(isinstance(kind := row.get("type"), str) and kind not in COMPONENTS for row in rows)
    )


# --- compiling ----------------------------------------------------------------


def _check_constants(nodes: Sequence[Draft]) -> None:
    """Raises SpecError if all constants together are too large, before decompressing any."""
    total = 0
    for draft in nodes:
        if draft.type == "Constant":
            config = fill(draft.id, COMPONENTS[draft.type].keys, draft.config)
            total += DTYPE_BYTES[DTYPE] * math.prod(as_shape(config["shape"]))
    if total > CONSTANTS_MAX:
        raise SpecError(f"the network has constants of over {CONSTANTS_MAX >> 20} MiB in all")


def _check_ties(drafts: Mapping[str, Draft]) -> None:
    """Raises SpecError unless every weight-tied node names an Embedding in its own group."""
    for draft in drafts.values():
        wants_one = draft.type in COMPONENTS and COMPONENTS[draft.type].tied
        if not (wants_one or draft.tied):
            continue
        if not wants_one:
            raise SpecError(f"{draft.id}: {draft.type} has no weight to tie to {draft.tied!r}")
        home = drafts.get(draft.tied)
        if home is None or home.type != TIED_HOME:
            raise SpecError(f"{draft.id}: {draft.type} needs tied: the id of an {TIED_HOME}")
        if draft.group != home.group:
            raise SpecError(
                f"{draft.id} shares the weight of {home.id}: both must have the same group"
            )


def _compile_node(
    draft: Draft,
    drafts: Mapping[str, Draft],
    known: Mapping[str, TensorSpec],
    optimizer: Optimizer,
    settings: Settings,
) -> Node:
    component = find_component(draft.id, draft.type)
    if draft.frozen and draft.tied:
        raise SpecError(f"{draft.id} shares the weight of {draft.tied}: freeze that node instead")
    if draft.frozen and component.neighbour:
        raise SpecError(f"{draft.id} cannot be frozen, as another system has its weights")
    config = fill(draft.id, component.keys, draft.config)
    low, high = component.inputs, component.inputs + component.optional_inputs
    if component.adapted:
        high += any(ref in drafts and drafts[ref].type == ADAPTER for ref in draft.inputs[1:])
    if not low <= len(draft.inputs) <= high:
        count = f"{low}" if low == high else f"{low} to {high}"
        wanted = f"{count} input{'s' * (high > 1)}"
        raise SpecError(f"{draft.id}: {draft.type} takes {wanted}, not {len(draft.inputs)}")
    for ref in draft.inputs:
        if ref not in known:
            raise SpecError(
                f"{draft.id} takes {ref!r}, but the output of a {LOCAL_HEAD} cannot be an input"
            )
    given = tuple(known[ref] for ref in draft.inputs)
    if draft.type == LOCAL_HEAD:
        _check_head(draft, config, known)
    for ref, spec in zip(draft.inputs, given, strict=True):
        if spec.dtype not in component.dtypes and ref != TARGET:
            wanted = component.dtypes[0]
            raise SpecError(
                f"{draft.id}: {draft.type} takes {wanted}, but {ref} gives {spec.dtype}"
            )
    shapes = tuple(spec.shape for spec in given)
    # A tied node uses the config of its Embedding.
    home = drafts[draft.tied] if draft.tied else None
    own = config if home is None else fill(home.id, COMPONENTS[TIED_HOME].keys, home.config)
    try:
        output = TensorSpec(component.shape(own, shapes))
    except ShapeError as error:
        raise _shape_error(draft, str(error), known) from None
    check_tensor(draft.id, output)
    params = component.params(own)
    buffers = {
        name: TensorSpec(shape, dtype) for name, (shape, dtype) in component.buffers(own).items()
    }
    values = sum(map(math.prod, params.values()))
    kind = find_optimizer(optimizer.type)
    stays_quantized = not settings.trainable or (settings.is_packed and draft.frozen)
    weights = packed_as(component, settings.weights if stays_quantized else "float32", draft.type)
    in_int8 = _in_int8(draft, component, params, settings)
    int8_values = sum(math.prod(params[name]) for name in in_int8) if stays_quantized else 0
    param_bytes = (values - int8_values) * WEIGHTS[weights] // 8 + int8_values
    kept = param_bytes // DTYPE_BYTES[DTYPE]
    frozen = draft.frozen and settings.trainable and bool(params or buffers)
    if settings.trainable and not frozen:
        kept = values * (2 + optimizer.copies) + kind.scalars * len(params)
    item = DTYPE_BYTES[DTYPE]
    # A step's new buffers are kept in addition to the old ones until it is decided.
    state_bytes = kept * item + 2 * sum(spec.size_bytes for spec in buffers.values())
    state_bytes += component.scratch(own)
    if state_bytes > NODE_BYTES_MAX:
        raise SpecError(f"{draft.id}: {draft.type} has too many parameters for any host")
    flops = component.flops(own, shapes, output.shape)
    return Node(
        id=draft.id,
        type=draft.type,
        config=config,
        inputs=draft.inputs,
        output=output,
        param_shapes=params,
        param_bytes=param_bytes,
        state_bytes=state_bytes,
        activation_bytes=_with_gradient(*given, output) + 2 * item * component.saved(own, shapes),
        flops_forward=flops,
        flops_backward=flops * component.backward_factor,
        group=draft.group,
        tied=draft.tied,
        codec=draft.codec,
        buffers=buffers,
        frozen=frozen,
        in_int8=in_int8,
    )


def _in_int8(
    draft: Draft, component: Component, params: Mapping[str, Shape], settings: Settings
) -> tuple[str, ...]:
    """Those of a draft's `in_int8` that would otherwise be int4, in the parameters' order."""
    if packed_as(component, settings.weights, draft.type) != "int4":
        return ()
    listed = set(draft.in_int8)
    return tuple(name for name, shape in params.items() if name in listed and len(shape) == 2)


def _partly_frozen(graph: CompiledGraph) -> CompiledGraph:
    """Corrects the costs of a network in which some nodes are frozen, or raises SpecError."""
    frozen = [node.id for node in graph.nodes if node.frozen]
    homes = [graph.node(graph.home(node.id)) for node in graph.nodes]
    if frozen and all(home.frozen or not home.param_shapes for home in homes):
        raise SpecError("no node can be trained: write trainable: false once, for all of them")
    nodes = []
    for node, home in zip(graph.nodes, homes, strict=True):
        if not graph.is_reached(node.id):  # nothing is kept for a backward pass
            size_bytes = node.activation_bytes // 2
            node = dataclasses.replace(node, flops_backward=0, activation_bytes=size_bytes)
        elif home.frozen and home.param_shapes:  # only the input's gradient is computed
            node = dataclasses.replace(node, flops_backward=node.flops_backward // 2)
        nodes.append(node)
    return dataclasses.replace(graph, nodes=tuple(nodes))


def packed_as(component: Component, weights: str, type: str) -> str:
    """A layer's weight format. An Embedding, whose rows are outputs, never uses int4."""
    if not component.packed:
        return "float32"
    return "bfloat16" if weights == "int4" and type == TIED_HOME else weights


def _check_head(draft: Draft, config: Config, known: Mapping[str, TensorSpec]) -> None:
    first, second = draft.inputs
    if second != TARGET or first == TARGET:
        raise SpecError(f"{draft.id}: a {LOCAL_HEAD} takes a node and {TARGET}")
    dtype = INTEGER_DTYPE if config["loss"] == "CrossEntropyLoss" else DTYPE
    if known[TARGET].dtype != dtype:
        raise SpecError(f"{draft.id}: {config['loss']} takes a target of {dtype}")


def _compile_loss(
    draft: Draft, known: Mapping[str, TensorSpec], inputs: Mapping[str, TensorSpec]
) -> tuple[Node, TensorSpec]:
    kind = find_loss(draft.id, draft.type)
    config = fill(draft.id, kind.keys, draft.config)
    if len(draft.inputs) != 1:
        raise SpecError(f"{draft.id}: {draft.type} takes 1 prediction, not {len(draft.inputs)}")
    if draft.inputs[0] not in known or draft.inputs[0] in inputs:
        raise SpecError(f"{draft.id} takes {draft.inputs[0]!r}, which is not a node")
    prediction = known[draft.inputs[0]]
    try:
        target = TensorSpec(*kind.target(config, prediction.shape))
    except ShapeError as error:
        raise _shape_error(draft, str(error), known) from None
    check_tensor("the target", target)
    count = math.prod(prediction.shape)
    program = program_of(config) if draft.type == OPERATOR_LOSS else None
    saved_bytes, flops = (2 * program.sample_bytes, program.sample_flops) if program else (0, 0)
    node = Node(
        id=draft.id,
        type=draft.type,
        config=config,
        inputs=(*draft.inputs, TARGET),
        output=TensorSpec(()),
        param_shapes={},
        param_bytes=0,
        state_bytes=scratch_bytes(config) if program else 0,
        activation_bytes=2 * prediction.size_bytes + target.size_bytes + saved_bytes,
        flops_forward=kind.flops_per_element * count + flops,
        flops_backward=2 * count + flops,
        group=draft.group,
    )
    return node, target


def _with_gradient(*tensors: TensorSpec) -> int:
    """Bytes of tensors with their gradients, which integers do not have."""
    return sum(spec.size_bytes * (2 if spec.dtype == DTYPE else 1) for spec in tensors)


def _shape_error(draft: Draft, expected: str, known: Mapping[str, TensorSpec]) -> SpecError:
    given = " and ".join(f"{ref} gives {show(known[ref].shape)}" for ref in draft.inputs[:8])
    return SpecError(f"{draft.id}: {draft.type} expects {expected}, but {given}")


def at_length(graph: CompiledGraph, length: int) -> CompiledGraph:
    """The same network, with the same weights, for sequences of `length` tokens; cached.

    Every input's first dimension (after the batch's) becomes `length`.

    Raises:
        SpecError: the network does not take sequences, or not of this length.
    """
    if length in graph.by_length:
        return graph.by_length[length]
    if any(not spec.shape for spec in graph.inputs.values()):
        raise SpecError(f"the network {graph.name} does not take sequences")
    inputs = {
        name: TensorSpec((length, *spec.shape[1:]), spec.dtype)
        for name, spec in graph.inputs.items()
    }
    # The context, which limits `max_length`, defaults to the length of the inputs.
    pinned = dataclasses.replace(graph, context=graph.context_tokens) if graph.is_packed else graph
    resized = changed(graph, pinned, inputs=inputs)
    keep_latest(graph.by_length, length, resized, _LENGTHS_KEPT)
    return resized


def changed(
    graph: CompiledGraph,
    settings: Settings,
    *,
    name: str = "",
    inputs: Mapping[str, TensorSpec] | None = None,
    nodes: Sequence[Draft] = (),
    optimizer: Optimizer | None = None,
) -> CompiledGraph:
    """Recompiles a network with the given parts replaced. Raises SpecError."""
    optimizer = optimizer or graph.optimizer
    return compile_graph(
        name=name or graph.name,
        inputs=inputs or graph.inputs,
        nodes=nodes or list(map(draft_of, graph.nodes)),
        loss=dataclasses.replace(draft_of(graph.loss), inputs=graph.loss.inputs[:1]),
        optimizer=optimizer.type,
        optimizer_config=optimizer.config,
        optimizer_groups=optimizer.groups,
        settings=settings,
    )


def draft_of(node: Node) -> Draft:
    """Converts a compiled node back to its form in a spec."""
    return Draft(**{key.name: getattr(node, key.name) for key in dataclasses.fields(Draft)})


# --- JSON ---------------------------------------------------------------------


def _get(container: object, key: str, kind: type[T]) -> T:
    value = container.get(key) if isinstance(container, dict) else None
    if type(value) is not kind:
        raise MalformedError(f"a compiled graph has no {key} of the right type")
    return value


def _group(data: object) -> ParameterGroup:
    params = tuple(_get(data, "params", list))
    return ParameterGroup(params, _get(data, "config", dict), _get(data, "trainable", bool))


def _draft(data: object) -> Draft:
    inputs = _get(data, "inputs", list)
    if not all(isinstance(ref, str) for ref in inputs):
        raise MalformedError("a compiled graph has a node whose inputs are not names")
    assert isinstance(data, dict)  # it has inputs
    later: dict[str, Any] = {
        key: _get(data, key, kind)
        for key, kind in (("group", str), ("tied", str), ("codec", str), ("frozen", bool))
        if key in data
    }
    if "in_int8" in data:
        later["in_int8"] = tuple(map(str, _get(data, "in_int8", list)))
    id, layer_type = _get(data, "id", str), _get(data, "type", str)
    return Draft(id, layer_type, _get(data, "config", dict), tuple(inputs), **later)
