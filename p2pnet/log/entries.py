"""The format and limits of log entries.

Entries are canonical protobuf, so each has exactly one digest. All limits on their content are
checked here, before any other code uses it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import isfinite

from google.protobuf.message import DecodeError

from p2pnet.base import keys
from p2pnet.base.checked_messages import CheckedMessages
from p2pnet.base.keys import parse_canonical
from p2pnet.base.versioned_files import unusable
from p2pnet.errors import ForgedError, LocalError, MalformedError, RemoteError, SpecError, reraised
from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.log.governed import check_forwarded, governed
from p2pnet.records.access import ANYONE, Access
from p2pnet.records.manifest import check_log_replicas, check_network_id
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

ENTRY_BYTES_MAX = 4 << 20
STATES_MAX = 10_000  # one per VNode of a network
HOSTS_MAX = 10_000
HOLDERS_MAX = 16
LOSSES_MAX = 128  # per commit
UNTRAINED_MAX = 512  # ranges of positions per commit
FINGERPRINT_CHARS_MAX = 64
STANDBYS_MAX = 15  # further replicas per VNode
VNODE_CHARS_MAX = 64
NUMBER_MAX = 2**53  # for terms, steps and slots
_CANCELLATION_BYTES_MAX = 2 << 10
PROVENANCE_JOBS_MAX = 32
_PROVENANCE_BYTES_MAX = PROVENANCE_JOBS_MAX * (8 << 10)
_ACCESS_BYTES_MAX = 256 << 10
EVIDENCE_MAX = 16  # per verdict

# The same entry arrives from several replicas, and again with later entries.
_checked = CheckedMessages(1024)


def parse_entry(signed: common_pb2.Signed) -> log_pb2.LogEntry:
    """Parses a signed entry and checks its limits, but not its signature.

    Raises:
        MalformedError: too large, not an entry, or beyond its limits.
    """
    payload = signed.payload
    _checked.check(payload, lambda: _check_entry(payload))
    return log_pb2.LogEntry.FromString(payload)


def _check_entry(payload: bytes) -> None:
    if len(payload) > ENTRY_BYTES_MAX:
        raise MalformedError(f"a log entry has at most {ENTRY_BYTES_MAX >> 20} MiB")
    entry = parse_canonical(log_pb2.LogEntry, payload, ENTRY_BYTES_MAX)
    check_network_id(entry.network_id)
    if not 1 <= entry.slot <= NUMBER_MAX:
        raise MalformedError("a log entry has no slot")
    check_log_replicas(entry.log_replicas)
    what = entry.WhichOneof("what")
    if what == "claim":
        _check_claim(entry.claim)
    elif what == "commit":
        _check_commit(entry.commit)
    elif what == "verdict":
        keys.public_key_of(entry.verdict.host)
        if entry.verdict.step > NUMBER_MAX or len(entry.verdict.statements) > EVIDENCE_MAX:
            raise MalformedError("a verdict has an invalid step or too many statements")
    elif what == "checkpoint":
        if max(len(entry.checkpoint.entries), len(entry.checkpoint.credits)) > HOSTS_MAX:
            raise MalformedError("a checkpoint has too many entries or hosts")
    elif what not in ("closing", "access", "job"):
        raise MalformedError("a log entry is neither a claim nor of another known kind")


def open_cancellation(
    signed: common_pb2.Signed, network_id: str, manifest: records_pb2.Manifest
) -> log_pb2.Cancellation:
    """Parses and verifies the owner's cancellation of a network.

    Raises:
        MalformedError: not a cancellation.
        ForgedError: not signed by the network's owner, or for another network.
    """
    cancellation = parse_canonical(log_pb2.Cancellation, signed.payload, _CANCELLATION_BYTES_MAX)
    _check_owner(keys.CANCELLATION, signed, cancellation.network_id, network_id, manifest.owner)
    if len(cancellation.reason) > REASON_CHARS_MAX:
        raise MalformedError("a cancellation has too long a reason")
    return cancellation


def open_access(signed: common_pb2.Signed, network_id: str, owner: bytes) -> tuple[int, Access]:
    """Parses and verifies access terms; returns their issue time and their access lists.

    They are signed by the owner, or by governors to whom the owner has delegated access control
    (`p2pnet.log.governed`).

    Raises:
        MalformedError: not access terms.
        ForgedError: not signed by the network's owner, or for another network.
    """
    terms = parse_canonical(log_pb2.AccessTerms, signed.payload, _ACCESS_BYTES_MAX)
    if terms.HasField("owners"):
        given = parse_canonical(log_pb2.AccessTerms, terms.owners.payload, _ACCESS_BYTES_MAX)
        _check_owner(keys.ACCESS, terms.owners, given.network_id, network_id, owner)
        _check_owner(keys.ACCESS, signed, terms.network_id, network_id, signed.public_key)
        check_forwarded(signed, terms)
    else:
        _check_owner(keys.ACCESS, signed, terms.network_id, network_id, owner)
    access = access_in(signed)
    with reraised(SpecError, as_=MalformedError):
        access.check()
    return terms.issued_at_ms, access


def access_in(signed: common_pb2.Signed) -> Access:
    """The access lists in signed terms, without verifying the owner; raises as `governed`.

    An empty `export` list means anyone.
    """
    terms = log_pb2.AccessTerms.FromString(signed.payload)
    revoked = tuple(sorted(terms.revoked.items()))
    access = Access(terms.train, terms.infer, terms.export or ANYONE, revoked)
    by = governed(signed)
    if by is None:
        return access
    assert by.newest.charter is not None
    governors = tuple(map(keys.peer_id_of, by.newest.governors))
    datasets, in_community = (
        tuple(by.newest.charter.datasets),
        by.newest.charter.HasField("community"),
    )
    return replace(access, governors=governors, datasets=datasets, in_community=in_community)


def _check_owner(
    domain: bytes, signed: common_pb2.Signed, meant: str, network_id: str, owner: bytes
) -> None:
    """Raises ForgedError unless the owner signed the statement for this network."""
    keys.verify(domain, signed)
    if signed.public_key != owner:
        raise ForgedError("a statement is not signed by the network's owner")
    if meant != network_id:
        raise ForgedError(f"an owner's statement is for network {meant[:64]!r}")


def _check_claim(claim: log_pb2.Claim) -> None:
    if not 1 <= claim.term <= NUMBER_MAX or len(claim.reason) > REASON_CHARS_MAX:
        raise MalformedError("a claim has an invalid term or too long a reason")
    keys.public_key_of(claim.orchestrator)
    hosts = list(claim.hosts)
    if len(hosts) > HOSTS_MAX or hosts != sorted(dict.fromkeys(hosts)):
        raise MalformedError(f"a claim names up to {HOSTS_MAX} hosts, sorted, each once")
    for host in hosts:
        keys.public_key_of(host)
    if len(claim.placement) > STATES_MAX:
        raise MalformedError(f"a claim places at most {STATES_MAX} VNodes")
    _check_vnodes(claim.placement)
    if any(index >= len(hosts) for index in claim.placement.values()):
        raise MalformedError("a claim places a VNode on a host that it does not name")
    for vnode, standbys in claim.standbys.items():
        following = list(standbys.hosts)
        if (
            vnode not in claim.placement
            or not 1 <= len(following) <= STANDBYS_MAX
            or len(dict.fromkeys((claim.placement[vnode], *following))) <= len(following)
            or max(following) >= len(hosts)
        ):
            raise MalformedError("a claim has invalid replicas (standbys)")
    if claim.from_step > NUMBER_MAX:
        raise MalformedError("a claim goes back to an invalid step")
    if claim.genesis.step > NUMBER_MAX:
        raise MalformedError("a genesis has an invalid step")
    if len(claim.genesis.states) > STATES_MAX:
        raise MalformedError(f"a genesis names at most {STATES_MAX} states")
    _check_states(claim.genesis.states)
    for commit in inherited_commits(claim.genesis.inherited):
        _check_states(commit.states)
    _check_untrained(claim.genesis.inherited.job.untrained)
    if len(claim.genesis.inherited.credits) > HOSTS_MAX or claim.genesis.inherited.verdicts:
        raise MalformedError(f"a genesis inherits the credits of up to {HOSTS_MAX} hosts")
    _check_provenance(claim.genesis.inherited.provenance)


def _check_provenance(provenance: log_pb2.Provenance) -> None:
    if len(provenance.jobs) > PROVENANCE_JOBS_MAX or provenance.ByteSize() > _PROVENANCE_BYTES_MAX:
        raise MalformedError("a genesis says too much about what its weights have learned")
    for job in provenance.jobs:
        keys.parse_message(records_pb2.Dataset, job.about)


def _check_commit(commit: log_pb2.Commit) -> None:
    if not 1 <= commit.term <= NUMBER_MAX or commit.step > NUMBER_MAX:
        raise MalformedError("a commit has an invalid term or step")
    if not 1 <= len(commit.states) <= STATES_MAX:
        raise MalformedError(f"a commit names 1 to {STATES_MAX} states")
    _check_states(commit.states)
    if commit.HasField("journal"):
        _check_reference(commit.journal)
    if len(commit.losses.losses) > LOSSES_MAX or not all(map(isfinite, commit.losses.losses)):
        raise MalformedError("a commit has too many losses, or one that is not finite")
    if len(commit.losses.fingerprint) > FINGERPRINT_CHARS_MAX:
        raise MalformedError("a commit has too long a fingerprint")
    _check_untrained(commit.untrained)


def _check_untrained(untrained: Iterable[int]) -> None:
    bounds = list(untrained)
    if len(bounds) % 2 or len(bounds) > 2 * UNTRAINED_MAX or bounds != sorted(bounds):
        raise MalformedError("a commit has invalid ranges of untrained samples")


def _check_states(states: Mapping[str, common_pb2.BlobRef]) -> None:
    _check_vnodes(states)
    for blob in states.values():
        _check_reference(blob)


def _check_reference(blob: common_pb2.BlobRef) -> None:
    if len(blob.digest) != 32 or len(blob.holders) > HOLDERS_MAX:
        raise MalformedError("a log entry has an invalid reference to a state")


def _check_vnodes(names: Iterable[str]) -> None:
    if any(not 1 <= len(name) <= VNODE_CHARS_MAX for name in names):
        raise MalformedError(f"a VNode's name has 1 to {VNODE_CHARS_MAX} characters")


def first_claim(entry: log_pb2.LogEntry) -> log_pb2.Claim:
    """Extracts the network's first claim from its first entry or from a checkpoint."""
    if entry.checkpoint.entries:
        entry = keys.parse_message(log_pb2.LogEntry, entry.checkpoint.entries[0].payload)
    return entry.claim


def peek(graph: bytes, key: str) -> object:
    """A top-level value of a compiled graph's JSON, without validating the graph; or None."""
    if f'"{key}":'.encode() not in graph:  # usual for defaults, and some graphs are megabytes long
        return None
    try:
        content = json.loads(graph)
    except (ValueError, RecursionError):
        return None
    return content.get(key) if isinstance(content, dict) else None


def inherited_commits(inherited: log_pb2.Inheritance) -> list[log_pb2.Commit]:
    """The earlier commits that a network takes over: its job's, and the start of its last run."""
    start = [inherited.run_start] if inherited.HasField("run_start") else []
    return [*inherited.job.commits, *start]


def placement_of(claim: log_pb2.Claim) -> dict[str, str]:
    """Maps each VNode, in sorted order, to its first host's peer id."""
    return {vnode: claim.hosts[claim.placement[vnode]] for vnode in sorted(claim.placement)}


def standbys_of(claim: log_pb2.Claim) -> dict[str, tuple[str, ...]]:
    """Maps each replicated VNode to the hosts of its further replicas."""
    return {
        vnode: tuple(claim.hosts[index] for index in claim.standbys[vnode].hosts)
        for vnode in sorted(claim.standbys)
    }


# Entries read back from a store

SLOT_MAX = 99_999_999
STORED_BYTES_MAX = ENTRY_BYTES_MAX + 1024


def name_of(slot: int) -> str:
    """The file or object name for a slot; names sort in slot order."""
    return f"{slot:08d}.entry"


def open_stored(data: bytes, network_id: str, slot: int, where: str) -> common_pb2.Signed:
    """Parses and verifies a stored entry; raises LocalError if it is damaged or misplaced."""
    try:
        signed = common_pb2.Signed.FromString(data)
        keys.verify(keys.LOG_ENTRY, signed)
        entry = parse_entry(signed)
    except (DecodeError, RemoteError) as error:
        otherwise = f"the log is damaged: {where} is not an entry ({error})"
        raise unusable(where, error, otherwise) from None
    if (entry.network_id, entry.slot) != (network_id, slot):
        raise LocalError(f"the log is damaged: {where} holds an entry that does not match its name")
    return signed
