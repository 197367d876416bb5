"""Detects that the local node needs a restart, for `doctor` and for commands that fail."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from p2pnet.base.source_code import installed_build
from p2pnet.errors import NotFoundError, P2PNetError, SpecError

if TYPE_CHECKING:
    from p2pnet.client.api import Client
    from p2pnet.client.query_client import QueryClient
    from p2pnet.v1.control_pb2 import InfoReply

RESTART = "restart it with `p2pnet leave`, then `p2pnet join`"
INFO_TIMEOUT_S = 2.0


def why_restart(node: InfoReply) -> str:
    """Returns why the local node should be restarted, or ""."""
    if node.needs_restart:
        return f"the local node has paused: {node.needs_restart}"
    if node.grpc and node.build != installed_build():  # without gRPC, it runs in this process
        return "the local node runs another version of p2pnet than this command (was it updated?)"
    return ""


@contextmanager
def advising_restart(client: Client | QueryClient) -> Iterator[None]:
    """Appends advice to an error's message if the local node needs a restart."""
    try:
        yield
    except (NotFoundError, SpecError):
        raise
    except P2PNetError as error:
        with suppress(P2PNetError):
            if why := why_restart(client.run(client.session.info(), INFO_TIMEOUT_S)):
                error.args = (f"{error}; {why}: {RESTART}",)
        raise
