"""State that the parts of the conductor share: phase, epoch, placement, hosts, log. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnet.base.keys import KeyPair, short
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Copies, ReplicaAssignment
from p2pnet.log.entries import quarantine_ends
from p2pnet.log.history import History
from p2pnet.log.jobs import Job
from p2pnet.log.permissions import Permissions
from p2pnet.log.replication.quorum import next_log_replicas
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.host_health import RELEASE_TIMEOUT_S, HostHealth
from p2pnet.orchestrator.lost_states import LostStates
from p2pnet.orchestrator.training.feeder_state import Feeder
from p2pnet.records.access import ANYONE, Access
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2, records_pb2


def by_host(copies: Copies) -> dict[str, tuple[str, ...]]:
    """The VNodes of which each host has a copy; both sorted."""
    hosts: dict[str, list[str]] = {}
    for vnode in sorted(copies):
        for host in copies[vnode]:
            hosts.setdefault(host, []).append(vnode)
    return {host: tuple(hosts[host]) for host in sorted(hosts)}


def primaries(copies: Copies) -> dict[str, str]:
    """The host of each VNode's first replica."""
    return {vnode: peers[0] for vnode, peers in copies.items()}


class Phase(Enum):
    """The conductor's progress towards a ready network."""

    READING = auto()
    PLANNING = auto()
    CLAIMING = auto()
    ALLOCATING = auto()
    READY = auto()
    WAITING = auto()  # before planning again
    LOST = auto()  # states of the last commit are lost, and there is no earlier commit
    OVER = auto()


@dataclass(slots=True)
class ControllerState:
    """One network, as its orchestrator knows it.

    Only `Recovery` sets how far it is (`phase`, `epoch`, `hindered`, `why`), only `Commits` sets
    `uncommitted`. The rest changes through methods, here and of the objects in it.

    Attributes:
        submitted: the states that it begins with, after `submitted_step`.
        trouble: starts a recovery, with a reason and the host that has failed, if it is one.
        log_is_free: appends the next waiting log entry.
        epoch: of our last claim, 0: none yet.
        taken_over: the epoch with which we took the network from another orchestrator.
        hindered: the last attempt to place the network failed.
        why: the reason for the present phase, for people; see `detail`.
        uncommitted: why the log takes no commits; "" if it does.
        lineup: the copies of all VNodes, and which of them compute which lanes.
        lost: reports of states that no peer has.
        returns: the next claim returns to the commit before the last, which may have lies.
        verdicts: those that are not in the log yet.
        out: effects of the event that is being handled, at `now`.
    """

    key: KeyPair
    history: History
    manifest: common_pb2.Signed
    charter: records_pb2.Manifest  # the manifest's content
    graph: CompiledGraph
    submitted: Mapping[str, common_pb2.BlobRef]
    trouble: Callable[[str, str], None]
    flush_log: Callable[[], None]
    submitted_step: int = 0
    phase: Phase = Phase.READING
    term: int = 0
    taken_over: int = 0
    hindered: bool = False
    why: str = ""
    uncommitted: str = ""
    assignment: ReplicaAssignment = field(default_factory=lambda: ReplicaAssignment(1, {}))
    lost: LostStates = field(default_factory=LostStates)
    returns: bool = False
    verdicts: list[log_pb2.Verdict] = field(default_factory=list)
    feeder: Feeder = field(default_factory=Feeder)
    hosts: HostHealth = field(init=False)
    now: float = 0.0
    out: list[m.Effect] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.hosts = HostHealth(self.key.peer_id)

    def send_to_feeder(self, event: orchestrator_pb2.TrainEvent) -> None:
        """Sends the feeder an event, if there is one."""
        if self.feeder.stream is not None:
            self.out.append(m.SendToFeeder(self.feeder.stream, event))

    @property
    def network_id(self) -> str:
        """The network's id."""
        return self.history.network_id

    @property
    def ready(self) -> bool:
        """Whether every host has agreed to its part of the placement."""
        return self.phase is Phase.READY

    @property
    def state(self) -> str:
        """One word for people: see `StatusReply.state`."""
        match self.phase:
            case Phase.READY if self.uncommitted:
                return "uncommitted"
            case Phase.READY:
                return "training" if self.feeder.feeds else "ready"
            case Phase.OVER if self.history.closing is not None:
                return "closed"
            case Phase.OVER | Phase.LOST:
                return "lost"
        if self.hindered:
            return "waiting"
        return "recovering" if self.placement else "placing"

    @property
    def detail(self) -> str:
        """The reason for the present state, for people."""
        if self.ready and self.uncommitted:
            step, why = self.committed_step, self.uncommitted
            return f"steps after {step} would be lost with a host: {why}"
        if self.phase is Phase.WAITING and (away := self.waits_for):
            who = ", ".join(map(short, away))
            why = f"it waits for {who}, which have states of its last commit"
            back = f"; `p2pnet revert {self.graph.name}` returns to an earlier one"
            return why + (back if self.history.before is not None else "")
        return self.why

    @property
    def waits_for(self) -> tuple[str, ...]:
        """Who has states that hosts miss, if all who have them are away.

        They may only be switched off. An owner who cannot wait for them can `revert`.
        """
        if not self.lost.why or self.charter.state_url or self.history.revert_to or self.returns:
            return ()
        alive, away = self.hosts.alive, dict[str, None]()
        for ref in self.states.values():
            if not any(holder in alive for holder in ref.holders):
                away |= dict.fromkeys(ref.holders)
        return tuple(sorted(away))

    def is_holder(self, peer_id: str) -> bool:
        """Whether a peer has a state of the last commit."""
        return any(peer_id in ref.holders for ref in self.states.values())

    @property
    def committed_step(self) -> int:
        """The step of the last commit; 0 if there is none."""
        return 0 if self.history.commit is None else int(self.history.commit.step)

    @property
    def states(self) -> Mapping[str, common_pb2.BlobRef]:
        """The states of the last commit, or those that the network was submitted with."""
        return self.submitted if self.history.genesis is None else self.history.states

    @property
    def next_log_replicas(self) -> tuple[str, ...]:
        """The keepers of the slot after the next one; none for a log in a store."""
        charter, history = self.charter, self.history
        if charter.state_url:
            return ()
        staying = [peer for peer in self.hosts.alive if not self.hosts.is_leaving(peer)]
        return next_log_replicas(
            history.network_id,
            history.log_replicas or charter.keepers,
            staying or [self.key.peer_id],
            () if charter.any_orchestrator else charter.orchestrators,
            self.hosts.relayed,
        )

    @property
    def lost_log_replica(self) -> str:
        """A keeper that is gone or leaving and can be replaced; "" if there is none."""
        staying = self.next_log_replicas if self.history.log_replicas else ()
        return next((peer for peer in self.history.log_replicas if peer not in staying), "")

    @property
    def lacks_log_replicas(self) -> bool:
        """Whether more peers could keep the log than do, and the owner does not count claims."""
        now = len(self.history.log_replicas)
        return 0 < now < len(self.next_log_replicas) and not self.charter.limits.claims_max

    @property
    def log_has_majority(self) -> bool:
        """Whether a majority of the keepers is alive."""
        replicas = self.history.log_replicas
        return 2 * sum(replica in self.hosts.alive for replica in replicas) > len(replicas)

    @property
    def job(self) -> Job | None:
        """The training job that goes on, if any."""
        job = self.history.job
        return None if job is None or job.end is not None else job

    @property
    def trainer(self) -> str:
        """Who trains the network, for its log.

        Where anybody may, it is not said while there are members that could not read it.
        """
        if self.access.train == ANYONE and self.hosts.earlier:
            return ""
        return self.feeder.allowed if self.job is None else self.job.signer

    @property
    def fingerprint(self) -> str:
        """How its hosts round, as a fingerprint; "" if they do not round alike, or nobody knows."""
        found = dict.fromkeys(self.hosts.rounding(host) for host in self.current_hosts)
        return next(iter(found)) if len(found) == 1 else ""

    @property
    def permissions(self) -> Permissions:
        """Who may use the network, according to its spec and its log."""
        by_spec = Permissions.of(self.network_id, self.charter.owner, self.graph)
        return by_spec.updated(self.history.access)

    @property
    def access(self) -> Access:
        """The current access lists."""
        return self.permissions.access

    @property
    def dataset_refusal(self) -> str:
        """Why its charter forbids the data of the open job, or else of a feeder; "" if not."""
        dataset = "" if self.job is None else self.job.begin.dataset
        return self.access.why_dataset_denied(self.graph.name, dataset)

    def locations(self) -> list[pnode_pb2.Location]:
        """The host of every VNode, then those of its other copies."""
        rows = locations(self.term, self.assignment.left)
        if self.graph.lanes > 1:
            shards = range(self.graph.lanes)
            for row in rows:
                mine = (
                    shard for shard in shards if self.assignment.host(row.vnode, shard) == row.host
                )
                row.lanes.extend(mine)
        return rows

    @property
    def placement(self) -> Mapping[str, str]:
        """VNode -> the host that stands for it."""
        return self.assignment.placement

    @property
    def current_hosts(self) -> tuple[str, ...]:
        """Every peer that has a copy of a VNode, sorted."""
        return tuple(by_host(self.assignment.left))

    @property
    def needed(self) -> tuple[str, ...]:
        """The hosts without which no step can be decided, unless others go on without them."""
        return self.current_hosts if self.assignment.copied else tuple(self.placement.values())

    def computes(self, host: str, vnodes: Sequence[str]) -> bool:
        """Whether a host computes VNodes; of those with copies, it may have any."""
        if self.assignment.copied:
            return host in self.current_hosts
        return all(self.placement.get(vnode) == host for vnode in vnodes)

    def may_host(self, copies: Copies) -> bool:
        """Whether the first host of every VNode may be placed on."""
        return all(self.hosts.may_host(hosts[0], self.now) for hosts in copies.values())

    def note(self, event: str, **fields: object) -> None:
        """Emits a `EmitEvent` for the event log."""
        known = {"network": self.graph.name, "network_id": self.history.network_id}
        self.out.append(m.EmitEvent(event, {**known, **fields}))

    # What happens to it

    def placed(self, copies: Copies) -> None:
        """These are the hosts from now on."""
        self.assignment = ReplicaAssignment(self.graph.lanes, copies)

    def roll_back_commit(self, why: str) -> None:
        """A condemned host may have lied before the last commit, too: leave that."""
        self.returns = True
        self.trouble(why, "")

    def dispute(self, step: int, suspects: Sequence[str]) -> None:
        """Return to the last commit without the hosts of which one has lied; never this one."""
        for host in suspects:
            if host != self.key.peer_id:
                self.hosts.exclude_temporarily(host, self.now)
        self.note("disputed", step=step, epoch=self.term, hosts=list(suspects))
        who = " and ".join(map(short, suspects))
        self.trouble(f"peers {who} have different results of step {step}", "")

    def condemn(self, verdict: log_pb2.Verdict) -> None:
        """Others have shown that a host lied."""
        self.verdicts.append(verdict)
        self.verdicts_changed()
        self.note("condemned", peer=verdict.host, step=verdict.step, epoch=self.term)
        self.flush_log()

    def verdicts_changed(self) -> None:
        """Others may have lied, or been pardoned: those get nothing, or again something."""
        until = quarantine_ends((*self.history.verdicts, *self.verdicts))
        step = self.committed_step
        self.hosts.condemned = {host: None for host in until if step < until[host]}

    def release(self, host: str, term: int) -> m.CallHost:
        """Has a former host drop its VNodes of all epochs up to this one."""
        request = pnode_pb2.DropRequest(network_id=self.network_id, epoch=term)
        return m.CallHost(host, request, RELEASE_TIMEOUT_S)

    def answer(self, ask: int, code: common_pb2.RefusalCode | None = None, why: str = "") -> None:
        """Answers a request, with a refusal if `code` is given."""
        refusal = None if code is None else common_pb2.Refusal(code=code, detail=why)
        self.out.append(m.Answer(ask, refusal))


def locations(term: int, copies: Copies) -> list[pnode_pb2.Location]:
    """The first host of every VNode under an epoch, followed by all others."""
    return [
        pnode_pb2.Location(vnode=vnode, host=host, epoch=term, standby=standby)
        for standby in (False, True)
        for vnode in sorted(copies)
        for host in (copies[vnode][1:] if standby else copies[vnode][:1])
    ]
