"""Allocates VNodes to hosts under a claim. Part of `Controller`. Sans-I/O.

The host of each VNode's first replica must accept. A host of only further replicas may refuse or
fail, and is then left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pnet.base.keys import ACCEPTANCE, parse_message, short, verify
from p2pnet.errors import RefusedError, RemoteError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Replicas, others
from p2pnet.hops.refusals import BUSY, STATE_LOST
from p2pnet.log.history import History
from p2pnet.log.timings import ALLOCATE_TIMEOUT_S, CLAIM_LEASE_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host, locations
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2


def allocate_requests(
    history: History,
    graph: CompiledGraph,
    claim: common_pb2.Signed,
    replicas: Replicas,
    *,
    lease_s: int,
    step: int,
    states: Mapping[str, common_pb2.BlobRef],
    state_url: str,
) -> dict[str, pnode_pb2.AllocateRequest]:
    """Builds the request to each host of a claimed placement, sorted by host.

    `history` ends with the claim; `step` and `states` are the snapshot to start from.
    """
    rows, followed = locations(history.term, replicas), by_host(others(replicas))
    requests: dict[str, pnode_pb2.AllocateRequest] = {}
    for host, both in by_host(replicas).items():
        following = followed.get(host, ())
        vnodes = [vnode for vnode in both if vnode not in following]
        requests[host] = pnode_pb2.AllocateRequest(
            network_id=history.network_id,
            term=history.term,
            manifest=history.manifest,
            graph=graph.to_json(),
            vnodes=vnodes,
            lease_s=lease_s,
            step=step,
            states={vnode: states[vnode] for vnode in both if vnode in states},
            locations=rows,
            state_url=state_url,
            claim=claim,
            standbys=following,
            access=history.access,
            terms=history.terms.signed,
        )
    return requests


def check_accepted(
    network_id: str,
    term: int,
    host: str,
    acceptances: Sequence[common_pb2.Signed],
    replicas: Replicas,
) -> None:
    """Raises RemoteError unless the host has signed exactly the requested allocations.

    A host signs one for each first replica that it has, which also names the other replicas' hosts.
    """
    signed = []
    for accepted in acceptances:
        if verify(ACCEPTANCE, accepted) != host:
            raise RefusedError("the host signed with another peer's key")
        problem = "the host signed something other than an allocation"
        row = parse_message(records_pb2.Allocation, accepted.payload, problem)
        signed.append((row.network_id, row.vnode, row.host, row.term, tuple(row.standbys)))
    if sorted(signed) != [
        (network_id, vnode, host, term, replicas[vnode][1:])
        for vnode in sorted(replicas)
        if replicas[vnode][0] == host
    ]:
        raise RefusedError("the host signed other allocations than requested")


class PendingAllocation:
    """A new placement, from when it is chosen until every host has answered.

    Attributes:
        replicas: the chosen placement.
        without: hosts of further replicas that did not accept.
        why_not: why the allocation failed; "" if it has not.
    """

    def __init__(self, network: ControllerState) -> None:
        self.replicas: Replicas = {}
        self.without: dict[str, None] = {}
        self.why_not = ""
        self._network = network
        self._asked: dict[str, None] = {}  # hosts that have not answered yet
        self._busy: dict[str, None] = {}  # hosts that answered BUSY last time
        self._acceptances: list[common_pb2.Signed] = []

    @property
    def hosts(self) -> tuple[str, ...]:
        """Every peer that has a replica in this placement, sorted."""
        return tuple(by_host(self.replicas))

    @property
    def pending(self) -> bool:
        """Whether any host has not answered yet."""
        return bool(self._asked)

    def choose(self, replicas: Replicas) -> None:
        """Sets the placement to claim, dropping further replicas on ineligible hosts."""
        may_host, now = self._network.hosts.may_host, self._network.now
        self.replicas = {
            vnode: (first, *(peer for peer in rest if may_host(peer, now)))
            for vnode, (first, *rest) in replicas.items()
        }

    def _needs(self, host: str) -> bool:
        return any(host == hosts[0] for hosts in self.replicas.values())

    def ask(self, claim: common_pb2.Signed) -> None:
        """Sends the allocation requests, under the new claim."""
        network = self._network
        self._acceptances.clear()
        self.without.clear()
        self.why_not = ""
        requests = allocate_requests(
            network.history,
            network.graph,
            claim,
            self.replicas,
            lease_s=CLAIM_LEASE_S,
            step=network.committed_step,
            states=network.states,
            state_url=network.parsed_manifest.state_url,
        )
        self._asked = dict.fromkeys(requests)
        network.out += [
            m.CallHost(host, request, ALLOCATE_TIMEOUT_S) for host, request in requests.items()
        ]

    def awaits(self, host: str, term: int) -> bool:
        """Whether a host's answer for this term is still expected."""
        return term == self._network.term and host in self._asked

    def accepted(self, host: str, acceptances: Sequence[common_pb2.Signed]) -> bool:
        """Records a host's acceptance. Returns whether that was the last answer."""
        network = self._network
        try:
            check_accepted(network.network_id, network.term, host, acceptances, self.replicas)
        except RemoteError as error:
            return self.refused(host, str(error), 0)
        self._acceptances += acceptances
        self._busy.pop(host, None)
        return self._answered(host)

    def refused(self, host: str, reason: str, code: int) -> bool:
        """Records a refusal or a timeout. Returns whether that was the last answer."""
        network = self._network
        if code == STATE_LOST:
            why = f"peer {short(host)}: {reason}"
            network.lost.reported(network.committed_step, network.term, why, network.now)
        elif code != BUSY or host in self._busy:  # a busy host gets one more try
            network.hosts.exclude_temporarily(host, network.now)
        if code == BUSY:
            self._busy[host] = None
        if self._needs(host):
            self.why_not = self.why_not or f"peer {short(host)} did not accept its VNodes: {reason}"
        else:
            self.without[host] = None
        network.emit("refused", host=host, epoch=network.term, reason=reason)
        return self._answered(host)

    def gone(self, host: str, reason: str) -> bool:
        """Records that a member is gone. Returns whether only its answer was missing."""
        if self._needs(host):
            self._network.hosts.exclude_temporarily(host, self._network.now)
            self.why_not = self.why_not or reason
        elif host in self._asked:
            self.without[host] = None
        return host in self._asked and self._answered(host)

    def forget(self) -> None:
        """Ignores all further answers."""
        self._asked.clear()

    def settle(self) -> None:
        """Makes this the current placement, and publishes it."""
        network = self._network
        network.hosts.lost(network.current_hosts, self.hosts)
        network.placed(self.replicas)
        acceptances, log_replicas = tuple(self._acceptances), network.history.log_replicas
        network.out.append(m.Publish(network.term, acceptances, log_replicas))

    def fail(self) -> None:
        """Abandons the placement; hosts that accepted it must release their VNodes."""
        self._network.hosts.lost(self.hosts, self._network.current_hosts)

    def _answered(self, host: str) -> bool:
        del self._asked[host]
        return not self._asked
