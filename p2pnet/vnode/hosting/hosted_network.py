"""A host's view of a network while it hosts some of its VNodes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.settings import TARGET
from p2pnet.hops.refusals import NO_ACCESS, NOT_GRANTED
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.log.permissions import Permissions, Principal
from p2pnet.log.restrictions import why_data_denied
from p2pnet.records.access import ANYONE
from p2pnet.v1 import common_pb2, log_pb2

QUICK_LOOKUP_S = 3.0  # for looking up a VNode's host in the DHT
SERVED_TERM = 0  # in inference requests for a network that is served whole; terms start at 1


@dataclass(slots=True)
class HostedNetwork:
    """One network in one term.

    `assignment` says which replica computes what, and `permissions` who may use the network.
    `locations` caches the VNodes' hosts; it may be cleared at any time, since the DHT has them.
    `inferring` counts the inference requests in progress, and `used_at` is when the last one ended.
    """

    network_id: str
    graph: CompiledGraph
    manifest: common_pb2.Signed
    term: int
    claimant: str  # the orchestrator's peer id
    base_step: int  # the committed step that the term starts from
    state_url: str
    assignment: ReplicaAssignment
    locations: dict[str, str] = field(default_factory=dict)
    terms: TrainingTerms = NO_TERMS
    inferring: int = 0
    used_at: float = 0.0
    permissions: Permissions = field(init=False)

    def __post_init__(self) -> None:
        self.permissions = Permissions.of(self.network_id, self.manifest.public_key, self.graph)

    def idle_s(self, now: float) -> float:
        """For how long nobody has used it for inference."""
        return 0.0 if self.inferring else now - self.used_at

    def access_changed(self, terms: common_pb2.Signed | None) -> None:
        """Applies the owner's access terms from the log, unless newer ones are known.

        Raises:
            MalformedError, ForgedError: they are invalid or not signed by the owner.
        """
        self.permissions = self.permissions.updated(terms)

    @property
    def guard(self) -> common_pb2.Signed | None:
        """The manifest, if access to the network's states is restricted."""
        return None if self.permissions.access.export == ANYONE else self.manifest

    def assignment_changed(self, assignment: ReplicaAssignment) -> None:
        """Applies a new replica assignment within the term."""
        self.assignment = assignment
        self.locations.update(assignment.placement)

    def shard(self, micro_batch: int, micro_batches: int = 0) -> int:
        """The data-parallel shard of a micro-batch; `micro_batches` as in its messages."""
        return micro_batch * self.graph.lanes // (micro_batches or self.graph.micro_batches)

    def authorize(self, caller: Principal, action: str) -> None:
        """Raises RefusedError unless the caller may FEED or INFER.

        The orchestrator is exempt: it feeds the network's jobs and runs their validation.
        """
        self.permissions.authorize(caller, action, (self.claimant,))

    def check_dataset(self, job: log_pb2.JobBegin) -> None:
        """Refuses a job's dataset if the network's charter does not allow it."""
        if why := why_data_denied(self.permissions.access, self.graph.name, job):
            raise RefusedError(why, code=NO_ACCESS)

    def check_input(self, caller: Principal, action: str, source: str) -> None:
        """Raises RefusedError unless the caller may send this tensor.

        Network inputs need permission for `action`; a node's output must come from its host.
        """
        if source in self.graph.inputs or source in (TARGET, POSITIONS):
            self.authorize(caller, action)
        else:
            self.check_sender(source, caller.peer_ids[0])

    def check_sender(self, source: str, caller: str) -> None:
        """Refuses a graph node's output if `caller` does not host that node in this term."""
        try:
            home = self.graph.home(source)
        except KeyError:
            return
        if caller not in self.assignment.replicas.get(home, (caller,)):
            raise RefusedError(f"the sender does not host {source} in this term", code=NOT_GRANTED)


# A VNode's initial state, by network id and VNode; None means that it is initialized from the seed.
StateOf = Callable[[str, str], common_pb2.BlobRef | None]
