"""Starts and stops the VNodes on this host, and routes calls to them.

`Tenancy` decides what this host accepts; this module acts on that. Runs on the gRPC thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pnet.base.driver import TaskSet
from p2pnet.errors import P2PNetError, RefusedError
from p2pnet.hops.peers import Peers, find_allocations
from p2pnet.hops.refusals import BUSY, LEASE_EXPIRED, NOT_HOSTED, STALE_TERM
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting import tenancy_events as m
from p2pnet.vnode.hosting.admission import Limits
from p2pnet.vnode.hosting.hosted_network import QUICK_LOOKUP_S, HostedNetwork
from p2pnet.vnode.hosting.tenancy_shell import TenancyFiles, TenancyShell

if TYPE_CHECKING:
    from p2pnet.vnode.training.step_shell import TrainingVNodes


@dataclass(frozen=True, slots=True)
class Usage:
    """The number of hosted VNodes, and the memory that is not available for more."""

    vnodes: int
    memory_bytes: int


class Hosting:
    """The networks with VNodes on this host.

    Attributes:
        memory: the node's reservation table.
        ask, claims: see `TenancyShell.ask` and `Tenancy.claims`.
        frozen_states: returns a network's immutable states, according to its log.
        protected_states: likewise, those that no orchestrator may delete.
        claimants: the peer ids of the networks' orchestrators. Other threads read it, so it is
            replaced, never modified.
    """

    def __init__(
        self,
        swarm: Peers,
        begin: Callable[[HostedNetwork, Sequence[str]], TrainingVNodes],
        limits: Limits,
        files: TenancyFiles,
        ended: Callable[[HostedNetwork], None] = lambda net: None,
    ) -> None:
        """`begin` starts a network's VNodes; `ended` is called after they are dropped."""
        self._vnodes = 0
        self.claimants: tuple[str, ...] = ()
        self._swarm = swarm
        self._begin_with = begin
        self._present: dict[str, TrainingVNodes] = {}
        self._states: dict[tuple[str, str], common_pb2.BlobRef] = {}
        self._tenancy = TenancyShell(swarm, limits, files, self._carry_out)
        self.memory = self._tenancy.core.memory
        self.ask, self.claims = self._tenancy.ask, self._tenancy.core.claims
        self.frozen_states = self._tenancy.frozen_states
        self.protected_states = self._tenancy.protected_states
        self._ended = ended
        self._closing = TaskSet("dropped VNodes")

    async def close(self) -> None:
        """Stops every VNode."""
        await self._tenancy.close()
        await self._closing.close()
        await asyncio.gather(*(hosted.close() for hosted in self._present.values()))
        self._present.clear()
        self._update_usage()

    # Calls to the core; a refusal raises RefusedError

    async def allocate(self, request: pnode_pb2.AllocateRequest, caller: str) -> HostedNetwork:
        """Hosts exactly the VNodes in an allocation request, under its claim."""
        await self.ask(request, caller)
        present = self._present.get(request.network_id)
        if present is None or present.net.term != request.term:  # superseded or dropped meanwhile
            term = 0 if present is None else present.net.term
            raise RefusedError("a newer claim has replaced this one", code=STALE_TERM, epoch=term)
        return present.net

    async def check_claimant(self, network_id: str, caller: str, claim: common_pb2.Signed) -> None:
        """Refuses a caller that is not a network's orchestrator according to its log."""
        await self.ask(m.ClaimPresented(network_id, claim), caller)

    def drain(self) -> None:
        """Accepts no new VNodes from now on."""
        self._tenancy.feed(m.Draining(True))

    def accept_again(self) -> None:
        """Accepts new VNodes again."""
        self._tenancy.feed(m.Draining(False))

    def drop_all(self) -> None:
        """Drops all VNodes now, even those that have no other host."""
        self._tenancy.feed(m.DropAll())

    # Queries; those for a call raise RefusedError

    @property
    def usage(self) -> Usage:
        """The hosted VNodes and their memory. Thread-safe."""
        return Usage(self._vnodes, self.memory.pinned_bytes)

    @property
    def draining(self) -> bool:
        """Whether this host accepts no new VNodes."""
        return self._tenancy.core.draining

    def present(self) -> list[TrainingVNodes]:
        """The hosted VNodes, by network."""
        return list(self._present.values())

    def graph_of(self, network_id: str) -> HostedNetwork | None:
        """A network with VNodes here, or None."""
        present = self._present.get(network_id)
        return None if present is None else present.net

    def for_orchestrator(self, network_id: str, caller: str, term: int) -> TrainingVNodes:
        """The local VNodes, for a call that only the network's orchestrator may make."""
        self._tenancy.core.check_caller(network_id, caller, term)
        if (hosted := self._present.get(network_id)) is None:
            raise _still_starting()
        return hosted

    def find(self, network_id: str, term: int, node: str) -> TrainingVNodes:
        """The local VNodes, for a call to one graph node."""
        home, now = self._home(network_id, node), self._swarm.now()
        self._tenancy.core.check_call(network_id, term, home, now)
        hosted = self._present.get(network_id)
        if hosted is None or hosted.net.term != term or home not in hosted.vnodes:
            raise _still_starting()
        return hosted

    def find_present(self, network_id: str, term: int) -> TrainingVNodes:
        """A network's local VNodes, for a call to all of them."""
        present = self._present.get(network_id)
        return self.find(network_id, term, "" if present is None else present.vnodes[0])

    async def add_new_host(self, no: RefusedError, network_id: str, node: str) -> None:
        """Adds the VNode's new host from the DHT to a refusal that names none."""
        gone = (NOT_HOSTED, LEASE_EXPIRED)
        if no.code in gone and not no.host:
            with suppress(P2PNetError):
                swarm, home = self._swarm, self._home(network_id, node)
                found = await find_allocations(swarm, network_id, home, timeout_s=QUICK_LOOKUP_S)
                if found and found[0].term >= no.epoch and found[0].host != swarm.keypair.peer_id:
                    no.host, no.epoch = found[0].host, found[0].term

    def state_of(self, network_id: str, vnode: str) -> common_pb2.BlobRef | None:
        """A VNode's initial state; None means that it is initialized from the seed.

        For a frozen network, the log's state overrides the one that the orchestrator names.
        """
        assigned = self._states.get((network_id, vnode))
        frozen = self.frozen_states(network_id).get(vnode)
        is_right = frozen is None or (assigned is not None and assigned.digest == frozen.digest)
        return assigned if is_right else frozen

    def set_state(self, network_id: str, vnode: str, state: common_pb2.BlobRef) -> None:
        """Sets a VNode's initial state; has no effect once the VNode is loaded."""
        self._states[network_id, vnode] = state

    def restart_from(
        self, network_id: str, step: int, states: Mapping[str, common_pb2.BlobRef]
    ) -> None:
        """Restarts a network's VNodes from the states after a DiLoCo round."""
        present = self._present[network_id]
        for vnode in present.vnodes:
            self._states[network_id, vnode] = states[vnode]
        present.net.base_step = step
        self._closing.spawn(present.close())
        self._ended(present.net)
        self._present[network_id] = self._begin_with(present.net, present.vnodes)

    def rows(self, network_id: str) -> list[pnode_pb2.HostedVNode]:
        """The status of a network's local VNodes, or of all networks' if the id is ""."""
        me, present = self._swarm.keypair.peer_id, self._present
        names = [network_id] if network_id else sorted(present)
        return [row for name in names if name in present for row in _rows_of(present[name], me)]

    def forget_locations(self) -> None:
        """Clears the cached locations of VNodes, so that they are looked up in the DHT again."""
        for present in self._present.values():
            present.net.locations.clear()

    def _home(self, network_id: str, node: str) -> str:
        """The VNode that contains a graph node; the node itself if that is unknown."""
        present = self._present.get(network_id)
        try:
            return node if present is None else present.net.graph.home(node)
        except KeyError:
            return node

    # Effects of the core

    def _carry_out(self, effect: m.Begin | m.End) -> None:
        if isinstance(effect, m.Begin):
            self._begin(effect)
        else:
            self._end(effect)
        self._update_usage()

    def _begin(self, effect: m.Begin) -> None:
        offer, request = effect.offer, effect.request
        net = offer.network(request.step)
        for vnode in offer.vnodes:
            if vnode in request.states:
                self._states[offer.network_id, vnode] = request.states[vnode]
        self._present[offer.network_id] = self._begin_with(net, tuple(offer.vnodes))
        self._emit("allocated", net, request.vnodes)

    def _end(self, effect: m.End) -> None:
        hosted = self._present.pop(effect.network_id, None)
        if hosted is None:
            return
        net = hosted.net
        # A stage needs all of its VNodes, so if one is dropped, all stop.
        self._closing.spawn(hosted.close())
        for vnode in hosted.vnodes:
            self._states.pop((net.network_id, vnode), None)
        self._ended(net)
        self._emit("dropped", net, hosted.vnodes)

    def _emit(self, event: str, net: HostedNetwork, vnodes: Iterable[str]) -> None:
        network = {"network": net.graph.name, "network_id": net.network_id}
        self._swarm.emit(event, **network, epoch=net.term, vnodes=list(vnodes), peer=net.claimant)

    def _update_usage(self) -> None:
        tenants = self._tenancy.core.tenants()
        self._vnodes = sum(sum(tenant.vnodes.values()) for tenant in tenants)
        self.claimants = tuple(sorted(dict.fromkeys(tenant.claimant for tenant in tenants)))


def _rows_of(hosted: TrainingVNodes, me: str) -> list[pnode_pb2.HostedVNode]:
    net = hosted.net
    return [
        pnode_pb2.HostedVNode(
            network_id=net.network_id,
            vnode=vnode,
            term=net.term,
            step=hosted.step,
            instantiated=hosted.hosted is not None,
            error=hosted.errors.get(vnode, ""),
            standby=net.assignment.living(vnode)[:1] != (me,),
        )
        for vnode in sorted(hosted.vnodes)
    ]


def _still_starting() -> RefusedError:
    return RefusedError("this peer is still starting the VNode: retry in a moment", code=BUSY)
