"""Converts a user's module, loss and optimizer, and checks the result. `submit` starts here."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.from_torch.check import check_conversion
from p2pnet.from_torch.losses import Loss, torchs_loss
from p2pnet.from_torch.models import check_parameters, spec_and_loss, states_of
from p2pnet.from_torch.random_batches import Batch
from p2pnet.from_torch.reference import Reference, check_no_gradient_hooks, keeping_state
from p2pnet.from_torch.torch_optimizer import read_optimizer
from p2pnet.from_torch.trial import training_copy, without_validation, zeros_for
from p2pnet.from_torch.weight_names import weight_places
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
        options: see `spec_and_loss`.

    Raises:
        SpecError: the network is invalid, or would differ from the module.
        ResourceError: this machine's memory is too small for the check.
    """
    check_parameters(model)
    check_no_gradient_hooks(model)
    given = read_optimizer(optimizer, model)
    owner = getattr(loss, "__self__", loss)
    originals = {"": model, **({"loss": owner} if isinstance(owner, nn.Module) else {})}
    with keeping_state(originals.values()):
        module = training_copy(model)
        for name, param in module.named_parameters():
            param.requires_grad_(name in given.trained)
        spec, objective = spec_and_loss(module, loss=loss, optimizer=given.usual, **options)
        graph = load_spec(spec, overrides=overrides)
        places = weight_places(graph)
        if groups := given.spec_groups(graph, places):
            spec["optimizer"]["groups"] = groups
            graph = load_spec(spec, overrides=overrides)
        states = states_of(module, graph)
        if graph.trainable:
            states = given.with_state(states, places)
        if isinstance(objective.function, nn.Module):
            originals["loss"] = objective.function  # its copy is what runs
        reference = Reference(module, partial(_call, graph, objective), given, originals)
        spec |= check_conversion(graph, states, places, objective, reference)
    return spec, states


def _call(
    graph: CompiledGraph, loss: Loss, module: nn.Module, batch: Batch, trains: bool
) -> Tensor:
    """The module's loss in training, and otherwise the output that the network should have."""
    inputs = {name: batch[name] for name in graph.inputs}
    target = batch[TARGET]
    if graph.ignores_target:
        target = zeros_for({TARGET: loss.target}, len(target))[TARGET]
    with without_validation():
        result = module(**inputs) if len(inputs) > 1 else module(*inputs.values())
        if not trains:
            return loss.network_output(result, len(target))
        if loss.function is not None:
            return loss.function(loss.taken(result), target).reshape(())
    prediction, config = loss.taken(result), dict(loss.described or {})
    if config["type"] == GIVEN_GRADIENT:
        return torch.sum(prediction * target)
    config.pop("class_dim", None)
    if graph.class_dim == -1:
        prediction, target = prediction.flatten(0, -2), target.flatten()
    measure = torchs_loss(config)
    assert measure is not None  # the catalogue's other losses are torch's
    found: Tensor = measure(prediction, target)
    return found
