"""Converts one of torch's losses to its form in a spec."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any


def described_loss(given: Any) -> dict[str, Any]:
    """Returns a loss's `type` and settings, given a mapping, a name, a class or an instance."""
    if isinstance(given, Mapping):
        return dict(given)
    if isinstance(given, str):
        return {"type": given}
    kind = given if isinstance(given, type) else type(given)
    settings = {} if given is kind else vars(given) | given._buffers  # class weights are a buffer
    found: dict[str, Any] = {"type": kind.__name__}
    for name, parameter in inspect.signature(kind).parameters.items():
        value = settings.get(name, parameter.default)
        plain = isinstance(value, int | float | str | tuple)
        if not (value is parameter.default or (plain and value == parameter.default)):
            value = value.tolist() if hasattr(value, "tolist") else value  # a tensor
            found[name] = list(value) if isinstance(value, tuple) else value
    return found
