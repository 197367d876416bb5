"""Converts a torch optimizer: its settings, its parameter groups, and the state that it has."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.compute.state import OPTIMIZER, decode_state, encode_state
from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.losses_and_optimizers import MUON, OPTIMIZERS
from p2pnet.graph.compiled import CompiledGraph

Places = Mapping[str, tuple[str, str]]  # by a weight's name in torch: its VNode, and its name there

# Optimizer arguments that choose an implementation, and do not affect results.
_IGNORED_ARGUMENTS = ("params", "foreach", "fused", "capturable", "differentiable")
_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


@dataclass(frozen=True)
class UserOptimizer:
    """The optimizer that a user has given, in terms of a model's parameter names.

    Attributes:
        usual: its `type`, and the settings of the group with the largest learning rate.
        trained: the parameters that it updates, each with the settings that differ from `usual`.
        state: its tensors by parameter, if it has taken steps.
    """

    usual: dict[str, Any]
    trained: dict[str, dict[str, Any]]
    state: dict[str, dict[str, Tensor]] = field(default_factory=dict)

    def spec_groups(self, graph: CompiledGraph, places: Places) -> list[dict[str, Any]]:
        """The `groups` of the optimizer in a network's spec."""
        settings: dict[tuple[str, str], Mapping[str, Any]] = {
            (vnode, name): {"trainable": False}
            for vnode, name in places.values()
            if name in graph.node(vnode).param_shapes and not graph.is_frozen(vnode)
        }
        settings |= {places[n]: own for n, own in self.trained.items() if places.get(n) in settings}
        groups: dict[str, dict[str, Any]] = {}
        for (vnode, name), own in settings.items():
            if own:
                groups.setdefault(repr(own), {"params": [], **own})["params"] += [f"{vnode}.{name}"]
        return list(groups.values())

    def with_state(self, states: Mapping[str, bytes], places: Places) -> dict[str, bytes]:
        """Adds its state to the states of VNodes, so that training continues as in torch."""
        added: dict[str, dict[str, Any]] = {}
        for name in filter(places.__contains__, self.state):
            vnode, param = places[name]
            for key, tensor in self.state[name].items():
                array = tensor.detach().to("cpu", torch.float32).numpy()
                added.setdefault(vnode, {})[f"{OPTIMIZER}{param}.{key}"] = array
        return dict(states) | {
            vnode: encode_state({**decode_state(states[vnode])[0], **more}, 0)
            for vnode, more in added.items()
        }


def read_optimizer(given: object, model: nn.Module) -> UserOptimizer:
    """Reads a mapping, a name, a torch class or an instance. Only an instance selects parameters.

    Raises:
        SpecError: `given` is none of these, or does what a network's optimizer would not.
    """
    names = {param: name for name, param in model.named_parameters()}
    everything: dict[str, dict[str, Any]] = {
        name: {} for param, name in names.items() if param.requires_grad
    }
    if isinstance(given, str | Mapping):
        usual = {"type": given} if isinstance(given, str) else dict(given)
        if "groups" in usual:
            raise SpecError("a module's parameter groups need a torch optimizer: pass one")
        return UserOptimizer(usual, everything)
    kind = _kind_of(given)
    if not isinstance(given, torch.optim.Optimizer):
        return UserOptimizer({"type": kind.__name__}, everything)
    _check_nothing_attached(given)
    defaults = {
        name: _plain(parameter.default)
        for name, parameter in inspect.signature(kind).parameters.items()
        if name not in _IGNORED_ARGUMENTS
    }
    fastest = max(given.param_groups, key=lambda group: float(group["lr"]))
    usual = _differing(fastest, defaults)
    trained, state = {}, {}
    for group in given.param_groups:
        own = _differing(group, defaults | usual)
        for param in filter(lambda param: param.requires_grad, group["params"]):
            if param not in names:
                raise SpecError(
                    f"the optimizer has a parameter of shape {list(param.shape)} that is not the "
                    "model's: create it from this model, and move a loss's weights into the model"
                )
            trained[names[param]] = own
            if kept := given.state.get(param):
                state[names[param]] = {k: v for k, v in kept.items() if isinstance(v, Tensor)}
    return UserOptimizer({"type": kind.__name__, **usual}, trained, state)


def _kind_of(given: object) -> type:
    kind = given if isinstance(given, type) else type(given)
    if not issubclass(kind, torch.optim.Optimizer):
        name = getattr(given, "__name__", kind.__name__)
        raise SpecError(f"{name} is not an optimizer: pass for example optimizer='Adam'")
    if not kind.__module__.startswith("torch."):
        raise SpecError(f"the optimizer {kind.__name__} is not torch's: hosts do not have its code")
    if kind.__name__ == MUON:
        raise SpecError(
            "p2pnet's Muon has AdamW's settings, unlike torch's: pass for example "
            "optimizer={'type': 'Muon', 'lr': 0.001}"
        )
    if kind.__name__ not in OPTIMIZERS:
        raise SpecError(f"hosts cannot run {kind.__name__}, only {', '.join(OPTIMIZERS)}")
    return kind


def _check_nothing_attached(optimizer: torch.optim.Optimizer) -> None:
    if any(getattr(optimizer, hooks) for hooks in _HOOKS):
        raise SpecError("the optimizer has a hook, but hosts cannot call Python code")
    if any("initial_lr" in group for group in optimizer.param_groups):
        raise SpecError(
            "the optimizer has a learning rate scheduler, which hosts cannot call: create it "
            "without one, and pass the schedule to train"
        )


def _differing(group: Mapping[str, Any], others: Mapping[str, Any]) -> dict[str, Any]:
    """A group's settings that differ from `others`."""
    found = {name: _plain(group[name]) for name in others if name in group}
    return {name: value for name, value in found.items() if value != others[name]}


def _plain(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return list(map(_plain, value))
    return value.tolist() if hasattr(value, "tolist") else value  # a tensor, or numpy's number
