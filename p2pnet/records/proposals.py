"""Proposals: lists of a charter that too few governors have signed yet. Pure.

Each is kept on the *board* of the governors who decide it, whose id is as that of a service: so
proposals are stored, found and renewed as lists are (`p2pnet.records.list_store`).
Whoever meets two copies of one joins their signatures; with enough of them, it is the charter's
next list.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pnet.base import keys
from p2pnet.errors import ForgedError
from p2pnet.records.charter import VERSION_MAX
from p2pnet.records.keyspace import service_key
from p2pnet.records.service import Service, missing, open_draft, open_service
from p2pnet.v1 import records_pb2

OPEN_MAX = 2  # proposals of one governor; the latest count


def board_id(governors: str) -> str:
    """Where the proposals are that the governors with that id decide."""
    return keys.sha256(b"p2pnet/v1/proposals\0" + governors.encode())[:16].hex()


def board_of(service: Service) -> str:
    """Where a list is as long as it is a proposal."""
    return board_id(service.before_id or service.service_id)


def version_id(payload: bytes) -> str:
    """Where a list of a charter is found for good, by its digest; also a proposal's id."""
    return id_of(keys.sha256(payload))


def id_of(digest: bytes) -> str:
    """The same, for the digest of a payload."""
    return digest[:16].hex()


def open_any(signed: records_pb2.SignedService) -> Service:
    """Opens a list, or a proposal that its proposer has signed.

    Raises:
        ForgedError, MalformedError: as `open_service`.
    """
    draft = open_draft(signed)
    if draft.charter is None or not missing(draft):
        return open_service(signed)
    if draft.charter.proposer not in draft.signers:
        raise ForgedError("a proposal is not signed by who proposes it")
    return draft


def places(service: Service) -> Mapping[str, int]:
    """The ids under which a list or a proposal is found, each with its rank there.

    Nothing that governors sign later outranks the list that replaces them; of two such lists nobody
    can say which is right, so whoever knows one stays with it.
    """
    version = service.version
    if service.charter is None:
        return {service.service_id: version}
    if missing(service):
        return {board_of(service): version}
    found = {version_id(service.payload): version, service.service_id: version}
    return {**found, service.before_id: VERSION_MAX} if service.before_id else found


def ranks_by_key(service: Service) -> Mapping[bytes, int]:
    """The same by keys in the DHT."""
    return {service_key(place): rank for place, rank in places(service).items()}


def joined(
    one: records_pb2.SignedService, other: records_pb2.SignedService
) -> records_pb2.SignedService:
    """Two copies of a proposal as one, with what was signed in either; in any order the same."""
    signatures = {it.public_key: it for it in (*one.signatures, *other.signatures)}
    objections = {
        it.public_key: it
        for it in sorted((*one.objections, *other.objections), key=lambda it: it.signature)
        if it.public_key not in signatures  # who signs after all is not against it
    }
    whole = records_pb2.SignedService(
        payload=one.payload, signatures=[signatures[key] for key in sorted(signatures)]
    )
    if missing(open_draft(whole)):
        whole.objections.extend(objections[key] for key in sorted(objections))
    return whole


def latest(proposals: Iterable[Service]) -> list[Service]:
    """Those that a board has space for, the latest first."""
    count: dict[bytes, int] = {}
    kept = []
    for each in sorted(proposals, key=lambda it: (-it.version, it.payload)):
        assert each.charter is not None
        count[each.charter.proposer] = count.get(each.charter.proposer, 0) + 1
        if count[each.charter.proposer] <= OPEN_MAX:
            kept.append(each)
    return kept


def has_lapsed(service: Service, now_ms: int) -> bool:
    """Whether it is a proposal that was not decided in time."""
    lapses_at_ms = service.charter.lapses_at_ms if service.charter else 0
    return 0 < lapses_at_ms <= now_ms and bool(missing(service))
