"""Proposals: charter lists that do not have enough signatures yet. Sans-I/O.

A proposal is stored on the *board* of the governors who decide on it. A board has an id like a
service's, so proposals are stored, found and republished like lists (`p2pnet.records.list_store`).
A peer that sees two copies of a proposal merges their signatures; once there are enough, the
proposal becomes the charter's next list.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pnet.base import keys
from p2pnet.errors import ForgedError
from p2pnet.records.charter import CHARTER_VERSION_MAX, MIX_TERMS, differences
from p2pnet.records.keyspace import service_key
from p2pnet.records.service import Service, missing_signatures, open_draft, open_service
from p2pnet.v1 import records_pb2

OPEN_MAX = 2  # open proposals per governor; the newest are kept


def board_id(governors: str) -> str:
    """The id of the board of the governors with the given service id."""
    return keys.sha256(b"p2pnet/v1/proposals\0" + governors.encode())[:16].hex()


def board_of(service: Service) -> str:
    """The id of the board on which a list is stored while it is a proposal."""
    return board_id(service.before_id or service.service_id)


def version_id(payload: bytes) -> str:
    """The content address of a charter's list, which never changes; also a proposal's id."""
    return id_of(keys.sha256(payload))


def id_of(digest: bytes) -> str:
    """Like `version_id`, given the digest of the payload."""
    return digest[:16].hex()


def open_list_or_proposal(signed: records_pb2.SignedService) -> Service:
    """Verifies a fully signed list, or a proposal that at least its proposer has signed.

    Raises:
        ForgedError, MalformedError: see `open_service`.
    """
    draft = open_draft(signed)
    if draft.charter is None or not missing_signatures(draft):
        return open_service(signed)
    if draft.charter.proposer not in draft.signers:
        raise ForgedError("a proposal is not signed by its proposer")
    return draft


def ranks_by_id(service: Service) -> Mapping[str, int]:
    """The ids under which a list or proposal is stored, each with its rank under that id.

    A list that replaces governors has the highest rank under their id, so nothing that they sign
    later outranks it. Between two such lists no peer can decide, so each keeps the one that it saw
    first.
    """
    version = service.version
    if service.charter is None:
        return {service.service_id: version}
    if missing_signatures(service):
        return {board_of(service): version}
    found = {version_id(service.payload): version, service.service_id: version}
    if not service.before_id:
        return found

    return {**found, service.before_id: CHARTER_VERSION_MAX}


def ranks_by_key(service: Service) -> Mapping[bytes, int]:
    """Like `ranks_by_id`, but by DHT key."""
    return {service_key(place): rank for place, rank in ranks_by_id(service).items()}


def merge_signatures(
    one: records_pb2.SignedService, other: records_pb2.SignedService
) -> records_pb2.SignedService:
    """Merges the signatures and objections of two copies of a proposal. Commutative.

    A signature overrides its signer's objection, and a withdrawal overrides the signature. Only the
    proposer's signature stays, since peers store no proposal without it.
    """
    proposer = records_pb2.ServiceManifest.FromString(one.payload).charter.proposer
    signatures = {entry.public_key: entry for entry in (*one.signatures, *other.signatures)}
    said = sorted((*one.objections, *other.objections), key=lambda it: (it.withdraws, it.signature))
    objections = {
        entry.public_key: entry
        for entry in said
        if entry.withdraws or entry.public_key not in signatures
    }
    for key in objections:
        if key != proposer:
            signatures.pop(key, None)
    merged = records_pb2.SignedService(
        payload=one.payload, signatures=[signatures[key] for key in sorted(signatures)]
    )
    if missing_signatures(open_draft(merged)):
        merged.objections.extend(objections[key] for key in sorted(objections))
    return merged


def newest_per_governor(proposals: Iterable[Service]) -> list[Service]:
    """The proposals that a board keeps: each governor's newest OPEN_MAX, newest first.

    If these differ only in a community's mix, it also keeps the newest that differs in more.
    Otherwise accepting two datasets would push out an open release.
    """
    by_governor: dict[bytes, list[Service]] = {}
    kept = []
    for each in sorted(proposals, key=lambda proposal: (-proposal.version, proposal.payload)):
        assert each.charter is not None
        own = by_governor.setdefault(each.charter.proposer, [])
        if len(own) < OPEN_MAX or (
            _equal_but_for_mix(*own) and not _equal_but_for_mix(own[0], each)
        ):
            own.append(each)
            kept.append(each)
    return kept


def _equal_but_for_mix(first: Service, *others: Service) -> bool:
    if first.charter is None or not first.charter.HasField("community"):
        return False
    return all(differences(first.payload, each.payload).keys() <= MIX_TERMS for each in others)


def has_lapsed(service: Service, now_ms: int) -> bool:
    """Whether the list is a proposal that expired before it was decided."""
    lapses_at_ms = service.charter.lapses_at_ms if service.charter else 0
    return 0 < lapses_at_ms <= now_ms and bool(missing_signatures(service))
