"""Drives a controller's core with the real planner, replicas and a feeder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from controller_rig import KEYS, A, B, C, D, SingleController, member
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.base.keys import ACCEPTANCE, LOG_ENTRY, MANIFEST
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.history import History
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.orchestrator.controller_state import Phase
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.planner import PlacementPlanner
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2, records_pb2
from p2pnet.v1.pnode_pb2 import AllocateRequest, HeartbeatRequest
from p2pnet.v1.vnode_pb2 import SaveReply, SaveRequest

GRAPH = small_graph(replicas=2, clip_norm=1.0, cut_every=10)
ALONE = small_graph(clip_norm=1.0, cut_every=10)  # no replicas
VNODES = GRAPH.vnodes()
FEEDER = 1
GIB = 1 << 30


def host(name: str, memory: int = GIB, group: str = "") -> HostView:
    return HostView(name, 2.0, memory, 20.0, ip_group=group)


class Swarm(SingleController):
    """`SingleController` with the real planner, replicas and a feeder."""

    def __init__(
        self, hosts: Sequence[str] = (A, B, C), graph: CompiledGraph = GRAPH, **fields: Any
    ) -> None:
        super().__init__(hosts, **fields)
        self.manifest = self._manifest(graph)
        history = History(network_id_of(self.manifest))
        self.core = Controller(KEYS[A], history, self.manifest, graph)
        self.planning = PlacementPlanner(graph, limits=records_pb2.Limits(hosts_min=2))
        self.vnodes = graph.vnodes()
        self.follows_not: dict[str, None] = {}
        self.lost_step = -1  # the step whose states no host finds
        self.holders: tuple[str, ...] = ()  # for all states
        self.stores, self.full = True, False
        self.decided_instead: common_pb2.Signed | None = None  # a rival entry for the next slot
        self.busy: dict[str, int] = {}  # by host: VNodes of other networks

    def _manifest(self, graph: CompiledGraph) -> common_pb2.Signed:
        body = records_pb2.Manifest.FromString(self.manifest.payload)
        body.spec_digest = graph.digest
        return keypair_of("owner").sign(MANIFEST, body.SerializeToString(deterministic=True))

    def answer(self, effect: m.Effect) -> m.Event | None:
        match effect:
            case m.MakePlan(_, _, exclude, probe):
                absent = tuple(peer for peer in probe if peer not in self.hosts)
                usable = [
                    replace(host(peer), vnodes=self.busy.get(peer, 0))
                    for peer in self.hosts
                    if peer not in exclude
                ]
                planned = self.planning.plan(effect, usable, self.now)
                return replace(planned, members=tuple(map(member, self.alive)), absent=absent)
            case m.Append() if self.decided_instead is not None:
                entry, self.decided_instead = self.decided_instead, None
                return m.Appended(_variant_of(entry))
        return super().answer(effect)

    def host_answer(self, asked: m.CallHost) -> m.Event | None:
        peer = asked.host
        match asked.request:
            case AllocateRequest() as request:
                if request.step == self.lost_step:
                    code = common_pb2.REFUSAL_CODE_STATE_LOST
                    return m.HostFailed(asked, "fc1 is nowhere to be had", code)
                if peer in self.follows_not and not request.vnodes:
                    return m.HostFailed(asked, "no")
            case HeartbeatRequest():
                rows = [
                    pnode_pb2.HostedVNode(vnode=row.vnode, standby=row.standby)
                    for row in self.core.network.locations()
                    if row.host == peer and not (row.standby and peer in self.follows_not)
                ]
                return m.HostReplied(asked, pnode_pb2.HeartbeatReply(vnodes=rows))
            case SaveRequest() if self.full:
                code = common_pb2.REFUSAL_CODE_NO_MEMORY
                return m.HostFailed(asked, "no room on its disk", code)
            case SaveRequest() if not self.stores:
                return None
        answer = super().host_answer(asked)
        if isinstance(answer, m.HostReplied) and isinstance(answer.reply, SaveReply):
            for ref in answer.reply.states.values():
                ref.holders.extend(self.holders)
        return answer

    def agree(self, host: str, request: Any) -> list[common_pb2.Signed]:
        following: dict[str, list[str]] = {}
        for row in request.locations:
            if row.standby:
                following.setdefault(row.vnode, []).append(row.host)
        return [
            KEYS[host].sign(
                ACCEPTANCE,
                records_pb2.Allocation(
                    network_id=request.network_id,
                    vnode=vnode,
                    host=host,
                    term=request.term,
                    standbys=following.get(vnode, ()),
                ).SerializeToString(),
            )
            for vnode in request.vnodes
        ]

    def begin(self) -> None:
        self.feed(m.Begin("submitted"))
        assert self.core.network.phase is Phase.READY
        self.feed(m.FeederConnected(FEEDER, D))

    def report(self, step: int, *, but: str = "", attempt: int | None = None) -> None:
        """Has every host report the step, except `but`."""
        network = self.core.network
        by: dict[str, list[str]] = {peer: [] for peer in network.required_hosts}
        for vnode, peer in network.placement.items():
            by[peer].append(vnode)
        for peer, vnodes in by.items():
            report = orchestrator_pb2.ReportRequest(vnode=VNODES[0], vnodes=vnodes)
            report.id.term, report.id.step = network.term, step
            report.id.attempt = network.assignment.number if attempt is None else attempt
            report.held.squares.extend([0.25] * len(vnodes))
            report.held.samples = 4
            if peer != but:
                self.feed(m.ReportArrived(peer, report, 100))

    def steps(self, first: int, last: int) -> None:
        for step in range(first, last + 1):
            self.report(step)

    def dies(self, peer: str) -> None:
        self.hosts.remove(peer)
        self.alive.remove(peer)
        self.feed(m.MemberGone(peer, "has failed"))

    def last_allocated(self) -> dict[str, pnode_pb2.AllocateRequest]:
        term = self.core.network.term
        return {
            call.host: call.request
            for call in self.asked(AllocateRequest)
            if call.request.term == term
        }

    def notified(self, what: str) -> list[Any]:
        return [
            getattr(effect.event, what)
            for effect in self.effects_of(m.SendToFeeder)
            if effect.event.HasField(what)
        ]


def _variant_of(signed: common_pb2.Signed) -> common_pb2.Signed:
    """A different claim entry with the same term and orchestrator."""
    entry = log_pb2.LogEntry.FromString(signed.payload)
    entry.claim.reason = "another time"
    return KEYS[A].sign(LOG_ENTRY, entry.SerializeToString(deterministic=True))


def primary(swarm: Swarm, *, but: str = A) -> str:
    """A host of VNodes other than the orchestrator."""
    return next(peer for peer in swarm.core.network.placement.values() if peer != but)
