"""What a host knows of a network while it hosts VNodes of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, field

from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.draft import TARGET
from p2pnet.hops.refusals import NO_ACCESS, NOT_GRANTED
from p2pnet.log.entries import open_access
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.records.access import ANYONE, TRAIN, Access
from p2pnet.v1 import common_pb2, vnode_pb2

LOOKUP_TIMEOUT_S = 3.0  # for asking the DHT where a VNode lives
SERVED_TERM = 0  # of inference requests to peers that serve a whole network; claims count from 1


@dataclass(slots=True)
class HostedNetwork:
    """One network in one epoch.

    `assignment` says which copy computes what, `access` who may use the network.
    `locations` caches where VNodes were last found; it may be emptied at any time, since the DHT
    knows.
    """

    network_id: str
    graph: CompiledGraph
    manifest: common_pb2.Signed
    term: int
    claimant: str  # the orchestrator's peer id
    base_step: int  # the cut that the epoch starts from
    state_url: str
    assignment: ReplicaAssignment
    locations: dict[str, str] = field(default_factory=dict)
    terms: TrainingTerms = NO_TERMS
    access: Access = field(init=False)
    _allowed_at_ms: int = field(init=False, default=-1)

    def __post_init__(self) -> None:
        self.access = self.graph.access

    def access_changed(self, terms: common_pb2.Signed) -> None:
        """Takes the owner's terms for users from the log, unless it knows newer ones.

        Raises:
            MalformedError, ForgedError: they are not the owner's.
        """
        at_ms, access = open_access(terms, self.network_id, self.manifest.public_key)
        if at_ms > self._allowed_at_ms:
            self.access, self._allowed_at_ms = access, at_ms

    @property
    def guard(self) -> common_pb2.Signed | None:
        """The manifest, if not everybody may have the network's states."""
        return None if self.access.export == ANYONE else self.manifest

    def assignment_changed(self, assignment: ReplicaAssignment) -> None:
        """Hosts have failed since the claim."""
        self.assignment = assignment
        self.locations.update(assignment.placement)

    def shard(self, micro_batch: int) -> int:
        """The lane of a micro-batch."""
        return micro_batch * self.graph.lanes // self.graph.micro_batches

    def check_use(self, use: str, proven: Sequence[str], ticketed: Container[str] = ()) -> None:
        """Refuses a caller, by its peer ids, whom the owner does not let train the network, or ask.

        `use`: one of those in `p2pnet.records.access`; `ticketed`: for which it has tickets. The
        orchestrator feeds the network's jobs, and asks how they do on other data.

        Raises:
            RefusedError: it may not.
        """
        name = self.graph.name
        why = self.graph.why_frozen(name) if use == TRAIN else ""
        if not why and self.claimant not in proven:
            why = self.access.refuse(use, name, self.manifest.public_key, proven, ticketed)
            why = why or (self.access.refuse_data(name) if use == TRAIN else "")
        if why:
            raise RefusedError(why, code=NO_ACCESS)

    def check_dataset(self, dataset_id: str) -> None:
        """Refuses a job's dataset if the network's charter lists only others."""
        if why := self.access.refuse_data(self.graph.name, dataset_id):
            raise RefusedError(why, code=NO_ACCESS)

    def check_input(
        self, use: str, source: str, proven: Sequence[str], ticketed: Container[str] = ()
    ) -> None:
        """Refuses a tensor from a caller who may not send it, like `check_use`.

        Network inputs come from whom the owner allows that use, outputs of nodes from their hosts.
        """
        if source in self.graph.inputs or source == TARGET:
            self.check_use(use, proven, ticketed)
        else:
            self.check_sender(source, proven[0])

    def check_sender(self, source: str, caller: str) -> None:
        """Refuses the output of a node if `caller` does not host it in this epoch."""
        try:
            home = self.graph.home(source)
        except KeyError:
            return
        if caller not in self.assignment.copies.get(home, (caller,)):
            raise RefusedError(f"the sender does not host {source} by this claim", code=NOT_GRANTED)


# Returns the state that a VNode starts with; None: initialise it from the seed.
FetchState = Callable[[HostedNetwork, str], Awaitable[bytes | None]]


def answer(no: common_pb2.Refusal | None = None) -> vnode_pb2.HopReply:
    """The reply to a request that brings a tensor, unless there is another one to return."""
    return vnode_pb2.HopReply(refusal=no, reads_also=True)
