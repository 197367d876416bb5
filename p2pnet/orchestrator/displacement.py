"""Lets a community's models take turns in memory, if its hosts cannot hold them all.

A network that is wanted, and does not fit, displaces idle ones. Those that are loaded on demand
anyway (`stored_networks`) are unloaded. Others, such as the base model and the current release,
keep their controllers, and are placed again when they fit or are wanted. The current release also
takes its memory back from whatever has been idle for a while.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from p2pnet.base.tasks import call_each
from p2pnet.graph.adapters import adapters_of
from p2pnet.hops.peers import Peers
from p2pnet.log.history import History
from p2pnet.log.stored_networks import is_storable
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator import making_room
from p2pnet.orchestrator.controller_shell import PROBE_TIMEOUT_S, ControllerShell
from p2pnet.orchestrator.controller_state import ControllerState, Phase
from p2pnet.orchestrator.making_room import DISPLACED_MAX, IDLE_WAIT_S, ROOM_POLL_S, ids_of
from p2pnet.orchestrator.recovery import DISPLACED
from p2pnet.records.charter import is_release
from p2pnet.v1 import orchestrator_pb2 as pb
from p2pnet.v1.pnode_pb2 import DescribeRequest

REQUEST_GAP_S = 5.0  # a longer pause between requests means that their work has ended
RECLAIM_AFTER_S = 60.0  # how long others must be idle for a current release that nobody asks for
DEMAND_S = 15.0  # how long a network is wanted after a call; a waiting client repeats it
ALLOCATED_WAIT_S, ALLOCATED_POLL_S = 5.0, 0.05


@dataclass(slots=True)
class _Demand:
    """Until when a network is wanted, and the network whose job it has made room for."""

    by_anyone: float = -math.inf
    by_governor: float = -math.inf
    left_for: str = ""


class Displacement:
    """Makes room for this node's networks, and has them give way. Runs on the gRPC thread.

    Args:
        loaded, local_log: as for `StoredNetworks`.
        unload: unloads a network that `is_storable`, given its id.
    """

    def __init__(
        self,
        swarm: Peers,
        loaded: Mapping[str, ControllerShell],
        local_log: Callable[[str], History | None],
        unload: Callable[[str], None],
    ) -> None:
        self._swarm, self._loaded = swarm, loaded
        self._local_log, self._unload = local_log, unload
        self._demands = WeakKeyDictionary[ControllerShell, _Demand]()
        self._planning = asyncio.Lock()  # or two networks would count on the same memory

    def is_current(self, state: ControllerState) -> bool:
        """Whether a network is the community's current release."""
        release = self._swarm.policy().release
        return release is not None and is_release(release, state.manifest)

    # Giving way

    def displaceable(self) -> list[pb.Displaceable]:
        """This node's networks that give way once they are idle."""
        return [
            pb.Displaceable(
                network_id=state.network_id,
                name=state.graph.name,
                is_current=self.is_current(state),
                is_storable=self._is_storable(state),
            )
            for network in self._loaded.values()
            if self._gives_way(state := network.state)
        ]

    async def give_way(self, request: pb.UnloadRequest) -> list[str]:
        """Unloads those of the requested networks that are idle, and returns their ids."""
        unloaded = []
        for network_id in request.network_ids[:DISPLACED_MAX]:
            network = self._loaded.get(network_id)
            if network is None or not await self._is_idle(network, request.idle_s):
                continue
            if self._is_storable(network.state):
                self._unload(network_id)
            else:
                self._demands[network] = _Demand(left_for=request.for_job_of)
                network.displace()
            unloaded.append(network_id)
        return unloaded

    def _is_storable(self, state: ControllerState) -> bool:
        return is_storable(self._swarm.policy(), state.history)

    def _gives_way(self, state: ControllerState) -> bool:
        is_fed = state.feeder.connected and not state.feeder.begin.for_job
        if not (state.ready and state.trusted) or state.job is not None or is_fed:
            return False
        is_model = not state.graph.trainable or bool(adapters_of(state.graph))
        return (is_model and making_room.may_displace(state.graph)) or self._is_storable(state)

    async def _is_idle(self, network: ControllerShell, idle_s: float) -> bool:
        """Inference bypasses the orchestrator, so this asks the hosts."""
        state, hosts = network.state, network.state.current_hosts
        request = DescribeRequest(network_id=state.network_id)
        replies = await call_each(self._swarm, hosts, request, PROBE_TIMEOUT_S)
        is_used = len(replies) < len(hosts) or any(
            reply.HasField("idle_s") and reply.idle_s < max(REQUEST_GAP_S, idle_s)
            for reply in replies.values()
        )
        is_busy = network.core.is_busy or not network.settled.is_set()
        return self._gives_way(state) and not (is_used or is_busy)

    # Taking memory

    def want(self, network: ControllerShell, *, by_governor: bool) -> None:
        """Lets a network displace others for a while; for a governor, even the current release."""
        demand, now = self._demand(network), self._swarm.now()
        demand.by_anyone = now + DEMAND_S
        if by_governor:
            demand.by_governor = now + DEMAND_S
        network.feed(m.Wanted())

    def is_wanted(self, network: ControllerShell) -> bool:
        """Whether anybody waits for a network's hosts."""
        return self._has_priority(network) or self._swarm.now() < self._demand(network).by_anyone

    def _has_priority(self, network: ControllerShell) -> bool:
        """Whether a network is new, has a job, or is wanted by a governor."""
        state = network.state
        is_new = not state.placement
        return is_new or bool(state.job) or self._swarm.now() < self._demand(network).by_governor

    def _demand(self, network: ControllerShell) -> _Demand:
        return self._demands.setdefault(network, _Demand())

    async def plan(self, network: ControllerShell, request: m.MakePlan) -> m.Planned:
        """Makes any plan for a network, with the memory of idle ones if it may."""
        state = network.state
        takes_turns = state.trusted and making_room.may_displace(state.graph)
        if request.purpose is not m.Purpose.PLACE or not takes_turns:
            return await network.planner.plan(request, state.states)
        if network.settled.is_set():  # a recovery, which mostly keeps the memory that it has
            planned = await network.planner.plan(request, state.states)
            if planned.replicas is not None:
                return planned
        until = self._swarm.now() + IDLE_WAIT_S
        while True:
            was_wanted = self.is_wanted(network)
            async with self._planning:
                await self._wait_for_allocations()
                planned, is_final = await self._try_to_plan(network, request)
            if planned.replicas is not None or (is_final and was_wanted):
                return planned
            if not self.is_wanted(network) or self._swarm.now() >= until:
                return planned
            await asyncio.sleep(ROOM_POLL_S)

    async def _wait_for_allocations(self) -> None:
        """Waits a limited time until hosts have reserved the memory of earlier plans."""
        until, phases = self._swarm.now() + ALLOCATED_WAIT_S, (Phase.CLAIMING, Phase.ALLOCATING)
        while any(each.state.phase in phases for each in self._loaded.values()):
            if self._swarm.now() >= until:
                return
            await asyncio.sleep(ALLOCATED_POLL_S)

    async def _try_to_plan(
        self, network: ControllerShell, request: m.MakePlan
    ) -> tuple[m.Planned, bool]:
        """Returns a plan, and False if it has failed only because others are still in use."""
        state = network.state

        async def plan_without(network_ids: Sequence[str]) -> m.Planned:
            keeps_work = state.displaced and state.job is None
            question = DescribeRequest(without=network_ids, keeps_work=keeps_work)
            return await network.planner.plan(request, state.states, question)

        async def fits_without(network_ids: Sequence[str]) -> bool:
            return (await plan_without(network_ids)).replicas is not None

        planned = await plan_without(())
        if state.displaced and self._stays_out(network):
            return replace(planned, replicas=None, reason=DISPLACED, is_displaced=True), True
        if planned.replicas is not None:
            return planned, True
        trusted = [each.peer_id for each in planned.members if each.peer_id in state.trusted]
        others = await making_room.displaceable(self._swarm, trusted)
        leaving = await making_room.in_the_way(self._outranked(network, others), fits_without)
        if leaving and network.over is None:
            idle_s = 0.0 if self.is_wanted(network) else RECLAIM_AFTER_S
            unload = pb.UnloadRequest(network_ids=ids_of(leaving), idle_s=idle_s)
            if await making_room.displace(self._swarm, trusted, unload, fits_without):
                return await plan_without(()), False
            planned = replace(planned, reason=making_room.in_use_text(leaving))
        was_unloaded = state.placement and state.job is None and not network.settled.is_set()
        if was_unloaded and (leaving or await fits_without([*self._loaded, *ids_of(others)])):
            planned = replace(planned, reason=DISPLACED, is_displaced=True)
        return planned, not leaving

    def _outranked(
        self, network: ControllerShell, others: Sequence[pb.Displaceable]
    ) -> list[pb.Displaceable]:
        """Those of the other networks that this one may displace."""
        if not (self.is_wanted(network) or self.is_current(network.state)):
            return []
        return [each for each in others if self._has_priority(network) or not each.is_current]

    def _stays_out(self, network: ControllerShell) -> bool:
        """Whether a displaced network must not return now, even if it fits."""
        is_needed = self.is_wanted(network) or self.is_current(network.state)
        is_training = any(each.state.job is not None for each in self._loaded.values())
        if not is_needed and (is_training or self._is_storable(network.state)):
            return True
        log = self._local_log(self._demand(network).left_for)
        if log is None or log.job is None or log.job.end is not None or network.state.job:
            return False
        # Only a commit shows that the job has reserved the memory that was freed for it.
        return log.commit is None or log.commit.step <= log.job.begin.after_step
