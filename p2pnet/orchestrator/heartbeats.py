"""Heartbeats renew the leases of hosts, and show whether these still run their VNodes. Pure.

A part of `Controller`. `HostHealth` says how many may be missed.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.hops.refusals import CLOSED, STALE_TERM, UNKNOWN_TERM
from p2pnet.hops.traffic import EDGES_MAX
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.v1 import common_pb2, pnode_pb2

LEASE_S = 60
HEARTBEAT_S = 1.0
HEARTBEAT_TIMEOUT_S = 2.0
# A network that nobody has trained for a while, on hosts that all answer, costs next to nothing.
IDLE_AFTER_S = 60.0
IDLE_HEARTBEAT_S = 5
# Refusals by a host that knows another claim than ours: the log knows which counts. This is not
# what a refusal means to callers (`hops.refusals`): a host that is full has the same claim.
CLAIM_CONFLICTS = STALE_TERM, UNKNOWN_TERM, CLOSED
TRAFFIC_S = 10.0  # longer than between two heartbeats
HOSTS_MAX = 1024


class Heartbeats:
    """Heartbeats to the hosts of one network, while it is ready.

    Attributes:
        health: the last report on each VNode.
        at: when the next heartbeats are due.
    """

    def __init__(self, network: ControllerState) -> None:
        self.health: dict[str, pnode_pb2.HostedVNode] = {}
        self._traffic: dict[str, tuple[float, Sequence[pnode_pb2.EdgeTraffic]]] = {}  # by host
        self.at = 0.0
        self._network = network
        self._beating: dict[str, None] = {}  # hosts whose answer is awaited
        # What hosts were told last: the lineup's number, and the owner's terms for users.
        self._told: tuple[int, common_pb2.Signed | None] = (0, None)
        self._busy_at = 0.0  # when something last happened

    def begin_term(self) -> None:
        """Starts anew, as every host has just agreed."""
        self._told = 0, self._network.history.access
        self._beating.clear()
        self._busy_at = self._network.now
        self.at = self._network.now + HEARTBEAT_S
        self._release()

    def tick(self) -> None:
        """Renews every host's lease if that is due."""
        network = self._network
        if network.now < self.at:
            return
        if network.feeder.here:
            self._busy_at = network.now
        is_idle = network.now >= self._busy_at + IDLE_AFTER_S
        self.at = network.now + (IDLE_HEARTBEAT_S if is_idle else HEARTBEAT_S)
        self._release()
        for host in network.current_hosts:
            if host not in self._beating:
                self._beat(host, IDLE_HEARTBEAT_S if is_idle else 0)

    def tell_changes(self) -> None:
        """Tells all hosts at once who computes what, and who may use it, if that has changed."""
        network = self._network
        now = network.assignment.number, network.history.access
        if now == self._told:
            return
        self._told = now
        for host in network.assignment.gone:
            self._beating.pop(host, None)
        for host in network.current_hosts:
            self._beat(host, 0)

    def _beat(self, host: str, every_s: int) -> None:
        network = self._network
        self._beating[host] = None
        request = pnode_pb2.HeartbeatRequest(
            network_id=network.history.network_id,
            epoch=network.term,
            lease_s=LEASE_S,
            every_s=every_s,
            moved=network.assignment.to_proto() if network.assignment.number else None,
            access=network.history.access,
        )
        network.out.append(m.CallHost(host, request, HEARTBEAT_TIMEOUT_S))

    def traffic(self, now: float) -> list[pnode_pb2.EdgeTraffic]:
        """How much goes between VNodes, as their hosts have said lately."""
        return [it for at, edges in self._traffic.values() if at + TRAFFIC_S >= now for it in edges]

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """A host has answered a heartbeat, or not."""
        host = event.asked.host
        self._beating.pop(host, None)
        if isinstance(event, m.HostReplied):
            self._answered(host, event.reply)
        elif event.code:  # it no longer accepts our claim
            self._network.hosts.answered(host)
            if vnodes := self._vnodes_of(host):
                self._runs_no_longer(host, vnodes)
        else:
            self._missed(host, event.reason)

    def _answered(self, host: str, reply: pnode_pb2.HeartbeatReply) -> None:
        network = self._network
        network.hosts.answered(host)
        keep_latest(self._traffic, host, (network.now, reply.traffic[:EDGES_MAX]), HOSTS_MAX)
        rows = {row.vnode: row for row in reply.vnodes if not row.error}
        vnodes = self._vnodes_of(host)
        if lost := [vnode for vnode in vnodes if vnode not in rows]:
            self._runs_no_longer(host, lost)
            return
        for vnode in vnodes:
            if network.placement[vnode] == host:
                rows[vnode].standby = False
                self.health[vnode] = rows[vnode]

    def _missed(self, host: str, reason: str) -> None:
        network = self._network
        self._busy_at, self.at = network.now, min(self.at, network.now + HEARTBEAT_S)
        if network.hosts.missed(host):
            network.trouble(f"peer {short(host)} misses heartbeats: {reason}", host)

    def _vnodes_of(self, host: str) -> tuple[str, ...]:
        # Which copy of a VNode is the first may have changed since the host was asked.
        return by_host(self._network.assignment.left).get(host, ())

    def _runs_no_longer(self, host: str, vnodes: Sequence[str]) -> None:
        network = self._network
        network.hosts.exclude_temporarily(host, network.now)
        network.trouble(f"peer {short(host)} no longer runs {', '.join(vnodes)}", host)

    def _release(self) -> None:
        """Tells living former hosts to drop their VNodes; others when they return."""
        network = self._network
        for host in network.hosts.to_release():
            network.out.append(network.release(host, network.term - 1))
