"""Keeps this machine awake while its swarm needs it, unless it is on battery.

Systems suspend an unattended machine however busy its CPUs are.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from p2pnet.base.driver import loop_time
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Roles
from p2pnet.platforms.power import is_on_battery
from p2pnet.platforms.sleep import SleepInhibitor, find_gnome_session

logger = logging.getLogger(__name__)

AWAKE_POLL_S = 15.0  # well below a minute, the shortest idle time that systems offer
# A machine may sleep as soon as the request ends, and nothing wakes it. So the request outlasts
# the waits within a job, such as for the next round.
AWAKE_AFTER_WORK_S = 30 * 60.0
REFUSED_RETRY_S = 300.0  # after the system has refused the request
# Orchestrators and log replicas are needed for a job even if they compute nothing.
_JOB_EVENTS = ("decided", "round_begun", "log_learned")


class KeepAwake:
    """Holds a `SleepInhibitor` while this machine is needed. Runs on the gRPC thread.

    Args:
        is_paused_by_owner: whether `p2pnet pause` is in effect.
    """

    def __init__(
        self, node: NodeContext, roles: Roles, is_paused_by_owner: Callable[[], bool]
    ) -> None:
        self._node = node
        self._roles = roles
        self._is_paused_by_owner = is_paused_by_owner
        self._work_count = 0.0
        self._worked_at = -math.inf

    async def run(self) -> None:
        """Runs until it is cancelled."""
        inhibitor = SleepInhibitor()
        has_warned = False
        try:
            while True:
                try:
                    if self.is_needed(loop_time()) and not await asyncio.to_thread(is_on_battery):
                        inhibitor.hold(await asyncio.to_thread(find_gnome_session))
                    else:
                        inhibitor.release()
                except OSError as error:
                    if not has_warned:
                        has_warned = True
                        logger.warning(
                            "cannot keep this machine awake (%s): if it sleeps when unattended, "
                            "turn that off in its power settings",
                            error,
                        )
                    await asyncio.sleep(REFUSED_RETRY_S)
                await asyncio.sleep(AWAKE_POLL_S)
        finally:
            inhibitor.release()

    def is_needed(self, now: float) -> bool:
        """Whether the swarm needs this machine. Work since the last call counts as done `now`."""
        self._observe_work(now)
        if self._node.keypair.peer_id in self._node.policy().trusted:
            return True  # even when it is paused, it serves its community's logs and weights
        if self._is_paused_by_owner():
            return False
        if self._node.config.stays_awake_without_work:
            return True
        return now - self._worked_at < AWAKE_AFTER_WORK_S

    def _observe_work(self, now: float) -> None:
        events, _ = self._node.events.figures()
        # These counters only grow, so their sum changes with any work.
        count = sum(role.totals().get("computed_s", 0.0) for role in self._roles)
        count += sum(events.get(name, 0) for name in _JOB_EVENTS)
        is_downloading = any(role.downloading() for role in self._roles)
        if count != self._work_count or is_downloading:
            self._work_count = count
            self._worked_at = now
