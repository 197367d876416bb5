"""What clients do: submit, train, run and download networks. `p2pnet.api` makes it public."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    if name in ("AsyncClient", "AsyncNetwork", "Client", "Network"):  # once defined here
        return getattr(import_module("p2pnet"), name)
    raise AttributeError(f"module 'p2pnet.client' has no attribute {name!r}")
