"""p2pnet: a volunteer network that trains and serves one community-governed neural network.

Importing this package is cheap, because the public classes are loaded on first use.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

# gRPC's fork support occasionally kills the workers of torch's DataLoader. They make no gRPC calls,
# so it is not needed. gRPC reads this variable when it is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from p2pnet.base.versions import VERSION

__version__ = VERSION
__all__ = [
    "AsyncClient", "AsyncNetwork", "Client", "MemberFailed", "MemberJoined", "MemberLeft",
    "Network", "Node", "Snapshot", "VNodeMoved", "__version__",
]  # fmt: skip

if TYPE_CHECKING:
    from p2pnet.api.async_client import AsyncClient
    from p2pnet.api.async_network import AsyncNetwork
    from p2pnet.api.blocking import Client, Network
    from p2pnet.api.node import Node
    from p2pnet.api.watch import MemberFailed, MemberJoined, MemberLeft, Snapshot, VNodeMoved

_MODULES = {
    "AsyncClient": "api.async_client",
    "AsyncNetwork": "api.async_network",
    "Client": "api.blocking",
    "Network": "api.blocking",
    "Node": "api.node",
}


def __getattr__(name: str) -> Any:
    if name == "testing":
        return import_module("p2pnet.testing")
    if name in __all__ and name != "__version__":
        return getattr(import_module(f"p2pnet.{_MODULES.get(name, 'api.watch')}"), name)
    raise AttributeError(f"module 'p2pnet' has no attribute {name!r}")
