"""Finds the torch module for a type in the catalogue."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from p2pnet.compute.layers.layer_types import LAYER_TYPES
from p2pnet.compute.layers.modules import MODULES


def module_factory(type: str) -> Callable[..., nn.Module]:
    """The constructor for a type in the catalogue."""
    return (MODULES if type in MODULES else LAYER_TYPES)[type]
