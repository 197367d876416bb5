"""Unloads a community's superseded networks and finished adapters, and loads them on demand.

A stored network (`p2pnet.log.stored_networks`) has no controller, and therefore no hosts or lease.
Any trusted node reports its status from the log, and takes it over when a call needs more.
Inference bypasses the orchestrator, so clients show their use by `Resolve` calls.

A load takes memory and time from training, and adds a claim to the log. So it needs the permission
for what the caller wants to do, and all members but the governors share a few loads per hour.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from p2pnet.base.units import format_duration
from p2pnet.errors import RefusedError, RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_ACCESS, UNKNOWN_NETWORK
from p2pnet.log.history import History
from p2pnet.log.stored_networks import STORED, is_storable, is_superseded, logged_status
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_shell import ControllerShell
from p2pnet.orchestrator.controller_state import Phase
from p2pnet.orchestrator.leader_takeover import LEASE_TIMEOUT_S
from p2pnet.v1 import common_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

SUPERSEDED_S = 15.0  # how long a network stays loaded for the replies in progress
USED_S = 120.0  # after a call for its weights or hosts
WRITTEN_S = 2.0  # after one that only writes to its log
FINISHED_S = 600.0  # how much longer a finished adapter stays, unless its memory is needed
LOADED_MAX = 2  # hosting takes memory from training
LOAD_EVERY_S = 2.0  # while each load evicts another network
MEMBER_LOADS_MAX, MEMBER_LOADS_WINDOW_S = 6, 3600.0
DETAIL = "it is on the trusted nodes' disks, and is loaded when it is used"

Authorize = Callable[[History], object]


class StoredNetworks:
    """The stored networks whose logs this node replicates. Runs on the gRPC thread.

    Args:
        loaded: this node's controllers, by network id.
        local_log: returns this node's replica of a log, or None.
        read: returns the newest entries of a log, given the local replica.
        take_over: starts a controller, given those.
    """

    def __init__(
        self,
        swarm: Peers,
        loaded: Mapping[str, ControllerShell],
        local_log: Callable[[str], History | None],
        read: Callable[[History], Awaitable[History]],
        take_over: Callable[[History], Awaitable[object]],
    ) -> None:
        self._swarm, self._loaded, self._local_log = swarm, loaded, local_log
        self._read, self._take_over = read, take_over
        self._unload_at: dict[str, float] = {}  # by the id of a loaded network
        self._evicted_at = -math.inf
        self._member_loads: deque[float] = deque(maxlen=MEMBER_LOADS_MAX)  # their times
        self._loading = asyncio.Lock()

    def __contains__(self, network_id: str) -> bool:
        """Whether a network is stored, as far as this node knows."""
        return self.log_of(network_id) is not None

    def log_of(self, network_id: str) -> History | None:
        """This node's replica of a stored network's log; None for any other network."""
        history = None if network_id in self._loaded else self._local_log(network_id)
        return history if history and is_storable(self._swarm.policy(), history) else None

    def has_logged(self, network_id: str, statement: common_pb2.Signed) -> bool:
        """Whether a network is stored, and its log has a user's statement already."""
        return (history := self.log_of(network_id)) is not None and history.contains(statement)

    def status(self, network_id: str) -> pb.StatusReply | None:
        """The status of a stored network; None for any other."""
        history = self.log_of(network_id)
        return None if history is None else logged_status(history, STORED, DETAIL)

    async def newest_log(self, network_id: str) -> History | None:
        """The log of a stored network, as a quorum has it; None for any other network."""
        history = self.log_of(network_id)
        return None if history is None else await self._read(history)

    async def use(
        self, network_id: str, keep_s: float, authorize: Authorize, *, is_rationed: bool
    ) -> None:
        """Begins to load a network if it is stored, and keeps it loaded for at least `keep_s`.

        `authorize` is called with a stored network's log, and raises to prevent the load.
        With `is_rationed`, a load counts against `MEMBER_LOADS_MAX`.

        Raises:
            P2PNetError: this node cannot take it over, or another one has loaded it.
        """
        if network_id in self:
            async with self._loading:
                if (history := await self.newest_log(network_id)) is not None:
                    await self._check_not_loaded_elsewhere(history)
                    await asyncio.to_thread(authorize, history)
                    if is_rationed:
                        self.count_member_load()
                    await self._make_room()
                    await self._take_over(history)
        if network_id in self._loaded:
            until = self._swarm.now() + keep_s
            self._unload_at[network_id] = max(until, self._unload_at.get(network_id, until))

    def count_member_load(self) -> None:
        """Raises RefusedError if members have used up their loads."""
        loads, now = self._member_loads, self._swarm.now()
        if len(loads) == MEMBER_LOADS_MAX and now < loads[0] + MEMBER_LOADS_WINDOW_S:
            wait = format_duration(loads[0] + MEMBER_LOADS_WINDOW_S - now)
            raise RefusedError(
                f"members have had {MEMBER_LOADS_MAX} stored networks loaded within an hour: "
                f"try again in {wait}, or `p2pnet export` its weights",
                code=NO_ACCESS,
            )
        loads.append(now)

    async def _check_not_loaded_elsewhere(self, history: History) -> None:
        holder, term = history.orchestrator, 0
        if holder != self._swarm.keypair.peer_id:
            request = pb.LeaseRequest(network_id=history.network_id)
            with suppress(RemoteError):
                term = (await self._swarm.call(holder, request, timeout_s=LEASE_TIMEOUT_S)).term
        if term:
            why = "another orchestrator has that network"
            raise RefusedError(why, code=UNKNOWN_NETWORK, epoch=term, host=holder)

    async def _make_room(self) -> None:
        """Unloads the least recently used networks, so that another stays within LOADED_MAX."""
        self.unload_unused(needs_memory=True)
        if len(self._unload_at) >= LOADED_MAX:
            await asyncio.sleep(self._evicted_at + LOAD_EVERY_S - self._swarm.now())
            self._evicted_at = self._swarm.now()
            newest_first = sorted(self._unload_at, key=lambda key: -self._unload_at[key])
            self._unload_at |= dict.fromkeys(newest_first[LOADED_MAX - 1 :], -math.inf)
            self.unload_unused()

    def unload(self, network_id: str) -> None:
        """Unloads a network that `is_storable`, since its memory is needed."""
        self._unload_at.pop(network_id, None)
        self._loaded[network_id].feed(m.Unload())

    def unload_all(self) -> list[str]:
        """Unloads even the networks that are in use, and returns their ids."""
        self._unload_at = dict.fromkeys(self._loaded, -math.inf)
        return self.unload_unused(needs_memory=True)

    def unload_unused(self, *, needs_memory: bool = False) -> list[str]:
        """Unloads the networks whose time is up, and returns their ids. Called periodically."""
        policy, now, unloaded = self._swarm.policy(), self._swarm.now(), []
        is_any_waiting = any(
            each.state.phase is Phase.WAITING and not each.state.displaced
            for each in self._loaded.values()
        )
        before, self._unload_at = self._unload_at, {}
        for network_id, network in list(self._loaded.items()):
            state, is_known = network.state, network_id in before
            if not is_storable(policy, state.history):
                continue
            if not (is_known or state.displaced or network.settled.is_set()):
                continue  # its submitter is waiting
            # After a move the next network needs the memory, and nobody is using this one.
            grace_s = 0.0 if state.parsed_manifest.predecessors else SUPERSEDED_S
            unload_at = before.get(network_id, now + grace_s)
            placing_s = 0.0 if network.settled.is_set() else USED_S
            if is_superseded(policy, state.manifest) or placing_s:
                extra_s = placing_s
            elif is_any_waiting:  # a finished adapter then stays only for the replies in progress
                extra_s = SUPERSEDED_S - USED_S
            elif needs_memory:
                extra_s = 0.0
            else:
                extra_s = FINISHED_S
            is_training = state.feeder.connected and not state.feeder.begin.for_job
            is_busy = is_training or network.core.training.has_uncommitted_work
            if is_busy or now < unload_at + extra_s:
                self._unload_at[network_id] = unload_at
            else:
                network.feed(m.Unload())
                unloaded.append(network_id)
        return unloaded
