"""Converts torch's losses and optimizers to their form in a spec, without importing torch."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from p2pnet.errors import SpecError

# Optimizer arguments that choose an implementation, and do not affect results.
_IGNORED_ARGUMENTS = ("params", "foreach", "fused", "capturable", "differentiable")


def described_loss(given: object) -> dict[str, Any]:
    """Returns a loss's `type` and settings, given a mapping, a name, a torch class or an instance.

    Raises:
        SpecError: `given` is none of these.
    """
    if not isinstance(given, str | Mapping | type) and not hasattr(given, "forward"):
        raise SpecError(
            f"{_type_name(given)} is not a loss: pass for example loss='CrossEntropyLoss'"
        )
    settings = vars(given) if hasattr(given, "forward") else {}
    return _described(given, settings | settings.get("_buffers", {}))  # class weights are a buffer


def described_optimizer(given: object) -> dict[str, Any]:
    """Like `described_loss`, for an optimizer. Its parameter list is ignored: all are trained."""
    groups = getattr(given, "param_groups", None)
    if not isinstance(given, str | Mapping | type) and groups is None:
        raise SpecError(
            f"{_type_name(given)} is not an optimizer: pass for example optimizer='Adam'"
        )
    if groups and len(groups) > 1:
        raise SpecError(
            "the optimizer has several parameter groups, but a network supports only one: "
            "pass for example optimizer={'type': 'Adam', 'lr': 0.001}"
        )
    found = _described(given, groups[0] if groups else {})
    if found.get("type") == "Muon" and not isinstance(given, str | Mapping):
        raise SpecError(
            "p2pnet's Muon has AdamW's settings, unlike torch's: pass for example "
            "optimizer={'type': 'Muon', 'lr': 0.001}"
        )
    return found


def _described(given: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """`settings` holds the torch object's constructor arguments, among other attributes."""
    if isinstance(given, Mapping):
        return dict(given)
    if isinstance(given, str):
        return {"type": given}
    kind = given if isinstance(given, type) else type(given)
    if not kind.__module__.startswith("torch."):
        raise SpecError(f"the class {kind.__name__} is not torch's: hosts do not have its code")
    found: dict[str, Any] = {"type": kind.__name__}
    for name, parameter in inspect.signature(kind).parameters.items():
        value = settings.get(name, parameter.default)
        plain = isinstance(value, int | float | str | tuple)
        is_default = value is parameter.default or (plain and value == parameter.default)
        if name not in _IGNORED_ARGUMENTS and not is_default:
            value = value.tolist() if hasattr(value, "tolist") else value  # a tensor
            found[name] = list(value) if isinstance(value, tuple) else value
    return found


def _type_name(given: object) -> str:
    return str(getattr(given, "__name__", type(given).__name__))
