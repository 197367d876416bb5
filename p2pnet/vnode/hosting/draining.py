"""Moves all VNodes and orchestrated networks off this node, for `drain`, `pause` and `leave`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError
from p2pnet.hops.peers import Peers
from p2pnet.hops.timings import DROP_AFTER_S
from p2pnet.node.contribution import DrainResult
from p2pnet.node.roles import Drainer, LocalOrchestrator
from p2pnet.node.timings import TELL_TIMEOUT_S
from p2pnet.v1 import orchestrator_pb2
from p2pnet.vnode.hosting.host_shell import Host

logger = logging.getLogger(__name__)

EMPTIED_S = 2.0
EMPTIED_CHECKS = 20


@dataclass(eq=False)
class Draining(Drainer):
    """Drains this node. Runs on the gRPC thread.

    Args:
        log_orchestrators: returns the orchestrators of the networks whose logs are replicated here.
        stop_hosting: announces that this node accepts no VNodes. Thread-safe.
    """

    swarm: Peers
    host: Host
    orchestrator: LocalOrchestrator
    log_orchestrators: Callable[[], Iterable[str]]
    stop_hosting: Callable[[], None]
    _one_at_a_time: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def drain(self) -> DrainResult:
        """Asks all orchestrators to move this node's VNodes, then hands over its own networks.

        This order lets its own networks still move their VNodes gracefully. Whatever cannot be
        moved stays here, and is listed in the result.
        """
        async with self._one_at_a_time:
            self.host.drain()
            self.stop_hosting()
            me, moved = self.swarm.keypair.peer_id, 0
            alone = not any(
                member.alive and member.peer_id != me for member in self.swarm.members()
            )
            if not alone:
                orchestrators = sorted({*self.host.claimants(), *self.log_orchestrators()})
                moved = sum(await asyncio.gather(*map(self._ask_to_move_away, orchestrators)))
                await self._wait_until_empty()
            names = self.orchestrator.names()
            left_behind = await self.orchestrator.resign()
            return DrainResult(
                moved=moved,
                left=self.host.usage.vnodes,
                handed_over=tuple(name for name in names if name not in left_behind),
                left_behind=tuple(left_behind),
                alone=alone,
            )

    async def pause(self, patience_s: float) -> DrainResult:
        """Like `drain`, but VNodes compute for only `patience_s` more seconds, and none stays.

        VNodes that have not moved DROP_AFTER_S later are dropped. Their orchestrators restore them
        from the last commit, and feeders replay the steps since. `left` counts those without a new
        host.
        """
        hosted, loop = self.host.usage.vnodes, asyncio.get_running_loop()
        timers = [
            loop.call_later(patience_s, self.host.pause),
            loop.call_later(patience_s + DROP_AFTER_S, self.host.drop_all),
        ]
        try:
            drained = await self.drain()
        finally:
            for timer in timers:
                timer.cancel()
            self.host.pause()
            self.host.drop_all()
        return replace(drained, left=max(0, hosted - drained.moved))

    async def resume(self) -> None:
        async with self._one_at_a_time:
            self.host.accept_again()
            self.orchestrator.accept_again()

    async def _wait_until_empty(self) -> None:
        """Waits up to EMPTIED_S until the orchestrators have removed all VNodes from this node."""
        for _ in range(EMPTIED_CHECKS):
            if not self.host.usage.vnodes:
                return
            await asyncio.sleep(EMPTIED_S / EMPTIED_CHECKS)

    async def _ask_to_move_away(self, peer_id: str) -> int:
        if peer_id == self.swarm.keypair.peer_id:
            return await self.orchestrator.move_away(peer_id)
        try:
            reply = await self.swarm.call(
                peer_id, orchestrator_pb2.LeavingRequest(), timeout_s=TELL_TIMEOUT_S
            )
        except P2PNetError as error:
            logger.warning(
                "could not tell orchestrator %s that this node leaves: %s", short(peer_id), error
            )
            return 0
        return int(reply.moved)
