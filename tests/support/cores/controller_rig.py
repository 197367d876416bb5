"""Drives one controller's core, with scripted answers from its log and hosts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.base.core import Tick
from p2pnet.base.keys import ACCEPTANCE, MANIFEST
from p2pnet.hops.peers import MemberView
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2, vnode_pb2

GRAPH = small_graph()
NAMES = {name: keypair_of(name).peer_id for name in "abcdefghijklmnop"}
A, B, C, D = (NAMES[name] for name in "abcd")
KEYS = {keypair_of(name).peer_id: keypair_of(name) for name in NAMES}


def manifest(**fields: Any) -> common_pb2.Signed:
    owner = keypair_of("owner")
    body = records_pb2.Manifest(
        owner=owner.public_key,
        name=GRAPH.name,
        spec_digest=GRAPH.digest,
        any_orchestrator=True,
        log_replicas=sorted([A, B, C]),
        **fields,
    )
    return owner.sign(MANIFEST, body.SerializeToString(deterministic=True))


def member(peer_id: str) -> MemberView:
    return MemberView(peer_id, True, True, (), 1.0, 1 << 30, 0, 1.0, 0)


class SingleController:
    """A controller on "a" whose log and hosts accept everything by default."""

    def __init__(self, hosts: Sequence[str] = (A, B), **fields: Any) -> None:
        self.manifest = manifest(**fields)
        self.core = Controller(KEYS[A], History(network_id_of(self.manifest)), self.manifest, GRAPH)
        self.now = 0.0
        self.hosts = list(hosts)
        self.alive = list(NAMES.values())
        self.log_answers = True
        self.refuses: dict[str, int] = {}  # host -> code
        self.done: list[m.Effect] = []

    def feed(self, *events: m.Event) -> None:
        """Feeds events, and then the replies to their effects."""
        waiting = list(events)
        while waiting:
            effects = self.core.handle(waiting.pop(0), self.now)
            self.core.check()
            self.done += effects
            for effect in effects:
                if (answer := self.answer(effect)) is not None:
                    waiting.append(answer)

    def run(self, until: float) -> None:
        while (due := self.core.deadline()) is not None and due <= until:
            self.now = max(self.now, due)
            self.feed(Tick())
        self.now = until

    def answer(self, effect: m.Effect) -> m.Event | None:
        match effect:
            case m.ReadLog():
                return m.LogRead(()) if self.log_answers else m.LogReadFailed("nobody answers")
            case m.Append(entry):
                return m.Appended(entry) if self.log_answers else m.NotAppended("no majority")
            case m.MakePlan(purpose, _, exclude):
                usable = [host for host in self.hosts if host not in exclude]
                if purpose is m.Purpose.IMPROVE or not usable:
                    return m.Planned(purpose, None, "no room", tuple(map(member, self.alive)))
                copies = {v: (usable[at % len(usable)],) for at, v in enumerate(GRAPH.vnodes())}
                return m.Planned(purpose, copies, "", tuple(map(member, self.alive)))
            case m.CallHost():
                return self.host_answer(effect)
        return None

    def host_answer(self, asked: m.CallHost) -> m.Event | None:
        host = asked.host
        match asked.request:
            case pnode_pb2.AllocateRequest() as request:
                if host in self.refuses:
                    return m.HostFailed(asked, "no", self.refuses[host])
                acceptances = self.agree(host, request)
                return m.HostReplied(asked, pnode_pb2.AllocateReply(acceptances=acceptances))
            case pnode_pb2.HeartbeatRequest():
                placed = self.core.network.placement
                rows = [
                    pnode_pb2.HostedVNode(vnode=vnode) for vnode in placed if placed[vnode] == host
                ]
                return m.HostReplied(asked, pnode_pb2.HeartbeatReply(vnodes=rows))
            case vnode_pb2.SaveRequest(step=step, vnodes=vnodes):
                states = {
                    vnode: common_pb2.BlobRef(digest=f"{vnode}{step}".encode().ljust(32)[:32])
                    for vnode in vnodes
                }
                return m.HostReplied(asked, vnode_pb2.SaveReply(states=states))
        return m.HostReplied(asked, None)

    def agree(self, host: str, request: Any) -> list[common_pb2.Signed]:
        return [
            KEYS[host].sign(
                ACCEPTANCE,
                records_pb2.Allocation(
                    network_id=request.network_id, vnode=vnode, host=host, term=request.term
                ).SerializeToString(),
            )
            for vnode in request.vnodes
        ]

    def entries(self) -> list[Any]:
        return [parse_entry(signed) for signed in self.core.network.history.entries]

    def effects_of(self, kind: type) -> list[Any]:
        return [effect for effect in self.done if isinstance(effect, kind)]

    def asked(self, kind: type) -> list[Any]:
        """The calls to hosts with this type of request."""
        return [call for call in self.effects_of(m.CallHost) if isinstance(call.request, kind)]
