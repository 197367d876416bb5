"""Converts a user's module, loss and optimizer, and checks the result. `submit` starts here."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.check import check_conversion
from p2pnet.from_torch.models import spec_of, states_of, torch_names
from p2pnet.from_torch.random_batches import Batch
from p2pnet.from_torch.reference import Reference, check_no_gradient_hooks, keeping_state
from p2pnet.from_torch.torch_optimizer import Places, read_optimizer
from p2pnet.from_torch.torch_settings import described_loss
from p2pnet.graph.catalogue.losses_and_optimizers import GIVEN_GRADIENT
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.graph.spec import load_spec


def convert(
    model: nn.Module,
    *,
    loss: Any,
    optimizer: object,
    overrides: Mapping[str, Any] | None = None,
    **options: Any,
) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Returns a network's spec and initial states. Its arguments and the random state stay as is.

    Args:
        overrides: see `load_spec`.
        options: see `spec_of`.

    Raises:
        SpecError: the network is invalid, or would differ from the module.
        ResourceError: this machine's memory is too small for the check.
    """
    check_no_gradient_hooks(model)
    given = read_optimizer(optimizer, model)
    owner = getattr(loss, "__self__", loss)
    originals = {"": model, **({"loss": owner} if isinstance(owner, nn.Module) else {})}
    with keeping_state(originals.values()):
        module = _copy_of(model, given.trained)
        spec = spec_of(module, loss=described_loss(loss), optimizer=given.usual, **options)
        graph = load_spec(spec, overrides=overrides)
        places = _weight_places(graph)
        if groups := given.spec_groups(graph, places):
            spec["optimizer"]["groups"] = groups
            graph = load_spec(spec, overrides=overrides)
        states = states_of(module, graph)
        if graph.trainable:
            states = given.with_state(states, places)
        reference = Reference(module, partial(_call, graph, loss), given, originals)
        check_conversion(graph, states, places, reference)
    return spec, states


def _copy_of(model: nn.Module, trained: Collection[str]) -> nn.Module:
    """A copy on the CPU, in training mode, in which only `trained` have gradients."""
    copies: dict[int, Any] = {}
    for name, param in model.named_parameters():
        if isinstance(param, nn.UninitializedParameter):
            raise SpecError(f"{name} has no shape yet: call the model once before you submit it")
        copies[id(param)] = nn.Parameter(param.detach().to("cpu", copy=True), name in trained)
    module = copy.deepcopy(model, copies).cpu()
    kept = [layer for layer in module.modules() if module.training and not layer.training]
    module.train()
    for layer in kept:
        layer.training = False
    return module


def _weight_places(graph: CompiledGraph) -> Places:
    places = [(n.id, name) for n in graph.nodes for name in (*n.param_shapes, *n.buffers)]
    numbered = {".".join(place): np.array([number]) for number, place in enumerate(places)}
    return {name: places[found.item()] for name, found in torch_names(graph, numbered).items()}


def _call(graph: CompiledGraph, loss: Any, module: nn.Module, batch: Batch, trains: bool) -> Tensor:
    inputs = {name: batch[name] for name in graph.inputs}
    output = module(*inputs.values()) if len(inputs) == 1 else module(**inputs)
    if isinstance(output, Mapping):
        output = output["logits"] if "logits" in output else next(iter(output.values()))
    if isinstance(output, tuple | list):
        output = next(each for each in output if each is not None)
    prediction: Tensor = output
    if not trains:
        return prediction
    target, config = batch[TARGET], described_loss(loss)
    kind = config.pop("type")
    if kind == GIVEN_GRADIENT:
        return (prediction * target).sum()
    if config.pop("class_dim", graph.loss.config.get("class_dim")) == -1:
        prediction, target = prediction.flatten(0, -2), target.flatten()
    if not isinstance(loss, nn.Module):
        for key in config.keys() & {"weight", "pos_weight"}:
            config[key] = torch.tensor(config[key]) if config[key] else None
        loss = getattr(nn, kind)(**config)
    found: Tensor = copy.deepcopy(loss).cpu()(prediction, target)
    return found
