"""Heartbeats renew the hosts' leases and detect failed hosts. Part of `Controller`. Sans-I/O.

`HostHealth` decides how many may be missed.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.hops.refusals import CLOSED, STALE_TERM, UNKNOWN_TERM
from p2pnet.hops.traffic import EDGES_MAX
from p2pnet.log.timings import CLAIM_LEASE_S, HEARTBEAT_S, IDLE_HEARTBEAT_S, TRAFFIC_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.peer_timeouts import PeerTimeouts
from p2pnet.v1 import common_pb2, pnode_pb2

HEARTBEAT_TIMEOUT_S = 2.0
# Heartbeats slow down once a network has had no feeder and no missed heartbeat for this long.
IDLE_AFTER_S = 60.0
# Refusals that show that a host knows a different claim; the log decides which is valid. This
# differs from the classification for callers in `hops.refusals`: a full host has the same claim.
CLAIM_CONFLICTS = STALE_TERM, UNKNOWN_TERM, CLOSED
REPORTS_MAX = 1024


class Heartbeats:
    """Sends heartbeats to the hosts of a ready network.

    Attributes:
        health: the last report on each VNode.
        at: when the next heartbeats are due.
    """

    def __init__(self, network: ControllerState) -> None:
        self.health: dict[str, pnode_pb2.HostedVNode] = {}
        self._traffic: dict[str, tuple[float, Sequence[pnode_pb2.EdgeTraffic]]] = {}  # by host
        self.at = 0.0
        self._network = network
        self._beating: dict[str, None] = {}  # hosts with a heartbeat in flight
        self._timeouts = PeerTimeouts(HEARTBEAT_TIMEOUT_S)
        # What the hosts last received: the replica assignment's number, and the access terms.
        self._told: tuple[int, common_pb2.Signed | None] = (0, None)
        self._busy_at = 0.0  # the time of the last activity

    def begin_term(self) -> None:
        """Restarts the schedule, since every host has just accepted a lease."""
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
        if network.feeder.connected:
            self._busy_at = network.now
        is_idle = network.now >= self._busy_at + IDLE_AFTER_S
        self.at = network.now + (IDLE_HEARTBEAT_S if is_idle else HEARTBEAT_S)
        self._release()
        for host in network.current_hosts:
            if host not in self._beating:
                self._beat(host, IDLE_HEARTBEAT_S if is_idle else 0)

    def push_changes(self) -> None:
        """Sends heartbeats immediately if the replica assignment or the access terms changed."""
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
            term=network.term,
            lease_s=CLAIM_LEASE_S,
            every_s=every_s,
            moved=network.assignment.to_proto() if network.assignment.number else None,
            access=network.history.access,
        )
        network.out.append(m.CallHost(host, request, self._timeouts.of(host, network.now)))

    def traffic(self, now: float) -> list[pnode_pb2.EdgeTraffic]:
        """The traffic between VNodes, from their hosts' recent heartbeats."""
        recent = (edges for at, edges in self._traffic.values() if at + TRAFFIC_S >= now)
        return [edge for edges in recent for edge in edges]

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """Handles the outcome of a heartbeat."""
        host = event.call.host
        self._beating.pop(host, None)
        if isinstance(event, m.HostReplied):
            self._answered(host, event.reply)
        elif event.code:  # the host no longer accepts our claim
            self._network.hosts.answered(host)
            if vnodes := self._vnodes_of(host):
                self._lost_vnodes(host, vnodes)
        else:
            self._missed(host, event.reason)

    def _answered(self, host: str, reply: pnode_pb2.HeartbeatReply) -> None:
        network = self._network
        network.hosts.answered(host)
        if reply.working:
            network.working[host] = None
        keep_latest(self._traffic, host, (network.now, reply.traffic[:EDGES_MAX]), REPORTS_MAX)
        rows = {row.vnode: row for row in reply.vnodes if not row.error}
        vnodes = self._vnodes_of(host)
        if lost := [vnode for vnode in vnodes if vnode not in rows]:
            self._lost_vnodes(host, lost)
            return
        for vnode in vnodes:
            if network.placement[vnode] == host:
                rows[vnode].standby = False
                self.health[vnode] = rows[vnode]

    def _missed(self, host: str, reason: str) -> None:
        network = self._network
        self._busy_at, self.at = network.now, min(self.at, network.now + HEARTBEAT_S)
        if network.hosts.missed(host):
            self._timeouts.back_off(host, network.now)
            network.recover(f"peer {short(host)} misses heartbeats: {reason}", host)

    def _vnodes_of(self, host: str) -> tuple[str, ...]:
        # A VNode's first replica may have changed since the heartbeat was sent.
        return by_host(self._network.assignment.left).get(host, ())

    def _lost_vnodes(self, host: str, vnodes: Sequence[str]) -> None:
        network = self._network
        network.hosts.exclude_temporarily(host, network.now)
        network.recover(f"peer {short(host)} no longer runs {', '.join(vnodes)}", host)

    def _release(self) -> None:
        """Asks live former hosts to drop their VNodes; the others are asked when they rejoin."""
        network = self._network
        for host in network.hosts.to_release():
            network.out.append(network.release(host, network.term - 1))
