"""Validates allocation requests: signatures, grants and internal consistency. Sans-I/O.

`Tenancy` then checks that the claim is in the log and is the newest one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from p2pnet.base import keys
from p2pnet.base.keys import sha256, short
from p2pnet.errors import ForgedError, MalformedError, RefusedError, RemoteError
from p2pnet.graph.catalogue.components import needs_gateway, neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.data_parallel import ReplicaAssignment, Replicas, replicas_of
from p2pnet.graph.memory import host_bytes, shareable_bytes, sharing_key
from p2pnet.hops.refusals import NOT_GRANTED, NOT_IN_SERVICE, bad_request
from p2pnet.log.entries import parse_entry, placement_of, standbys_of
from p2pnet.log.history import History, manifest_grants
from p2pnet.log.jobs import NO_TERMS, TrainingTerms, open_terms
from p2pnet.records.manifest import grants, network_id_of, open_manifest
from p2pnet.records.service import Serves, serves_all
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2, records_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.reservations import Weights

LEASE_S_MAX = 3600
_MISMATCH = "the allocation's graph or VNodes do not match the network's manifest"


@dataclass(frozen=True, slots=True)
class Limits:
    """A host's resource limits and policy.

    `state_url` is the value of --state; if empty, states are stored on peers. `neighbours` returns
    the other systems (hivemind) that the host's gateways currently reach. `why_untrusted`
    says why a network, given by its manifest, may not run on some hosts.
    """

    me: str  # peer id
    memory_bytes: int
    hosts: bool = True
    state_url: str = ""
    serves: Serves = serves_all
    gateways: Callable[[], tuple[str, ...]] = tuple
    why_untrusted: Callable[[common_pb2.Signed, Sequence[str]], str] = lambda manifest, hosts: ""


@dataclass(frozen=True)  # no slots: the cached property lives in __dict__
class Offer:
    """A validated allocation: what this host would run for it."""

    network_id: str
    manifest: common_pb2.Signed
    parsed_manifest: records_pb2.Manifest
    graph: CompiledGraph
    vnodes: Mapping[str, bool]  # whether this host is the primary of each; those come first
    claimant: str  # peer id
    slot: int = 0  # the claim's slot in the log; 0 if there is no claim yet
    term: int = 0
    claim: bytes = b""  # SHA-256 of the claim's payload
    replicas: Replicas = field(default_factory=dict)  # the hosts of all of the network's VNodes
    terms: TrainingTerms = NO_TERMS
    states: Mapping[str, bytes] = field(default_factory=dict)  # digests, by VNode

    @cached_property
    def size_bytes(self) -> int:
        """The memory for all of these VNodes."""
        return host_bytes(self.graph, self.vnodes)

    @property
    def weights(self) -> Weights:
        """The part of `size_bytes` that other networks here may share."""
        graph, here = self.graph, self.vnodes
        keys = {vnode: sharing_key(graph, vnode, self.states.get(vnode, b"")) for vnode in here}
        sizes = {key: graph.weight_bytes(vnode) for vnode, key in keys.items() if key}
        return Weights(sizes, None if graph.trainable else shareable_bytes(graph, here))

    def network(self, base_step: int) -> HostedNetwork:
        """Creates the hosted network, starting from the states after `base_step`."""
        assignment = ReplicaAssignment(self.graph.lanes, self.replicas)
        return HostedNetwork(
            network_id=self.network_id,
            graph=self.graph,
            manifest=self.manifest,
            term=self.term,
            claimant=self.claimant,
            base_step=base_step,
            state_url=self.parsed_manifest.state_url,
            assignment=assignment,
            locations=dict(assignment.placement),
            terms=self.terms,
        )


def validate_allocation(
    request: pnode_pb2.AllocateRequest, caller: str, limits: Limits, wall_ms: int
) -> Offer:
    """Validates an Allocate request from `caller`; raises RemoteError if it is refused."""
    offer = validate_manifest(request, caller, limits, wall_ms)
    if not 0 < request.lease_s <= LEASE_S_MAX:
        raise bad_request(
            f"a lease of {request.lease_s} s is not allowed; use 1 to {LEASE_S_MAX} s"
        )
    try:
        entry = parse_entry(request.claim)
        signer = keys.verify(keys.LOG_ENTRY, request.claim)
        placed, followed = placement_of(entry.claim), standbys_of(entry.claim)
    except RemoteError as error:
        raise bad_request(f"the allocation's claim is invalid: {error}") from None
    if entry.WhichOneof("what") != "claim":
        raise bad_request("the allocation's log entry is not a claim")
    try:
        terms = open_terms(request.terms, request.network_id)
    except RemoteError as error:  # never train with other terms
        raise bad_request(f"the allocation's training terms are invalid: {error}") from None
    _check_claim(request, entry, signer, caller)
    if sorted(request.vnodes) != [vnode for vnode in placed if placed[vnode] == limits.me]:
        raise bad_request("the allocation and its claim name different VNodes for this peer")
    if sorted(request.standbys) != [vnode for vnode in followed if limits.me in followed[vnode]]:
        raise bad_request("the allocation and its claim name different replicas for this peer")
    if why := limits.why_untrusted(request.manifest, entry.claim.hosts):
        raise RefusedError(why, code=NOT_IN_SERVICE)
    hosts_max = offer.parsed_manifest.limits.hosts_max
    if hosts_max and len(entry.claim.hosts) > hosts_max:
        raise _not_granted(
            f"the owner of {offer.parsed_manifest.name} allows only {hosts_max} hosts"
        )
    return replace(
        offer,
        slot=entry.slot,
        term=request.term,
        claim=sha256(request.claim.payload),
        replicas=replicas_of(placed, followed),
        terms=terms,
    )


def validate_manifest(
    request: pnode_pb2.AllocateRequest | pnode_pb2.ReadyRequest,
    caller: str,
    limits: Limits,
    wall_ms: int,
) -> Offer:
    """The checks that need no claim: manifest, grant, graph and service."""
    if not limits.hosts:
        raise _not_granted("this peer hosts no VNodes")
    manifest = open_manifest(request.manifest)
    following = request.standbys if isinstance(request, pnode_pb2.AllocateRequest) else ()
    wanted = dict.fromkeys(request.vnodes, True) | dict.fromkeys(following, False)
    if (
        network_id_of(request.manifest) != request.network_id
        or sha256(request.graph) != manifest.spec_digest
        or not 0 < len(wanted) == len(request.vnodes) + len(following)
    ):
        raise bad_request(_MISMATCH)
    name = manifest.name
    if not grants(manifest, caller):
        raise _not_granted(f"the owner of {name} does not let {short(caller)} orchestrate it")
    if manifest.state_url not in ("", limits.state_url):
        # Only this machine's user decides which directories are written to.
        raise _not_granted(f"this peer was not started with --state {manifest.state_url}")
    expires_at_ms = manifest.limits.expires_at_ms
    if expires_at_ms and wall_ms > expires_at_ms:
        raise _not_granted(f"{name} has expired: its owner limited its lifetime")
    if why := limits.serves(request.network_id, manifest.owner):
        raise RefusedError(why, code=NOT_IN_SERVICE)
    # Last, since it is the slowest check: 0.1 ms per VNode.
    graph = from_json(request.graph)
    known = dict.fromkeys(graph.vnodes())
    if any(vnode not in known for vnode in wanted):
        raise bad_request(_MISMATCH)
    reached = limits.gateways()
    for vnode in wanted:
        neighbour = neighbour_of(graph.node(vnode).type)
        if neighbour and neighbour not in reached:
            raise _not_granted(f"{vnode} {needs_gateway(neighbour)}, and this peer has none")
    return Offer(
        network_id=request.network_id,
        manifest=request.manifest,
        parsed_manifest=manifest,
        graph=graph,
        vnodes=wanted,
        claimant=caller,
        states={vnode: request.states[vnode].digest for vnode in wanted if vnode in request.states},
    )


def validate_history(history: History, limits: Limits, wall_ms: int) -> Offer:
    """Validates hosting a whole network, given its log.

    Raises:
        RemoteError: this host's limits or policy do not allow it.
    """
    assert history.genesis is not None
    request = pnode_pb2.ReadyRequest(
        network_id=history.network_id,
        manifest=history.manifest,
        graph=history.genesis.graph,
        vnodes=history.placement,
        states=history.states,
    )
    offer = validate_manifest(request, history.orchestrator, limits, wall_ms)
    return replace(offer, term=history.term, terms=history.terms)


def claim_in(signed: common_pb2.Signed, network_id: str, caller: str) -> log_pb2.Claim:
    """Returns the claim in a signed log entry, if `caller` made it for that network.

    Raises:
        MalformedError: the entry is not a claim of that network.
        ForgedError: another peer made it, or the owner does not allow it.
    """
    entry = parse_entry(signed)
    if entry.WhichOneof("what") != "claim" or entry.network_id != network_id:
        raise MalformedError("the log entry is not a claim of that network")
    if keys.verify(keys.LOG_ENTRY, signed) != caller or entry.claim.orchestrator != caller:
        raise ForgedError("the claim was made by a peer other than the caller")
    if not manifest_grants(network_id, entry.claim.manifest, caller):
        raise ForgedError(f"the network's owner does not let {short(caller)} orchestrate it")
    return entry.claim


def _check_claim(
    request: pnode_pb2.AllocateRequest, entry: log_pb2.LogEntry, signer: str, caller: str
) -> None:
    """Refuses a claim that does not match the request or the caller."""
    if signer != caller or entry.claim.orchestrator != caller:
        raise bad_request(f"the claim was made by {short(signer)}, not by the caller")
    if entry.network_id != request.network_id:
        raise bad_request("the claim is for another network")
    if network_id_of(entry.claim.manifest) != request.network_id:
        raise bad_request("the claim carries another network's manifest")
    if entry.claim.term != request.term:
        raise bad_request(f"the claim has term {entry.claim.term}, the allocation {request.term}")


def _not_granted(detail: str) -> RefusedError:
    return RefusedError(detail, code=NOT_GRANTED)
