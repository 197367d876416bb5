"""Detects that the local node needs a restart, for `doctor` and for commands that fail."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pnet.base.source_code import installed_build

if TYPE_CHECKING:
    from p2pnet.v1.control_pb2 import InfoReply

RESTART = "restart it with `p2pnet leave`, then `p2pnet join`"


def why_restart(node: InfoReply) -> str:
    """Returns why the local node should be restarted, or ""."""
    if node.needs_restart:
        return f"the local node has paused: {node.needs_restart}"
    if node.grpc and node.build != installed_build():  # without gRPC, it runs in this process
        return "the local node runs another version of p2pnet than this command (was it updated?)"
    return ""
