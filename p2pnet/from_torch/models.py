"""Converts a torch model to a network spec, and its weights to VNode states.

The model's forward is traced once (`recording.py`). Every operation that the output depends on
becomes a node. A module keeps its own name, so that weights keep torch's names. A function is named
after the module whose forward calls it. `operations.py` maps operations to components.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.builder import Builder, Ref, misplaced_batch
from p2pnet.from_torch.operations import apply_operation
from p2pnet.from_torch.recording import (
    Recording,
    ancestors_of,
    first_difference,
    forward_arguments,
    input_names,
    is_leaf,
    record,
)
from p2pnet.graph.catalogue.components import LOCAL_HEAD
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.settings import DTYPE, TensorSpec
from p2pnet.hops.tensors import Array
from p2pnet.vnode.state import BUFFER, PARAM, encode_state

log = logging.getLogger(__name__)


def spec_of(
    model: nn.Module,
    *,
    name: str,
    loss: str | Mapping[str, Any],
    optimizer: Mapping[str, Any],
    input_shape: object = None,
    seed: int = 0,
    cut_every: int | None = None,
    fuse: bool = True,
    **settings: Any,
) -> dict[str, Any]:
    """Returns a model's spec, with torch's own names as node ids.

    Args:
        loss: a type, or a mapping with `type` and torch's settings. If inputs are tokens and
            predictions are [tokens, classes], CrossEntropyLoss takes the last dimension as classes.
        input_shape: the shape of one sample, or one shape per argument name of the forward. It may
            be omitted if the first layer implies it.
        fuse: group cheap operations with their inputs, so that they share a host.
        settings: further keys of a spec: micro_batches, learning, clip_norm, ...

    Raises:
        SpecError: an operation is not supported. The message names it and suggests an alternative.
    """

    parts = decompose(model, inputs_of(model, input_shape), fuse=fuse)
    described = {"type": loss} if isinstance(loss, str) else dict(loss)
    config = {key: value for key, value in described.items() if key != "type"}
    tokens = any(given["dtype"] == "int64" for given in parts.inputs.values())
    if described.get("type") == "CrossEntropyLoss" and tokens and len(parts.output.shape) > 1:
        config.setdefault("class_dim", -1)
    last: dict[str, Any] = {"id": _loss_id(parts.nodes), "type": described.get("type", "")}
    last |= {"config": config, "inputs": [parts.output.id]}
    if fuse:
        last["group"] = next(n["group"] for n in parts.nodes if n["id"] == parts.output.id)
    spec: dict[str, Any] = {
        "name": name,
        "inputs": parts.inputs,
        "nodes": parts.nodes,
        "loss": last,
        "optimizer": dict(optimizer),
        "seed": seed,
        **settings,
    }
    if cut_every is not None:
        spec["cut_every"] = cut_every
    return spec


def states_of(model: nn.Module, graph: CompiledGraph) -> dict[str, bytes]:
    """Returns the initial state of every VNode with weights, taken from the model, as safetensors.

    The auxiliary heads of local learning are not part of the model, so they are initialised from
    the seed.

    Raises:
        SpecError: a weight's dtype differs from the network's.
    """
    weights = {name: tensor.detach().cpu().numpy() for name, tensor in model.state_dict().items()}
    states: dict[str, bytes] = {}
    for node in graph.nodes:
        tensors: dict[str, Array] = {}
        for kind, names in ((PARAM, node.param_shapes), (BUFFER, node.buffers)):
            for name in names if node.type != LOCAL_HEAD else ():
                array = weights[_torch_name(node, name)]
                dtype = node.buffers[name].dtype if kind == BUFFER else "float32"
                if array.dtype.name != dtype:
                    raise SpecError(
                        f"{node.id}.{name} is {array.dtype.name}, not {dtype}: convert the model "
                        "with model.float()"
                    )
                tensors[kind + name] = array.reshape(node.param_shapes.get(name, array.shape))
        if tensors and not node.tied:
            states[node.id] = encode_state(tensors, 0)
    return states


def torch_names(graph: CompiledGraph, weights: Mapping[str, Array]) -> dict[str, Array]:
    """Renames weights from VNODE.NAME to the keys of the model's state_dict.

    Tied weights appear twice, as in torch. The auxiliary heads of local learning are omitted.
    """
    found: dict[str, Array] = {}
    for node in graph.nodes:
        if node.type == LOCAL_HEAD:
            continue
        shared = ("weight",) if node.tied and node.config["kept_as"] == "module" else ()
        for name in (*node.param_shapes, *node.buffers, *shared):
            array = weights[f"{node.tied or node.id}.{name}"]
            is_batched = node.config.get("kept_as") == "batched parameter"
            found[_torch_name(node, name)] = array[None] if is_batched else array
    return found


def _torch_name(node: Node, name: str) -> str:
    bare = str(node.config.get("kept_as", "")).endswith("parameter")
    return node.id if bare else f"{node.id}.{name}"


def _loss_id(nodes: list[dict[str, Any]]) -> str:
    taken = [node["id"] for node in nodes]
    return next(id for id in ("loss", "loss_1", "loss_2") if id not in taken)


_BACKWARD_HOOKS = ("_backward_pre_hooks", "_backward_hooks")
_HOOKS = ("_forward_pre_hooks", "_forward_hooks", *_BACKWARD_HOOKS)


@dataclass(slots=True)
class Decomposed:
    """The parts of a spec that come from a model."""

    inputs: dict[str, dict[str, Any]]
    nodes: list[dict[str, Any]]
    output: Ref


def decompose(model: nn.Module, inputs: Mapping[str, TensorSpec], *, fuse: bool) -> Decomposed:
    """Converts a model to nodes, in execution order.

    `inputs` is keyed by the forward's argument names. Inputs that reach an Embedding become int64.
    With `fuse`, cheap operations share the group of their input.

    Raises:
        SpecError: an operation is not supported. The message names it and suggests an alternative.
    """
    for name, weight in model.named_parameters():
        if weight.dtype != torch.float32:
            kind = str(weight.dtype).removeprefix("torch.")
            raise SpecError(f"{name} is {kind}, not {DTYPE}: convert the model with model.float()")
    _check_hooks(model)
    recording = record(model, inputs, training=True)
    _warn_if_eval_differs(model, inputs, recording)
    names = list(inputs)
    renamed = {name: name if len(names) > 1 else "x" for name in names}
    tokens = frozenset(renamed[name] for name in recording.integers)
    builder = Builder(recording.model, recording.batch, tokens)
    for call in ancestors_of(recording.prediction):
        if call.kind == "input":
            builder.values[call] = Ref(renamed[call.name], tuple(inputs[call.name].shape))
        elif call.kind != "constant":
            builder.values[call] = apply_operation(builder, call)
    if not builder.nodes:
        raise SpecError("the model has no layers")
    output = builder.values.get(recording.prediction)
    if not isinstance(output, Ref):
        raise SpecError(
            f"the forward of {type(model).__name__} must return one tensor, the prediction"
        )
    if not output.is_plain:
        raise misplaced_batch(recording.prediction, "dimension 0 of its output is not the batch")
    builder.feed_constants(renamed[names[0]])
    _check_buffers(recording.changed, builder)
    for spec in builder.nodes:
        if "tied" not in spec and _is_frozen(model, spec["id"]):
            spec["trainable"] = False
        if fuse:
            spec["group"] = builder.groups[spec["id"]]
    specs = {
        id: {"shape": list(inputs[name].shape), "dtype": "int64" if id in tokens else DTYPE}
        for name, id in renamed.items()
    }
    return Decomposed(specs, builder.nodes, output)


def inputs_of(model: nn.Module, shape: object) -> dict[str, TensorSpec]:
    """Returns the model's inputs, keyed by the forward's argument names.

    `shape` is one shape for all inputs, a mapping by name, or None to infer it from the first
    layer.

    Raises:
        SpecError: no shape is given, and the first layer does not imply one.
    """
    names = input_names(model)
    if not names:
        inner = [name for name, _ in model.named_children()]
        instead = f": pass the model in it, model.{inner[0]}" if len(inner) == 1 else ""
        raise SpecError(f"the forward of {type(model).__name__} takes no input by name{instead}")
    if isinstance(shape, Mapping):
        known = [argument.name for argument in forward_arguments(model)]
        for name in shape:
            if name not in known:
                raise SpecError(
                    f"input_shape has {name!r}, but the forward takes {', '.join(known)}"
                )
        names = [name for name in known if name in shape]
        if names != sorted(names):
            log.warning(
                "the forward takes %s, but tuples of inputs are in alphabetical order: pass dicts",
                ", ".join(names),
            )
        return {name: TensorSpec(tuple(shape[name])) for name in names}
    if shape is not None:
        return {name: TensorSpec(_plain_shape(shape)) for name in names}
    first = next((m for m in model.modules() if m is not model and not list(m.children())), None)
    if first is None:
        raise SpecError("the model has no layers")
    for attribute in ("in_features", "normalized_shape"):
        if len(names) == 1 and hasattr(first, attribute):
            return {names[0]: TensorSpec(_plain_shape(getattr(first, attribute)))}
    raise SpecError(
        f"the first layer, {type(first).__name__}, does not imply the input's shape: pass "
        "input_shape=..., the shape of one sample"
    )


def _check_hooks(model: nn.Module) -> None:
    """Raises SpecError for hooks and patched forwards, which hosts would not run."""
    for name, module in model.named_modules():
        where = f"layer {name}" if name else "the model"
        leaf = is_leaf(module)
        if any(getattr(module, hooks) for hooks in (_HOOKS if leaf else _BACKWARD_HOOKS)):
            raise SpecError(
                f"{where} has a hook, which would not be called: do its work in the forward "
                "(spectral_norm and weight_norm are hooks)"
            )
        if leaf and "forward" in vars(module):
            raise SpecError(
                f"{where} has a forward on the instance: define a class with this forward"
            )
    for name, weight in model.named_parameters():
        if weight._backward_hooks:
            raise SpecError(f"{name} has a gradient hook, which would not be called: remove it")


def _warn_if_eval_differs(
    model: nn.Module, inputs: Mapping[str, TensorSpec], recording: Recording
) -> None:
    """Warns if the forward differs in eval mode, since a network has only a training mode."""
    try:
        place = first_difference(recording, record(model, inputs, training=False))
    except SpecError:
        return
    if place:
        log.warning(
            "the forward of %s differs after model.eval(), first at %s: the network always "
            "behaves as in training mode",
            type(model).__name__, place,
        )  # fmt: skip


def _check_buffers(changed: Sequence[str], builder: Builder) -> None:
    """Raises SpecError if the forward modifies any buffer other than BatchNorm's statistics."""
    norms = {node["id"] for node in builder.nodes if node["type"].startswith("BatchNorm")}
    for name in changed:
        if name.rpartition(".")[0] not in norms:
            raise SpecError(
                f"the forward changes {name} in place: a forward must not change weights or buffers"
            )


def _is_frozen(model: nn.Module, id: str) -> bool:
    """Whether a layer's weights have requires_grad=False; raises SpecError if only some have."""
    trained: dict[bool, str] = {}
    for name, param in model.named_parameters(remove_duplicate=False):
        if name == id or name.startswith(f"{id}."):
            trained.setdefault(param.requires_grad, name)
    if len(trained) > 1:
        raise SpecError(
            f"{trained[False]} has requires_grad=False, but {trained[True]} is trained: freeze a "
            "whole layer, or none of it"
        )
    return False in trained


def _plain_shape(value: Any) -> tuple[int, ...]:
    return tuple(value) if isinstance(value, list | tuple | torch.Size) else (int(value),)
