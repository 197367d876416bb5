"""Converts a torch model to a network spec, and its weights to VNode states.

torch.export captures the forward as ATen operators (`capture.py`, `variants.py`). The catalogue's
layers among them become nodes of their own (`layers.py`), and the rest becomes operator graphs
(`partition.py`, `programs.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.compute.state import BUFFER, PARAM, encode_state
from p2pnet.errors import SpecError
from p2pnet.from_torch.capture import Forward, Tensors
from p2pnet.from_torch.example import read_example
from p2pnet.from_torch.layers import Recognizer
from p2pnet.from_torch.losses import Loss, find_loss, joined, loss_in_trial, loss_node
from p2pnet.from_torch.nodes import Nodes
from p2pnet.from_torch.ops import Op
from p2pnet.from_torch.partition import Part, partition, portable_ops, with_updates
from p2pnet.from_torch.tracing import Traceable
from p2pnet.from_torch.trial import (
    Trial,
    as_sent,
    input_shapes,
    plain_shape,
    possible_inputs,
    random_states_kept,
    run_trial,
    trained_keys,
    training_copy,
)
from p2pnet.from_torch.variants import for_any_batch, for_both_modes
from p2pnet.from_torch.weight_names import keys_of
from p2pnet.graph.catalogue.operator_graphs import program_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import (
    BATCH_MAX,
    DTYPE,
    INTEGER_DTYPE,
    SMALL_DTYPES,
    TARGET,
    TensorSpec,
    dtypes_text,
)
from p2pnet.hops.tensors import Array


def spec_of(model: nn.Module, **options: Any) -> dict[str, Any]:
    """Returns a model's spec; see `spec_and_loss`."""
    return spec_and_loss(model, **options)[0]


def spec_and_loss(
    model: nn.Module,
    *,
    name: str,
    loss: Any,
    optimizer: Mapping[str, Any],
    example: Any = None,
    input_shape: object = None,
    target_shape: Sequence[int] | None = None,
    blocks: Sequence[str] = (),
    seed: int = 0,
    cut_every: int | None = None,
    fuse: bool = True,
    **settings: Any,
) -> tuple[dict[str, Any], Loss]:
    """Returns a model's spec, with torch's own names as node ids, and how its loss is called.

    Args:
        loss: a type, a mapping with `type` and torch's settings, or a function of the forward's
            result and the target.
        example: a batch (x, y), whose shapes and dtypes the network takes.
        input_shape: without it, the shape of one sample, or one shape per argument name of the
            forward. It may be omitted if the first layer implies it.
        target_shape: likewise, if it is not that of an output, of its classes, or of an input.
        blocks: modules that each begin a group.
        fuse: without `blocks`, group cheap operations with their inputs, so that they share a host.
        settings: further keys of a spec: micro_batches, learning, clip_norm, ...

    Raises:
        SpecError: the model or the loss cannot be converted. The message says where, and why.
    """
    check_parameters(model)
    with random_states_kept():
        largest = _largest_batch(settings)
        if example is None:
            trial = run_trial(model, possible_inputs(input_shapes(model, input_shape)), [largest])
            target = None if target_shape is None else TensorSpec(plain_shape(target_shape))
        elif input_shape is None and target_shape is None:
            form = read_example(model, example)
            trial = run_trial(model, [form.inputs], [min(form.size, largest), largest])
            target = form.target
        else:
            raise SpecError("the example has the shapes: leave out input_shape and target_shape")
        objective = find_loss(loss, trial, target)
        trained = trained_keys(trial.model, [loss_in_trial(objective, trial)])
        wrapper = _Outputs(training_copy(model), trial.inputs, objective)
        tensors = Tensors(wrapper.root)
        forward = _captured(wrapper, trial, tensors)
        joining = joined(forward.outputs)
        ops = with_updates(
            [*forward.ops, *joining], forward.updates, (joining or forward.outputs)[-1]
        )
        objective = replace(objective, parts=forward.outputs if joining else ())
        last = loss_node(objective, trial, ops[-1])
    ids = {argument: argument if len(trial.inputs) > 1 else "x" for argument in trial.inputs}
    nodes = Nodes(ids, dict(model.named_modules(remove_duplicate=False)), trained)
    nodes.add(*_parts(ops, trial, tensors, trained))
    if not nodes.specs:
        raise SpecError("the model has no layers")
    nodes.keep_unused(tensors.by_key.values())
    last |= {"id": nodes.free_id("loss"), "inputs": [nodes.id_of(ops[-1])]}
    if blocks or fuse:
        nodes.group_by_blocks(blocks) if blocks else nodes.group_cheap_nodes()
        last["group"] = next(n["group"] for n in nodes.specs if [n["id"]] == last["inputs"])
    spec: dict[str, Any] = {
        "name": name,
        "inputs": {
            ids[argument]: {"shape": list(given.shape), "dtype": as_sent(given).dtype}
            for argument, given in trial.inputs.items()
        },
        "nodes": nodes.specs,
        "loss": last,
        "optimizer": dict(optimizer),
        "seed": seed,
        **settings,
    }
    if cut_every is not None:
        spec["cut_every"] = cut_every
    taken = {ids[argument]: given.dtype for argument, given in trial.inputs.items()}
    if objective.function is not None and program_of(last["config"]).uses(1):
        taken[TARGET] = objective.target.dtype
    if small := {name: [dtype] for name, dtype in taken.items() if dtype in SMALL_DTYPES}:
        spec["data_dtypes"] = dtypes_text(small)
    return spec, objective


def _largest_batch(settings: Mapping[str, Any]) -> int:
    """In rounds, `batch_max` does not limit the batches. The compiler refuses an invalid one."""
    limit = settings.get("batch_max")
    is_limited = isinstance(limit, int) and not settings.get("rounds")
    return min(settings["batch_max"], BATCH_MAX) if is_limited else BATCH_MAX


def check_parameters(model: nn.Module) -> None:
    """Raises SpecError unless all parameters have a shape, and are float32."""
    for name, weight in model.named_parameters():
        if isinstance(weight, nn.UninitializedParameter):
            raise SpecError(f"{name} has no shape yet: call the model once before you submit it")
        if weight.dtype != torch.float32:
            raise SpecError(
                f"{name} is {str(weight.dtype).removeprefix('torch.')}, but networks keep and send "
                f"{DTYPE}: if that precision will do, submit model.float()"
            )


class _Outputs(nn.Module):
    """A model whose forward takes its inputs `as_sent`, and returns the tensors for the loss."""

    def __init__(self, root: nn.Module, inputs: Mapping[str, TensorSpec], loss: Loss) -> None:
        super().__init__()
        self.root, self._inputs, self._outputs = root, inputs, loss.outputs

    def forward(self, *sent: Tensor) -> list[Tensor]:
        inputs = {
            name: tensor.to(getattr(torch, spec.dtype))
            for (name, spec), tensor in zip(self._inputs.items(), sent, strict=True)
        }
        with Traceable():
            return self._outputs(self.root(**inputs))


def _captured(wrapper: _Outputs, trial: Trial, tensors: Tensors) -> Forward:
    """The forward for any batch, in both modes. Leaves the wrapper in eval mode."""
    sent = {name: as_sent(spec) for name, spec in trial.inputs.items()}
    training = for_any_batch(wrapper, sent, tensors, trial)
    return for_both_modes(training, for_any_batch(wrapper.eval(), sent, tensors, trial))


def _parts(
    ops: Sequence[Op], trial: Trial, tensors: Tensors, trained: set[str]
) -> tuple[list[Part], Recognizer]:
    """Divides the ops into nodes.

    An operator graph has fixed shapes, but generating text needs sequences of any length. So a
    language model consists only of the catalogue's components, if that is possible.
    """
    portable = portable_ops(ops, trial.attention)
    recognizer = Recognizer(ops, portable, tensors.by_key, trained, trial)
    tokens, *others = trial.inputs.values()
    if not others and tokens.dtype == INTEGER_DTYPE and tokens.shape == (*ops[-1].sample[:-1],):
        parts = partition(ops, portable, recognizer.layers(every_function=True))
        if all(part.layer for part in parts):
            return parts, recognizer
    return partition(ops, portable, recognizer.layers(every_function=False)), recognizer


# Weights


def states_of(model: nn.Module, graph: CompiledGraph) -> dict[str, bytes]:
    """Returns the initial state of every VNode with weights, taken from the model, as safetensors.

    The auxiliary heads of local learning are not part of the model, so they are initialised from
    the seed.
    """
    weights: dict[str, Tensor] = {
        **dict(model.named_parameters(remove_duplicate=False)),
        **dict(model.named_buffers(remove_duplicate=False)),
    }
    states: dict[str, bytes] = {}
    for node in graph.nodes:
        tensors: dict[str, Array] = {}
        for name, keys, _ in keys_of(node) if not node.tied else ():
            array = weights[keys[0]].detach().cpu().numpy()
            if name in node.param_shapes:
                tensors[PARAM + name] = array.reshape(node.param_shapes[name])
            else:
                tensors[BUFFER + name] = array
        if tensors:
            states[node.id] = encode_state(tensors, 0)
    return states
