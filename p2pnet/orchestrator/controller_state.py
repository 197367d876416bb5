"""The state that the controller's parts share: phase, term, placement, hosts, log. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import product

from p2pnet.base.keys import KeyPair, short
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment, Replicas
from p2pnet.graph.settings import OFF
from p2pnet.log.history import History
from p2pnet.log.jobs import Job
from p2pnet.log.permissions import Permissions
from p2pnet.log.replication.quorum import next_log_replicas
from p2pnet.log.restrictions import why_data_denied
from p2pnet.log.stored_networks import STORED
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.log.verdicts import quarantine_ends
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.host_health import RELEASE_TIMEOUT_S, HostHealth
from p2pnet.orchestrator.lost_states import LostStates
from p2pnet.orchestrator.training.feeder_state import Feeder
from p2pnet.records.access import Access
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2, records_pb2


def by_host(replicas: Replicas) -> dict[str, tuple[str, ...]]:
    """Maps each host to the VNodes of which it has a replica; both are sorted."""
    hosts: dict[str, list[str]] = {}
    for vnode in sorted(replicas):
        for host in replicas[vnode]:
            hosts.setdefault(host, []).append(vnode)
    return {host: tuple(hosts[host]) for host in sorted(hosts)}


def primaries(replicas: Replicas) -> dict[str, str]:
    """The host of each VNode's first replica."""
    return {vnode: peers[0] for vnode, peers in replicas.items()}


class Phase(Enum):
    """The controller's progress towards a ready network."""

    READING = auto()
    PLANNING = auto()
    CLAIMING = auto()
    ALLOCATING = auto()
    READY = auto()
    WAITING = auto()  # before planning again
    LOST = auto()  # the last commit's states are lost, and there is no earlier commit
    OVER = auto()


@dataclass(slots=True)
class ControllerState:
    """The orchestrator's view of one network.

    Only `Recovery` sets `phase`, `term`, `blocked`, `displaced` and `why`, and only `Commits` sets
    `uncommitted`.

    Attributes:
        submitted: the request that has created the network; empty after a takeover.
        recover: starts a recovery; takes a reason and the failed host, or "".
        flush_log: appends the next pending log entry.
        exempt_host: see `p2pnet.graph.swarm_defaults.exempt_host`.
        term: the term of our last claim; 0 before the first.
        taken_over: the term in which we took the network over from another orchestrator.
        blocked: the last attempt to place the network failed.
        displaced: other networks have its memory, so `assignment` has only its former hosts.
        why: the human-readable reason for the current phase; see `detail`.
        uncommitted: why steps cannot be committed; "" if they can.
        uncompacted: why the log cannot be compacted, and what to do; "" if it can.
        working: the hosts whose heartbeats have shown work; the training strategy clears it.
        assignment: the replicas of all VNodes, and the data-parallel shards that each computes.
        lost: reports of states that no peer has.
        rolls_back: the next claim discards the last commit, which may contain wrong results.
        verdicts: verdicts that are not in the log yet.
        out: the effects of the event that is being handled at time `now`.
    """

    key: KeyPair
    history: History
    manifest: common_pb2.Signed
    parsed_manifest: records_pb2.Manifest
    graph: CompiledGraph
    submitted: orchestrator_pb2.SubmitRequest
    recover: Callable[[str, str], None]
    flush_log: Callable[[], None]
    exempt_host: str = ""
    phase: Phase = Phase.READING
    term: int = 0
    taken_over: int = 0
    blocked: bool = False
    displaced: bool = False
    why: str = ""
    uncommitted: str = ""
    uncompacted: str = ""
    working: dict[str, None] = field(default_factory=dict)
    assignment: ReplicaAssignment = field(default_factory=lambda: ReplicaAssignment(1, {}))
    lost: LostStates = field(default_factory=LostStates)
    rolls_back: bool = False
    verdicts: list[log_pb2.Verdict] = field(default_factory=list)
    feeder: Feeder = field(default_factory=Feeder)
    hosts: HostHealth = field(init=False)
    now: float = 0.0
    out: list[m.Effect] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.hosts = HostHealth(self.key.peer_id)

    def send_to_feeder(self, event: orchestrator_pb2.TrainEvent) -> None:
        """Sends an event to the feeder, if one is connected."""
        if self.feeder.stream is not None:
            self.out.append(m.SendToFeeder(self.feeder.stream, event))

    @property
    def network_id(self) -> str:
        return self.history.network_id

    @property
    def trusted(self) -> tuple[str, ...]:
        """The network's trusted nodes; empty unless it belongs to a community."""
        return trusted_nodes(self.parsed_manifest)

    @property
    def referee(self) -> str:
        """The host whose results settle a dispute."""
        return self.exempt_host or self.key.peer_id

    @property
    def lacks_verifier(self) -> bool:
        """Whether a host with `check` has no other replica, although its results need one."""
        replicas = self.assignment.left.values()
        is_alone = any(len(hosts) < 2 and hosts != (self.exempt_host,) for hosts in replicas)
        return self.graph.checked != OFF and is_alone

    @property
    def ready(self) -> bool:
        """Whether all hosts have accepted their VNodes."""
        return self.phase is Phase.READY

    @property
    def logs_statements(self) -> bool:
        """Whether it has a claim. A displaced network uses the one from before a restart."""
        return bool(self.term) or (self.displaced and self.history.orchestrator == self.key.peer_id)

    @property
    def state(self) -> str:
        """The state's name; see `StatusReply.state`."""
        match self.phase:
            case Phase.READY if self.uncommitted:
                return "uncommitted"
            case Phase.READY:
                return "training" if self.feeder.is_feeding else "ready"
            case Phase.OVER if self.history.closing is not None:
                return "closed"
            case Phase.OVER | Phase.LOST:
                return "lost"
        if self.displaced:
            return STORED
        if self.blocked:
            return "waiting"
        return "recovering" if self.placement else "placing"

    @property
    def detail(self) -> str:
        """A human-readable reason for the current state."""
        if self.ready and self.uncommitted:
            step, why = self.committed_step, self.uncommitted
            return f"steps after {step} are not committed, and a failure would lose them: {why}"
        if self.phase is Phase.WAITING and (away := self.waits_for):
            who = ", ".join(map(short, away))
            why = f"waiting for {who}, which store states of the last commit"
            back = f"; `p2pnet revert {self.graph.name}` returns to an earlier one"
            return why + (back if self.history.before is not None else "")
        return self.why

    @property
    def warning(self) -> str:
        """What will stop the network unless somebody acts; may be empty."""
        why = self.uncompacted
        return why and f"its log is not compacted, and commits will fail once it is full: {why}"

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The offline holders of missing states that have no live holder.

        They may only be switched off, so the network waits; its owner can `revert` instead.
        """
        if (
            not self.lost.why
            or self.parsed_manifest.state_url
            or self.history.revert_to is not None
            or self.rolls_back
        ):
            return ()
        alive, away = self.hosts.alive, dict[str, None]()
        for ref in self.states.values():
            if not any(holder in alive for holder in ref.holders):
                away |= dict.fromkeys(ref.holders)
        return tuple(sorted(away))

    def is_holder(self, peer_id: str) -> bool:
        """Whether a peer stores a state of the last commit."""
        return any(peer_id in ref.holders for ref in self.states.values())

    @property
    def committed_step(self) -> int:
        """The step of the last commit; 0 if there is none."""
        return 0 if self.history.commit is None else int(self.history.commit.step)

    @property
    def states(self) -> Mapping[str, common_pb2.BlobRef]:
        """The states of the last commit, or the initial states before the first."""
        return self.submitted.states if self.history.genesis is None else self.history.states

    @property
    def next_log_replicas(self) -> tuple[str, ...]:
        """The log replicas that the next entry should name; empty for a log in a store."""
        parsed, history = self.parsed_manifest, self.history
        if parsed.state_url:
            return ()
        if self.trusted:
            return self.trusted
        hosts = self.hosts
        staying = [p for p in hosts.alive if not (hosts.is_leaving(p) or hosts.in_community(p))]
        return next_log_replicas(
            history.network_id,
            history.log_replicas or parsed.log_replicas,
            staying or [self.key.peer_id],
            () if parsed.any_orchestrator else parsed.orchestrators,
            self.hosts.relayed,
        )

    @property
    def lost_log_replica(self) -> str:
        """A log replica that is gone or leaving and can be replaced; "" if there is none."""
        staying = self.next_log_replicas if self.history.log_replicas else ()
        return next((peer for peer in self.history.log_replicas if peer not in staying), "")

    @property
    def lacks_log_replicas(self) -> bool:
        """Whether more peers could replicate the log, and the owner does not limit claims."""
        now = len(self.history.log_replicas)
        return 0 < now < len(self.next_log_replicas) and not self.parsed_manifest.limits.claims_max

    @property
    def log_has_majority(self) -> bool:
        """Whether a quorum of the log replicas is alive."""
        replicas = self.history.log_replicas
        return 2 * sum(replica in self.hosts.alive for replica in replicas) > len(replicas)

    @property
    def job(self) -> Job | None:
        """The running training job, if any."""
        job = self.history.job
        return None if job is None or job.end is not None else job

    @property
    def trainer(self) -> str:
        """The peer that commits name as the trainer."""
        return self.feeder.allowed if self.job is None else self.job.signer

    @property
    def fingerprint(self) -> str:
        """The hosts' common rounding fingerprint; "" if they differ or it is unknown."""
        found = dict.fromkeys(self.hosts.fingerprint(host) for host in self.current_hosts)
        return next(iter(found)) if len(found) == 1 else ""

    @property
    def permissions(self) -> Permissions:
        """Who may use the network, according to its spec and its log."""
        by_spec = Permissions.of(self.network_id, self.parsed_manifest.owner, self.graph)
        return by_spec.updated(self.history.access)

    @property
    def access(self) -> Access:
        """The current access lists."""
        return self.permissions.access

    @property
    def dataset_refusal(self) -> str:
        """Why the charter forbids the running job's dataset, or a feeder's data; "" if allowed."""
        job = None if self.job is None else self.job.begin
        return why_data_denied(self.access, self.graph.name, job)

    def locations(self) -> list[pnode_pb2.Location]:
        """The location of every VNode's first replica, followed by those of the others."""
        rows = locations(self.term, self.assignment.left)
        if (shards := self.graph.lanes) > 1:
            for row, shard in product(rows, range(shards)):
                if self.assignment.host(row.vnode, shard) == row.host:
                    row.shards.append(shard)
        return rows

    @property
    def placement(self) -> Mapping[str, str]:
        """Maps each VNode to the host of its first live replica."""
        return self.assignment.placement

    @property
    def current_hosts(self) -> tuple[str, ...]:
        """Every peer that has a replica of a VNode, sorted."""
        return tuple(by_host(self.assignment.left))

    @property
    def required_hosts(self) -> tuple[str, ...]:
        """The hosts whose failure requires a failover or a recovery."""
        return self.current_hosts if self.assignment.copied else tuple(self.placement.values())

    def computes(self, host: str, vnodes: Sequence[str]) -> bool:
        """Whether a host may report on these VNodes; with replicas, any current host may."""
        if self.assignment.copied:
            return host in self.current_hosts
        return all(self.placement.get(vnode) == host for vnode in vnodes)

    def may_host(self, replicas: Replicas) -> bool:
        """Whether every VNode's first host is eligible for placement."""
        return all(self.hosts.may_host(hosts[0], self.now) for hosts in replicas.values())

    def emit(self, event: str, **fields: object) -> None:
        """Adds an event about this network to the event log."""
        known = {"network": self.graph.name, "network_id": self.history.network_id}
        self.out.append(m.EmitEvent(event, {**known, **fields}))

    # Updates

    def placed(self, replicas: Replicas) -> None:
        """Makes a placement the current one."""
        self.assignment = ReplicaAssignment(self.graph.lanes, replicas)

    def roll_back_commit(self, why: str) -> None:
        """Discards the last commit, which may contain wrong results of a quarantined host."""
        self.rolls_back = True
        self.recover(why, "")

    def dispute(self, step: int, suspects: Sequence[str]) -> None:
        """Recovers from the last commit, excluding the suspects but `referee` for a while."""
        for host in suspects:
            if host != self.referee:
                self.hosts.exclude_temporarily(host, self.now)
        self.emit("disputed", step=step, epoch=self.term, hosts=list(suspects))
        who = " and ".join(map(short, suspects))
        self.recover(f"peers {who} disagree on the result of step {step}", "")

    def quarantine(self, verdict: log_pb2.Verdict) -> None:
        """Quarantines a host that verification has found faulty, and logs the verdict."""
        self.verdicts.append(verdict)
        self.verdicts_changed()
        self.emit("condemned", peer=verdict.host, step=verdict.step, epoch=self.term)
        self.flush_log()

    def verdicts_changed(self) -> None:
        """Recomputes which hosts are in quarantine, after a verdict, a pardon or a commit."""
        until = quarantine_ends((*self.history.verdicts, *self.verdicts))
        step = self.committed_step
        self.hosts.quarantined = {host: None for host in until if step < until[host]}

    def release(self, host: str, term: int) -> m.CallHost:
        """The call that makes a former host drop its VNodes of all terms up to `term`."""
        request = pnode_pb2.DropRequest(network_id=self.network_id, term=term)
        return m.CallHost(host, request, RELEASE_TIMEOUT_S)

    def answer(self, ask: int, code: common_pb2.RefusalCode | None = None, why: str = "") -> None:
        """Answers a request, with a refusal if `code` is given."""
        refusal = None if code is None else common_pb2.Refusal(code=code, detail=why)
        self.out.append(m.Answer(ask, refusal))


def locations(term: int, replicas: Replicas) -> list[pnode_pb2.Location]:
    """The locations of all first replicas in a term, followed by those of the others."""
    return [
        pnode_pb2.Location(vnode=vnode, host=host, term=term, standby=standby)
        for standby in (False, True)
        for vnode in sorted(replicas)
        for host in (replicas[vnode][1:] if standby else replicas[vnode][:1])
    ]
