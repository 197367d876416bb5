"""Moves all VNodes and orchestrated networks away from this node: `drain`, `pause` and `leave`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace

from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError
from p2pnet.hops.peers import Peers
from p2pnet.node.contribution import DrainResult
from p2pnet.node.roles import Drainer, LocalOrchestrator
from p2pnet.v1 import orchestrator_pb2
from p2pnet.vnode.hosting.host_shell import Host

logger = logging.getLogger(__name__)

TELL_TIMEOUT_S = 15.0
EMPTIED_S = 2.0
EMPTIED_CHECKS = 20
LET_GO_S = 6.0  # shorter than an orchestrator waits for a step that stands still


class Draining(Drainer):
    """Drains this node. Runs on the gRPC thread.

    Args:
        keeps_for: the orchestrators of the networks whose logs this node keeps.
        stop_hosting: announces that this node hosts nothing. Thread-safe.
    """

    def __init__(
        self,
        swarm: Peers,
        host: Host,
        orchestrator: LocalOrchestrator,
        keeps_for: Callable[[], Iterable[str]],
        stop_hosting: Callable[[], None],
    ) -> None:
        self._swarm = swarm
        self._host = host
        self._orchestrator = orchestrator
        self._keeps_for = keeps_for
        self._stop_hosting = stop_hosting
        self._one_at_a_time = asyncio.Lock()

    async def drain(self) -> DrainResult:
        """Asks all orchestrators to move our VNodes, then hands over our own networks.

        In this order, so that our own networks can still move their VNodes gracefully. What
        cannot be moved stays, and is in the result.
        """
        async with self._one_at_a_time:
            self._host.drain()
            self._stop_hosting()
            me, moved = self._swarm.keypair.peer_id, 0
            alone = not any(it.alive and it.peer_id != me for it in self._swarm.members())
            if not alone:
                to_tell = sorted({*self._host.claimants(), *self._keeps_for()})
                moved = sum(await asyncio.gather(*map(self._ask_to_move_away, to_tell)))
                await self._emptied()
            names = self._orchestrator.names()
            left_behind = await self._orchestrator.resign()
            return DrainResult(
                moved=moved,
                left=self._host.usage.vnodes,
                handed_over=tuple(name for name in names if name not in left_behind),
                left_behind=tuple(left_behind),
                alone=alone,
            )

    async def pause(self, patience_s: float) -> DrainResult:
        """Like `drain`, but VNodes compute only for `patience_s` more, and none stays.

        Those that have not moved within LET_GO_S are dropped. Their orchestrators place them from
        the last commit, and feeders repeat the steps since. `left` counts those without a new host.
        """
        hosted, loop = self._host.usage.vnodes, asyncio.get_running_loop()
        timers = [
            loop.call_later(patience_s, self._host.pause),
            loop.call_later(patience_s + LET_GO_S, self._host.drop_all),
        ]
        try:
            drained = await self.drain()
        finally:
            for timer in timers:
                timer.cancel()
            self._host.pause()
            self._host.drop_all()
        return replace(drained, left=max(0, hosted - drained.moved))

    async def resume(self) -> None:
        """Hosts and orchestrates again."""
        async with self._one_at_a_time:
            self._host.accept_again()
            self._orchestrator.accept_again()

    async def _emptied(self) -> None:
        """Waits up to EMPTIED_S until the orchestrators have taken our VNodes away."""
        for _ in range(EMPTIED_CHECKS):
            if not self._host.usage.vnodes:
                return
            await asyncio.sleep(EMPTIED_S / EMPTIED_CHECKS)

    async def _ask_to_move_away(self, peer_id: str) -> int:
        if peer_id == self._swarm.keypair.peer_id:
            return await self._orchestrator.move_away(peer_id)
        try:
            reply = await self._swarm.call(
                peer_id, orchestrator_pb2.LeavingRequest(), timeout_s=TELL_TIMEOUT_S
            )
        except P2PNetError as error:
            logger.warning(
                "could not tell orchestrator %s that this node leaves: %s", short(peer_id), error
            )
            return 0
        return int(reply.moved)
