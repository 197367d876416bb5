"""What a client knows about a network: its description, its community and who may use it.

`network_lookup` finds networks, and `network_peers` their orchestrators and hosts.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from p2pnet.base.keys import KeyPair
from p2pnet.client.replicated_logs import ReplicatedLog
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import access_in
from p2pnet.log.history import History
from p2pnet.records.access import ANYONE, Access
from p2pnet.records.manifest import pin_of
from p2pnet.records.policy import Policy
from p2pnet.v1 import common_pb2, orchestrator_pb2, records_pb2


@dataclass(frozen=True, slots=True)
class NetworkInfo:
    """A network, as described by its newest record in the DHT.

    If it was found through a charter, `charter` is ID for the current release or else ID@vNUMBER,
    and `release` is what the governors signed. If the user's own node holds that release,
    `held_graph` is its graph, and it runs without any other node.

    For a chat, `may_be_held` lets the user's node run an imported model like a release, and
    `stands_in_for` names the current release if this is an earlier model that answers instead.
    """

    network_id: str
    name: str
    orchestrator: str
    vnodes: tuple[str, ...]
    term: int
    state_url: str
    log_replicas: tuple[str, ...] = ()
    manifest: common_pb2.Signed | None = None
    charter: str = ""
    release: records_pb2.Release | None = None
    held_graph: bytes = field(default=b"", repr=False, compare=False)
    may_be_held: bool = field(default=False, repr=False, compare=False)
    stands_in_for: str = field(default="", repr=False, compare=False)

    @property
    def lineage(self) -> tuple[str, ...]:
        """Its id, then those of the networks that it continues."""
        payload = b"" if self.manifest is None else self.manifest.payload
        return self.network_id, *records_pb2.Manifest.FromString(payload).predecessors

    def check_has(self, *vnodes: str) -> None:
        """Raises NotFoundError if the network lacks one of these VNodes."""
        for unknown in (vnode for vnode in vnodes if vnode not in self.vnodes):
            raise NotFoundError(
                f"network {self.name} has no VNode {unknown!r}: it has {', '.join(self.vnodes)}"
            )


class HasInfo(Protocol):
    """A `Network` or an `AsyncNetwork`."""

    @property
    def info(self) -> NetworkInfo: ...


NetworkRef = str | HasInfo
"""A network, or its name or id."""


def network_name(given: NetworkRef) -> str:
    """What `Session.find` takes for a network."""
    return given if isinstance(given, str) else given.info.network_id


def info_of(log: ReplicatedLog, history: History) -> NetworkInfo:
    """Describes a network from its log."""
    manifest = history.parsed_manifest
    return NetworkInfo(
        log.network_id,
        log.name,
        history.orchestrator,
        tuple(history.placement),
        history.term,
        "" if manifest is None else manifest.state_url,
        log.log_replicas,
        history.manifest,
    )


def belongs_to(policy: Policy, network: NetworkInfo) -> bool:
    """Whether a network counts under a policy."""
    return not policy.why_excluded(network.manifest or common_pb2.Signed())


def runs_in(policy: Policy, network: NetworkInfo) -> bool:
    """Like `belongs_to`, for a network that has not ended."""
    return not policy.why_ended(network.manifest or common_pb2.Signed())


def is_pinned(network: NetworkInfo) -> bool:
    """Whether a network was made as a release, even if no governor has signed that."""
    payload = b"" if network.manifest is None else network.manifest.payload
    return pin_of(records_pb2.Manifest.FromString(payload)) is not None


def check_owner(network: NetworkInfo, owner: KeyPair, what: str, more: str = "") -> None:
    """Raises UsageError unless `owner` is the network's owner.

    `what` names the action, and `more` ends the message.
    """
    manifest = network.manifest
    if manifest is not None and manifest.public_key != owner.public_key:
        raise UsageError(
            f"{network.name} was submitted with another key than this data directory's, "
            f"and only its owner can {what}: use the --data-dir that it was submitted from{more}"
        )


def has_guarded_states(status: orchestrator_pb2.StatusReply, graph: CompiledGraph) -> bool:
    """Whether holders serve a network's states only for that network, so another needs copies.

    Those that were stored before `export` was opened stay so.
    """
    return {graph.access.export, access_of(status, graph).export} != {ANYONE}


def access_of(status: orchestrator_pb2.StatusReply, graph: CompiledGraph) -> Access:
    """Returns who may use a network, according to its status."""
    return access_in(status.access) if status.HasField("access") else graph.access
