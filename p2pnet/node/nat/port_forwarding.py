"""Forwards loopback ports to peers behind NAT, for the user's programs.

`p2pnet train` and other commands open their own connections, but cannot hole-punch as a node can.
So they dial this node, which forwards the stream over the best route. TLS stays end to end between
the program and the peer. Runs on trio.
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from p2pnet.base.core import keep_latest
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.gossip.statements import MemberRecord
from p2pnet.net.nat.hole_punching import HolePuncher
from p2pnet.net.nat.relay import join
from p2pnet.net.nat.tunnel import GRPC_LISTENER, TARGET_PREFIX
from p2pnet.net.nat.tunnel_shell import open_stream
from p2pnet.node.nat.direct_routes import near_targets

logger = logging.getLogger(__name__)

FORWARDS_MAX = 64
# Their sum is less than a caller's timeout for one target.
DIAL_S, FORWARD_MEET_S = 0.5, 1.5
PUNCH_RETRY_S = 60.0  # before retrying a failed hole punch
LOOPBACK = "127.0.0.1"


@dataclass
class PortForwarder:
    """Opens one forwarding port per peer on demand, and closes the least recently used ones.

    Args:
        member_record_of: returns a member's newest record.
    """

    nursery: trio.Nursery
    puncher: HolePuncher
    member_record_of: Callable[[str], MemberRecord | None]
    _meet_at: dict[str, float] = field(default_factory=dict)
    # By peer, least recently used first.
    _open: OrderedDict[str, tuple[str, trio.CancelScope]] = field(default_factory=OrderedDict)

    async def target_for(self, peer_id: str) -> str:
        """Returns a local "host:port" that leads to a peer's gRPC server, or "" if it can be
        dialled directly.
        """
        member_record = self.member_record_of(peer_id)
        if member_record is None or not member_record.capabilities.relays:
            return ""
        if peer_id not in self._open:
            listeners = await trio.open_tcp_listeners(0, host=LOOPBACK)
            target = f"{LOOPBACK}:{listeners[0].socket.getsockname()[1]}"
            scope = trio.CancelScope()
            self._open[peer_id] = target, scope
            self.nursery.start_soon(self._serve, peer_id, listeners, scope)
        self._open.move_to_end(peer_id)
        while len(self._open) > FORWARDS_MAX:
            _, (_, oldest) = self._open.popitem(last=False)
            oldest.cancel()
        return self._open[peer_id][0]

    async def _serve(
        self, peer_id: str, listeners: list[trio.SocketListener], scope: trio.CancelScope
    ) -> None:
        with scope:  # cancelling it leaves open connections running
            await trio.serve_listeners(
                partial(self._forward, peer_id), listeners, handler_nursery=self.nursery
            )

    async def _forward(self, peer_id: str, caller: trio.SocketStream) -> None:
        with suppress(UnreachableError, OSError):  # the caller sees a closed connection
            async with await self._dial(peer_id) as peer:
                await join(caller, peer)

    async def _dial(self, peer_id: str) -> trio.SocketStream:
        """Connects over the best route that currently works."""
        member_record = self.member_record_of(peer_id)
        if member_record is None:
            raise UnreachableError("the peer is no longer a member")
        relays = len(member_record.capabilities.relays)
        near = near_targets(member_record.grpc_targets[relays:])
        if (stream := await _first(peer_id, near)) is not None:
            return stream
        if trio.current_time() >= self._meet_at.get(peer_id, -math.inf):
            with trio.move_on_after(FORWARD_MEET_S):
                try:
                    return (await self.puncher.meet(peer_id, GRPC_LISTENER))[0]
                except RemoteError as error:
                    logger.info("%s", error)
            keep_latest(self._meet_at, peer_id, trio.current_time() + PUNCH_RETRY_S, FORWARDS_MAX)
        if (stream := await _first(peer_id, member_record.grpc_targets[:relays])) is None:
            raise UnreachableError("the peer's relays do not answer")
        return stream


async def _first(peer_id: str, targets: Sequence[str]) -> trio.SocketStream | None:
    """Connects to the first of a peer's targets that answers."""
    for target in targets:
        behind = peer_id if target.startswith(TARGET_PREFIX) else ""
        host, _, port = target.removeprefix(TARGET_PREFIX).rpartition(":")
        round_trips = 2 if behind else 1
        with trio.move_on_after(round_trips * DIAL_S / len(targets)):
            try:
                return await open_stream(host.strip("[]"), int(port), behind, GRPC_LISTENER)
            except (OSError, UnreachableError):
                continue
    return None
