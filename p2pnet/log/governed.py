"""Access terms of a network whose owner has delegated access control to a charter's governors.

The owner's terms then embed the charter's signed lists, one per version (`p2pnet.records.charter`).
From then on, any peer may forward newer lists to the log, provided that enough governors have
signed them. The owner can still revoke tickets, pardon hosts and revert to earlier commits, but can
close the network only if the charter does not list it.

Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.records.access import ANYONE
from p2pnet.records.charter import access_of
from p2pnet.records.service import Service, ServiceTracker, Verdict, open_service, parse_signed
from p2pnet.v1 import common_pb2
from p2pnet.v1.log_pb2 import AccessTerms

LISTS_MAX = 64


@dataclass(frozen=True, slots=True)
class Delegation:
    """The charter that governs a network.

    `begun_as` is the id of the first list's governors; `lists` is the signed chain from that list
    to `newest`.
    """

    begun_as: str
    newest: Service
    lists: tuple[bytes, ...]


def owner_signed_terms(signed: common_pb2.Signed) -> common_pb2.Signed:
    """The last terms signed by the owner: `signed` itself, or those embedded in forwarded terms."""
    terms = AccessTerms.FromString(signed.payload)
    return terms.owners if terms.HasField("owners") else signed


def governed(signed: common_pb2.Signed | None) -> Delegation | None:
    """The charter that these terms delegate to; None if the owner controls access.

    Raises:
        MalformedError, ForgedError: the lists do not form a chain, or do not match the terms.
    """
    return None if signed is None else _governed(signed.payload)


def newest_digest(signed: common_pb2.Signed | None) -> bytes:
    """The SHA-256 of `governed(signed).newest`, for terms that are verified already; or b""."""
    lists = () if signed is None else AccessTerms.FromString(signed.payload).charter
    return sha256(parse_signed(lists[-1]).payload) if lists else b""


@lru_cache(maxsize=64)
def _governed(payload: bytes) -> Delegation | None:
    # Cached, because every commit and heartbeat needs it, and each list has many signatures.
    terms = AccessTerms.FromString(payload)
    lists = tuple(terms.charter)
    if terms.HasField("owners"):
        lists = (*AccessTerms.FromString(terms.owners.payload).charter, *lists)
    if not lists:
        return None
    if len(lists) > LISTS_MAX:
        raise MalformedError(f"terms name at most {LISTS_MAX} lists of a charter")
    newest = ServiceTracker(_opened(lists[0]).service_id)
    for data in lists:
        if newest.offer(parse_signed(data)) is not Verdict.NEW:
            raise ForgedError("the lists of a charter do not follow each other")
    service = newest.service
    if service is None or service.charter is None:
        raise MalformedError("terms name a list that is not a charter")
    access = access_of(service.charter)
    if (terms.train, terms.infer, terms.export or ANYONE) != (
        access.train, access.infer, access.export
    ):  # fmt: skip
        raise ForgedError("the terms are not those of the charter that they name")
    return Delegation(newest.service_id, service, lists)


def _opened(data: bytes) -> Service:
    return open_service(parse_signed(data))


def check_forwarded(signed: common_pb2.Signed, terms: AccessTerms) -> None:
    """Verifies terms forwarded on behalf of governors, except for the owner's embedded terms.

    Raises:
        MalformedError, ForgedError: they contain more than the governors have signed.
    """
    keys.verify(keys.ACCESS, signed)
    given = AccessTerms.FromString(terms.owners.payload)
    by = governed(signed)
    if by is None or not terms.charter or not given.charter:
        raise ForgedError("the owner has not delegated access control to a charter")
    if terms.pardoned or terms.HasField("revert_to") or terms.revoked != given.revoked:
        raise ForgedError("only the owner can pardon hosts, revert commits or revoke tickets")
    if terms.issued_at_ms != max(by.newest.version, given.issued_at_ms + 1):
        raise MalformedError("the time of forwarded terms does not match their list")


def forward_terms(
    forwarder: KeyPair, last: common_pb2.Signed, lists: Sequence[bytes]
) -> common_pb2.Signed:
    """Builds access terms from newer lists of the charter that already governs the network.

    `last` is the terms in the log; `lists` continues the chain in the owner's terms, in order.
    """
    owners = owner_signed_terms(last)
    given = AccessTerms.FromString(owners.payload)
    service = _opened(lists[-1])
    assert service.charter is not None
    access = access_of(service.charter)
    body = AccessTerms(
        network_id=given.network_id,
        issued_at_ms=max(service.version, given.issued_at_ms + 1),
        train=access.train,
        infer=access.infer,
        export="" if access.export == ANYONE else access.export,
        revoked=given.revoked,
        charter=lists,
        owners=owners,
    )
    return forwarder.sign(keys.ACCESS, body.SerializeToString(deterministic=True))


def why_void(signed: common_pb2.Signed, last: common_pb2.Signed | None) -> str:
    """Why correctly signed terms cannot replace the last ones; "" if they can."""
    before, now = governed(last), governed(signed)
    if last is None or before is None:
        return ""
    name = before.newest.name
    if now is None or now.begun_as != before.begun_as:
        return f"the governors of {name} control access to this network: use `p2pnet propose`"
    if now.newest.version < before.newest.version:
        return f"the governors of {name} have signed a newer charter"
    owners = owner_signed_terms(signed)
    if owners != signed and owners != owner_signed_terms(last):
        return "the owner has signed newer terms"
    return ""


def why_not_closed(last: common_pb2.Signed | None, *lineage: str) -> str:
    """Why the owner may not close a network, given its id and its predecessors'; or ""."""
    by = governed(last)
    if by is None or set(lineage).isdisjoint(by.newest.networks):
        return ""
    return (
        f"{by.newest.name} lists this network: its governors must first `p2pnet propose --drop` it"
    )
