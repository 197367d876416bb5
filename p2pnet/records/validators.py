"""Validators for each kind of DHT record. Every peer runs them before it stores a record."""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.base import keys
from p2pnet.base.keys import parse_canonical
from p2pnet.errors import ForgedError, MalformedError, NewerError
from p2pnet.records.datasets import OpenDataset, open_dataset
from p2pnet.records.keyspace import name_key, network_key, vnode_key
from p2pnet.records.manifest import (
    MANIFEST_BYTES_MAX,
    NAME_CHARS_MAX,
    check_name,
    grants,
    network_id_of,
    open_manifest,
)
from p2pnet.records.proposals import open_list_or_proposal, ranks_by_key
from p2pnet.records.record import (
    ALLOCATION,
    BODY_BYTES_MAX,
    COUNTER_MAX,
    DATASET,
    KEY_PART_CHARS_MAX,
    NETWORK,
    RECORD_PAYLOAD_BYTES_MAX,
    REPLAY_MS,
    SERVICE,
    TTL_S_MAX,
    Content,
    OpenRecord,
)
from p2pnet.records.service import parse_signed
from p2pnet.v1 import common_pb2, records_pb2

_ADDRS_MAX = 16
_TEXT_CHARS_MAX = 512
_LOG_REPLICAS_MAX = 32
_STANDBYS_MAX = 15


def open_record(
    signed: common_pb2.Signed, key: bytes, wall_ms: int, *, is_ours: bool = False
) -> OpenRecord:
    """Verifies a record that was found under `key` at the wall-clock time `wall_ms`.

    `is_ours` skips the signature check, for a record that this process has just signed.

    Raises:
        ForgedError: the signature, grant or key is invalid, or the record is a replay.
        MalformedError: not a record, or a field is out of range.
    """
    record = parse_canonical(records_pb2.Record, signed.payload, RECORD_PAYLOAD_BYTES_MAX)
    if not 1 <= record.ttl_s <= TTL_S_MAX:
        raise MalformedError(f"a record has an invalid TTL of {record.ttl_s} s")
    if len(record.body) > BODY_BYTES_MAX:
        raise MalformedError(f"a record's body of {len(record.body)} bytes is too long")
    if max(record.term, record.sequence) > COUNTER_MAX:
        raise MalformedError("a record's term or sequence has more than 63 bits")
    author = keys.peer_id_of(signed.public_key) if is_ours else keys.verify(keys.RECORD, signed)
    if record.key != key:
        raise ForgedError("a record was found under the wrong key")
    age_ms = wall_ms - record.issued_at_ms
    if not -REPLAY_MS <= age_ms <= record.ttl_s * 1000 + REPLAY_MS:
        raise ForgedError("a record's timestamp is too old or in the future")
    if record.kind == ALLOCATION:
        content: Content = _open_allocation(record, author)
    elif record.kind == NETWORK:
        content = _open_network(record, author)
    elif record.kind == SERVICE:
        content = _open_service(record)
    elif record.kind == DATASET:
        content = _open_dataset(record)
    else:
        raise NewerError("a record of an unknown kind")
    return OpenRecord(
        key=key,
        author=author,
        kind=record.kind,
        term=record.term,
        sequence=record.sequence,
        ttl_s=record.ttl_s,
        issued_at_ms=record.issued_at_ms,
        body=record.body,
        content=content,
        signed=keys.bare(signed),
    )


def _open_allocation(record: records_pb2.Record, author: str) -> records_pb2.Allocation:
    """Verifies a host's signed statement that it runs a VNode for the author in this term."""
    accepted = parse_canonical(common_pb2.Signed, record.body, BODY_BYTES_MAX)
    allocation = parse_canonical(records_pb2.Allocation, accepted.payload, BODY_BYTES_MAX)
    host = keys.verify(keys.ACCEPTANCE, accepted)
    check_name("VNode", allocation.vnode, KEY_PART_CHARS_MAX)
    _check_texts("addresses", allocation.addrs, _ADDRS_MAX)
    _check_texts("replicas", allocation.standbys, _STANDBYS_MAX)
    if allocation.host in allocation.standbys:
        raise MalformedError("an allocation lists its host among the other replicas")
    if len(allocation.role) > NAME_CHARS_MAX:
        raise MalformedError("an allocation's role is too long")
    if not 1 <= allocation.lease_s <= TTL_S_MAX:
        raise MalformedError(f"an allocation has an invalid lease of {allocation.lease_s} s")
    if allocation.host != host:
        raise ForgedError("an allocation is not signed by its host")
    if allocation.claimant != author:
        raise ForgedError("an allocation was not published by its claimant")
    if allocation.term != record.term:
        raise ForgedError("an allocation has a different term than its record")
    if record.key != vnode_key(allocation.network_id, allocation.vnode):
        raise ForgedError("an allocation is under another VNode's key")
    _check_manifest(allocation.manifest, allocation.network_id, author, record.term)
    return allocation


def _open_network(record: records_pb2.Record, author: str) -> records_pb2.NetworkRecord:
    """Verifies an orchestrator's statement that it runs a network in this term."""
    network = parse_canonical(records_pb2.NetworkRecord, record.body, BODY_BYTES_MAX)
    check_name("network", network.name)
    for vnode in network.vnodes:
        check_name("VNode", vnode, KEY_PART_CHARS_MAX)
    _check_texts("state URLs", [network.state_url], 1)
    _check_texts("log replicas", network.log_replicas, _LOG_REPLICAS_MAX)
    if network.orchestrator != author:
        raise ForgedError("a network's record was not published by its orchestrator")
    if network.term != record.term:
        raise ForgedError("a network's record has a different term than its body")
    if record.key not in (name_key(network.name), network_key(network.network_id)):
        raise ForgedError("a network's record is under neither its name's nor its id's key")
    manifest = _check_manifest(network.manifest, network.network_id, author, record.term)
    if manifest.name != network.name:
        raise ForgedError("a network's record has a different name than its manifest")
    return network


def _open_service(record: records_pb2.Record) -> records_pb2.SignedService:
    """Verifies a service's signed list, or a proposal. Any peer may publish either."""
    signed = parse_signed(record.body)
    ranks = ranks_by_key(open_list_or_proposal(signed))
    if record.key not in ranks:
        raise ForgedError("a service's record is under the wrong key")
    if record.term != ranks[record.key]:  # holders keep the 32 records of highest term
        raise ForgedError("a service's record has a term that differs from its version")
    return signed


def _open_dataset(record: records_pb2.Record) -> OpenDataset:
    """Verifies the descriptor of a dataset that the record's author holds."""
    found = open_dataset(parse_canonical(common_pb2.Signed, record.body, BODY_BYTES_MAX))
    if record.key not in found.keys:
        raise ForgedError("a dataset's record is under neither its name's nor its id's key")
    return found


def _check_manifest(
    signed: common_pb2.Signed, network_id: str, claimant: str, term: int
) -> records_pb2.Manifest:
    if len(signed.payload) > MANIFEST_BYTES_MAX or network_id_of(signed) != network_id:
        raise ForgedError("a record has the manifest of another network")
    manifest = open_manifest(signed)
    if not grants(manifest, claimant):
        raise ForgedError(f"the network's owner does not let {keys.short(claimant)} orchestrate it")
    if 0 < manifest.limits.claims_max < term:  # each claim starts one term
        raise ForgedError(f"the network's owner allows only {manifest.limits.claims_max} claims")
    return manifest


def _check_texts(what: str, texts: Iterable[str], count_max: int) -> None:
    lengths = [len(text) for text in texts]
    if len(lengths) > count_max or max(lengths, default=0) > _TEXT_CHARS_MAX:
        raise MalformedError(f"a record has too many or too long {what}")
