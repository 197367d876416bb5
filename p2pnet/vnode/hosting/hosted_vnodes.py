"""Runs the VNodes on this host, and finds the ones that a call is for.

`Tenancy` decides what this host accepts; this module carries that out. Lives on the gRPC thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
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
from p2pnet.vnode.hosting.hosted_network import LOOKUP_TIMEOUT_S, HostedNetwork
from p2pnet.vnode.hosting.tenancy_shell import TenancyFiles, TenancyShell

if TYPE_CHECKING:
    from p2pnet.vnode.training.step_shell import TrainingVNodes


@dataclass(frozen=True, slots=True)
class Usage:
    """The number of hosted VNodes, and the memory that is not free for further ones."""

    vnodes: int
    memory_bytes: int


class Hosting:
    """The networks with VNodes on this host.

    Attributes:
        memory: the node's reservation table.
        frozen_states: by a network's id, those that its log says never change.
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
        """`begin` starts VNodes of a network; `ended` is told of one whose VNodes were dropped."""
        self._vnodes = 0
        self.claimants: tuple[str, ...] = ()
        self._swarm = swarm
        self._begin_with = begin
        self._present: dict[str, TrainingVNodes] = {}
        self._states: dict[tuple[str, str], common_pb2.BlobRef] = {}
        self._tenancy = TenancyShell(swarm, limits, files, self._carry_out)
        self.memory = self._tenancy.core.memory
        self.frozen_states = self._tenancy.frozen_states
        self._ended = ended
        self._closing = TaskSet("dropped VNodes")

    async def close(self) -> None:
        """Stops every VNode."""
        await self._tenancy.close()
        await self._closing.close()
        await asyncio.gather(*(crew.close() for crew in self._present.values()))
        self._present.clear()
        self._note_usage()

    # Calls to the core: each raises RefusedError if the answer is no

    async def allocate(self, request: pnode_pb2.AllocateRequest, caller: str) -> HostedNetwork:
        """Hosts exactly the request's VNodes and standbys of a network, under its claim."""
        await self.ask(request, caller)
        present = self._present.get(request.network_id)
        if present is None or present.net.term != request.epoch:  # or has ended again
            raise RefusedError(
                "a newer claim has replaced this one",
                code=STALE_TERM,
                epoch=0 if present is None else present.net.term,
            )
        return present.net

    async def ask(self, request: m.Request, caller: str) -> None:
        """Does what a caller asks for, if it may: to prepare, to renew a lease, to drop VNodes."""
        await self._tenancy.ask(request, caller)

    async def check_claimant(self, network_id: str, caller: str, claim: common_pb2.Signed) -> None:
        """Whether a caller orchestrates a network by its log, hosted here or not."""
        await self.ask(m.ClaimPresented(network_id, claim), caller)

    def drain(self) -> None:
        """Accepts no new VNodes from now on."""
        self._tenancy.feed(m.Draining(True))

    def accept_again(self) -> None:
        """Accepts new VNodes again."""
        self._tenancy.feed(m.Draining(False))

    def drop_all(self) -> None:
        """Drops all VNodes now, whether they have another host or not."""
        self._tenancy.feed(m.DropAll())

    # Queries: those for a call raise RefusedError

    @property
    def usage(self) -> Usage:
        """How much is hosted; may be read from any thread."""
        return Usage(self._vnodes, self.memory.pinned_bytes)

    @property
    def draining(self) -> bool:
        """Whether this host accepts no new VNodes."""
        return self._tenancy.core.draining

    def present(self) -> list[TrainingVNodes]:
        """The networks with VNodes here."""
        return list(self._present.values())

    def claims(self) -> list[tuple[common_pb2.Signed, bool]]:
        """The claims that VNodes are hosted under; see `Tenancy.claims`."""
        return self._tenancy.core.claims()

    def graph_of(self, network_id: str) -> HostedNetwork | None:
        """A network with VNodes here, or None."""
        present = self._present.get(network_id)
        return None if present is None else present.net

    def for_orchestrator(self, network_id: str, caller: str, term: int) -> TrainingVNodes:
        """The VNodes here, for a call by the network's orchestrator."""
        self._tenancy.core.check_caller(network_id, caller, term)
        if (crew := self._present.get(network_id)) is None:
            raise _beginning()
        return crew

    def find(self, network_id: str, term: int, node: str) -> TrainingVNodes:
        """The VNodes here, for a call to that node."""
        home, now = self._home(network_id, node), self._swarm.now()
        self._tenancy.core.check_call(network_id, term, home, now)
        crew = self._present.get(network_id)
        if crew is None or crew.net.term != term or crew.net.graph.home(node) not in crew.vnodes:
            raise _beginning()
        return crew

    def find_present(self, network_id: str, term: int) -> TrainingVNodes:
        """A network's VNodes here, for a call to all of them."""
        present = self._present.get(network_id)
        return self.find(network_id, term, "" if present is None else present.vnodes[0])

    async def add_new_host(self, no: RefusedError, network_id: str, node: str) -> None:
        """Has a refusal say where the VNode has gone, too, if the log or the DHT knows."""
        gone = (NOT_HOSTED, LEASE_EXPIRED)
        if no.code in gone and not no.host:
            with suppress(P2PNetError):
                elsewhere = await find_allocations(
                    self._swarm,
                    network_id,
                    self._home(network_id, node),
                    timeout_s=LOOKUP_TIMEOUT_S,
                )
                me = self._swarm.keypair.peer_id
                if elsewhere and elsewhere[0].epoch >= no.epoch and elsewhere[0].host != me:
                    no.host, no.epoch = elsewhere[0].host, elsewhere[0].epoch

    def state_of(self, network_id: str, vnode: str) -> common_pb2.BlobRef | None:
        """The state that a VNode starts with; None: it is initialised from the seed.

        That of a frozen network is the log's, whichever the orchestrator has named.
        """
        named = self._states.get((network_id, vnode))
        frozen = self.frozen_states(network_id).get(vnode)
        is_right = frozen is None or (named is not None and named.digest == frozen.digest)
        return named if is_right else frozen

    def set_state(self, network_id: str, vnode: str, state: common_pb2.BlobRef) -> None:
        """Sets the state that a VNode starts with; no effect once it is loaded."""
        self._states[network_id, vnode] = state

    def restart_from(
        self, network_id: str, step: int, states: Mapping[str, common_pb2.BlobRef]
    ) -> None:
        """Begins anew from the states after a round, in which others have trained the network."""
        present = self._present[network_id]
        for vnode in present.vnodes:
            self._states[network_id, vnode] = states[vnode]
        present.net.base_step = step
        self._closing.spawn(present.close())
        self._ended(present.net)
        self._present[network_id] = self._begin_with(present.net, present.vnodes)

    def rows(self, network_id: str) -> list[pnode_pb2.HostedVNode]:
        """The VNodes of a network here, or of all networks if it is ""."""
        me = self._swarm.keypair.peer_id
        if network_id:
            present = self._present.get(network_id)
            return [] if present is None else _rows_of(network_id, present, me)
        present_here = ((name, self._present[name]) for name in sorted(self._present))
        return [row for name, present in present_here for row in _rows_of(name, present, me)]

    def forget_locations(self) -> None:
        """Empties the caches of where VNodes live; they are looked up in the DHT again."""
        for present in self._present.values():
            present.net.locations.clear()

    def _home(self, network_id: str, node: str) -> str:
        """The VNode of a node, if its network is known here; otherwise the node."""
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
        self._note_usage()

    def _begin(self, effect: m.Begin) -> None:
        offer, request = effect.offer, effect.request
        net = offer.network(request.step)
        here = (*offer.sizes, *offer.following)
        for vnode in here:
            if vnode in request.states:
                self._states[offer.network_id, vnode] = request.states[vnode]
        self._present[offer.network_id] = self._begin_with(net, here)
        self._swarm.emit(
            "allocated",
            network=net.graph.name,
            network_id=net.network_id,
            epoch=net.term,
            vnodes=list(offer.sizes),
            peer=net.claimant,
        )

    def _end(self, effect: m.End) -> None:
        crew = self._present.pop(effect.network_id, None)
        if crew is None:
            return
        net = crew.net
        # A stage needs all of its VNodes, so if one is dropped, all stop.
        self._closing.spawn(crew.close())
        for vnode in crew.vnodes:
            self._states.pop((net.network_id, vnode), None)
        self._ended(net)
        self._swarm.emit(
            "dropped",
            network=net.graph.name,
            network_id=net.network_id,
            epoch=net.term,
            vnodes=list(crew.vnodes),
            peer=net.claimant,
        )

    def _note_usage(self) -> None:
        tenants = self._tenancy.core.tenants()
        self._vnodes = sum(len(tenant.sizes) for tenant in tenants)
        self.claimants = tuple(sorted(dict.fromkeys(tenant.claimant for tenant in tenants)))


def _rows_of(network_id: str, crew: TrainingVNodes, me: str) -> list[pnode_pb2.HostedVNode]:
    net = crew.net
    return [
        pnode_pb2.HostedVNode(
            network_id=network_id,
            vnode=vnode,
            epoch=net.term,
            step=crew.step,
            instantiated=crew.hosted is not None,
            error=crew.errors.get(vnode, ""),
            standby=net.assignment.living(vnode)[:1] != (me,),
        )
        for vnode in sorted(crew.vnodes)
    ]


def _beginning() -> RefusedError:
    return RefusedError("this peer is still starting the VNode: retry in a moment", code=BUSY)
