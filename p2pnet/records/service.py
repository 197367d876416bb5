"""Services: signed lists of networks. A node that pins a service hosts only those. Sans-I/O.

A service is defined by its name, its governors and a threshold (m of n must sign). Its id is the
hash of these, so pinning an id pins the keys. Governors never change: no signature can replace the
keys that a volunteer chose to trust. Other governors form another service, which volunteers must
pin separately. The exception is a charter (`p2pnet.records.charter`), whose governors can hand over
to successors.

The highest version that m governors have signed is in force. It is published as the body of a DHT
record that any peer may author: only the content is verified, not the publisher.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeVar

from p2pnet.base import keys
from p2pnet.base.keys import parse_canonical
from p2pnet.errors import ForgedError, MalformedError, RemoteError, UsageError
from p2pnet.records import charter
from p2pnet.records.charter import WHY_CHARS_MAX
from p2pnet.records.manifest import NAME_CHARS_MAX, check_name, check_network_id
from p2pnet.v1 import common_pb2, records_pb2

# The largest possible manifest has 14 KiB, which fits into a DHT record's body (16 KiB).
GOVERNORS_MAX = 16
NETWORKS_MAX = 256
OWNERS_MAX = 64
LIST_BODY_BYTES_MAX = 14 << 10
SIGNED_BYTES_MAX = 16 << 10
VERSION_MAX = (1 << 63) - 1
REVOKED = "revoked"  # the name of an authority's revocation list; see `credentials`
CHOSEN_NAME = "chosen name"  # the name of a peer's own list; see `display_names`
OBJECTION = b"p2pnet/v1/objection"  # the signature domain of objections to a proposal
_KEY_BYTES = 32

Entry = TypeVar("Entry", str, bytes)

Serves = Callable[[str, bytes], str]
"""Maps (network id, owner's public key) to "" or the reason for refusing (NOT_IN_SERVICE)."""


def serves_all(network_id: str, owner: bytes) -> str:
    """The `Serves` of a peer that pins no service: accepts every network."""
    return ""


@dataclass(frozen=True, slots=True)
class Service:
    """One verified version of a service's list.

    Attributes:
        networks: network ids, sorted.
        owners, governors: public keys, sorted.
        signed: the list with its signatures, as it is forwarded.
        charter: the charter-specific fields, if this is a charter.
        before_id: the service id of the governors whom this list replaces, or "".
        objections: governors' reasons against a proposal, by public key.
        says: the name, if this is a peer's display name.
    """

    service_id: str
    name: str
    version: int
    threshold: int
    governors: tuple[bytes, ...]
    networks: tuple[str, ...]
    owners: tuple[bytes, ...]
    payload: bytes
    signers: tuple[bytes, ...]
    signed: records_pb2.SignedService
    charter: records_pb2.Charter | None = None
    before_id: str = ""
    objections: Mapping[bytes, str] = field(default_factory=dict)
    says: str = ""

    @property
    def quorums(self) -> Iterator[tuple[str, int, Sequence[bytes]]]:
        """Each group that must sign, as (description, threshold, governors)."""
        if self.charter is not None and self.before_id:
            before = self.charter.before
            yield "governors until now", before.threshold, before.keys
            yield "new governors", self.threshold, self.governors
        else:
            yield "governors", self.threshold, self.governors

    @property
    def withdrawn_by(self) -> list[bytes]:
        """The governors who have taken back their signatures of a proposal."""
        return [each.public_key for each in self.signed.objections if each.withdraws]

    @property
    def release(self) -> records_pb2.Release | None:
        """The release that a charter names, if any."""
        return self.charter.release if self.charter and self.charter.HasField("release") else None

    def lists(self, network_id: str, owner: bytes) -> bool:
        """Whether this service includes a network."""
        return network_id in self.networks or owner in self.owners


def service_id_of(
    name: str, threshold: int, governors: Iterable[bytes], begun_at_ms: int = 0
) -> str:
    """A service's id: 16 bytes of the SHA-256 of its fixed fields, as hex.

    The order of `governors` does not matter. For a charter, `begun_at_ms` is when they took office.
    """
    fixed = records_pb2.ServiceManifest(name=name, threshold=threshold, governors=sorted(governors))
    if begun_at_ms:
        fixed.charter.begun_at_ms = begun_at_ms
    digest = keys.sha256(
        keys.SERVICE_MANIFEST + b"\0" + fixed.SerializeToString(deterministic=True)
    )
    return digest[:16].hex()


def id_in(manifest: records_pb2.ServiceManifest) -> str:
    """The id of the service whose governors sign a manifest."""
    begun_at_ms = manifest.charter.begun_at_ms
    return service_id_of(manifest.name, manifest.threshold, manifest.governors, begun_at_ms)


def make_payload(
    name: str,
    threshold: int,
    governors: Sequence[bytes],
    *,
    version: int,
    networks: Sequence[str] = (),
    owners: Sequence[bytes] = (),
    issued_at_ms: int = 0,
) -> bytes:
    """Builds the bytes that governors sign; raises MalformedError like `check_manifest`."""
    manifest = records_pb2.ServiceManifest(
        name=name,
        version=version,
        threshold=threshold,
        governors=sorted(governors),
        networks=sorted(networks),
        owners=sorted(owners),
        issued_at_ms=issued_at_ms,
    )
    check_manifest(manifest)
    return manifest.SerializeToString(deterministic=True)


def sign(payload: bytes, keypair: keys.KeyPair) -> records_pb2.Signature:
    """Signs a list's payload as a governor."""
    signed = keypair.sign(keys.SERVICE_MANIFEST, payload)
    return records_pb2.Signature(public_key=signed.public_key, signature=signed.signature)


def check_manifest(manifest: records_pb2.ServiceManifest) -> None:
    """Raises MalformedError, naming the field, if a field is out of range."""
    check_name("service", manifest.name, NAME_CHARS_MAX)
    if not 1 <= manifest.version <= VERSION_MAX:
        raise MalformedError("a service's version must be at least 1")
    _check_list("governors", manifest.governors, GOVERNORS_MAX)
    _check_list("networks", manifest.networks, NETWORKS_MAX)
    _check_list("owners", manifest.owners, OWNERS_MAX)
    for key in (*manifest.governors, *manifest.owners):
        if len(key) != _KEY_BYTES:
            raise MalformedError("a service names a key that is not an Ed25519 key")
    for network_id in manifest.networks:
        check_network_id(network_id)
    if not 1 <= manifest.threshold <= len(manifest.governors):
        raise MalformedError(
            f"a service's threshold is {manifest.threshold}, but must be from 1 to "
            f"{len(manifest.governors)}, the number of its governors"
        )
    if manifest.HasField("charter"):
        charter.check(manifest)
    if len(manifest.says) > NAME_CHARS_MAX or not manifest.says.isprintable():
        raise MalformedError(f"a name has up to {NAME_CHARS_MAX} printable characters")


def _check_list(what: str, entries: Sequence[Entry], count_max: int) -> None:
    if len(entries) > count_max:
        raise MalformedError(f"a service has at most {count_max} {what}, not {len(entries)}")
    if list(entries) != sorted(set(entries)):
        raise MalformedError(f"a service's {what} must be sorted and unique")


def open_draft(signed: records_pb2.SignedService) -> Service:
    """Parses a list that may still lack signatures, and verifies those that it has.

    Raises:
        ForgedError: a signature is invalid, or not by a governor.
        MalformedError: not a list, or a field is out of range.
    """
    manifest = parse_canonical(records_pb2.ServiceManifest, signed.payload, LIST_BODY_BYTES_MAX)
    check_manifest(manifest)
    charter = manifest.charter if manifest.HasField("charter") else None
    governors = {*manifest.governors, *manifest.charter.before.keys}
    signers = tuple(signature.public_key for signature in signed.signatures)
    if len(signers) > len(governors):
        raise MalformedError("a service has more signatures than governors")
    if list(signers) != sorted(set(signers)):
        raise MalformedError("a service's signatures must be sorted, one per governor")
    for signature in signed.signatures:
        if signature.public_key not in governors:
            raise ForgedError("a service has a signature that is not by one of its governors")
        _check_signature(signed.payload, signature)
    own = records_pb2.SignedService()  # a copy, so that the enclosing message can be freed
    own.CopyFrom(signed)
    before, before_id = manifest.charter.before, ""
    if before.keys:
        before_id = service_id_of(manifest.name, before.threshold, before.keys, before.begun_at_ms)
    return Service(
        service_id=id_in(manifest),
        name=manifest.name,
        version=manifest.version,
        threshold=manifest.threshold,
        governors=tuple(manifest.governors),
        networks=tuple(manifest.networks),
        owners=tuple(manifest.owners),
        payload=signed.payload,
        signers=signers,
        signed=own,
        charter=charter,
        before_id=before_id,
        objections=_objections(signed, governors),
        says=manifest.says,
    )


def _objections(
    signed: records_pb2.SignedService, governors: Container[bytes]
) -> Mapping[bytes, str]:
    """Verifies a proposal's objections; returns the reasons by public key."""
    found: dict[bytes, str] = {}
    for objection in signed.objections:
        if objection.public_key not in governors or objection.public_key in found:
            raise ForgedError("an objection is not by a governor, or one has two")
        terms = objection_terms(signed.payload, objection.why, withdraws=objection.withdraws)
        _verify(OBJECTION, terms, objection)
        found[objection.public_key] = objection.why
    if list(found) != sorted(found):
        raise MalformedError("a proposal's objections must be sorted")
    return found


def objection_terms(payload: bytes, why: str, *, withdraws: bool = False) -> bytes:
    """The bytes that a governor signs to object to a proposal; raises MalformedError."""
    if not 0 < len(why) <= WHY_CHARS_MAX or not why.isprintable():
        raise MalformedError(
            f"an objection has a reason of up to {WHY_CHARS_MAX} printable characters"
        )
    terms = records_pb2.ObjectionTerms(proposal=keys.sha256(payload), why=why, withdraws=withdraws)
    return terms.SerializeToString(deterministic=True)


def _verify(domain: bytes, data: bytes, by: records_pb2.Signature | records_pb2.Objection) -> None:
    signed = common_pb2.Signed(payload=data, public_key=by.public_key, signature=by.signature)
    keys.verify(domain, signed)


def _check_signature(payload: bytes, signature: records_pb2.Signature) -> None:
    try:
        _verify(keys.SERVICE_MANIFEST, payload, signature)
    except ForgedError:
        raise ForgedError(
            f"the signature of {keys.peer_id_of(signature.public_key)} does not match this list: "
            "after a change, governors must sign it again"
        ) from None


def open_service(signed: records_pb2.SignedService) -> Service:
    """Parses and verifies a list that enough governors have signed.

    Raises:
        ForgedError: there are too few signatures; also see `open_draft`.
        MalformedError: see `open_draft`.
    """
    service = open_draft(signed)
    if why := missing_signatures(service):
        raise ForgedError(why)
    if service.objections:
        raise MalformedError("a fully signed list must not have objections")
    return service


def parse_signed(data: bytes) -> records_pb2.SignedService:
    """Parses the canonical bytes of a SignedService; raises MalformedError."""
    return parse_canonical(records_pb2.SignedService, data, SIGNED_BYTES_MAX)


def missing_signatures(service: Service) -> str:
    """A sentence on which signatures a list lacks, or "" if it has enough."""
    for who, threshold, governors in service.quorums:
        signed = sum(key in governors for key in service.signers)
        if signed < threshold:
            return (
                f"{threshold} of the {len(governors)} {who} of {service.name} must sign, but only "
                f"{signed} did"
            )
    return ""


# Tracking the newest list


class Verdict(StrEnum):
    """The result of offering a list to the tracker."""

    NEW = "new"
    SAME = "same"
    OLDER = "older"
    TWIN = "twin"  # a different list with the same version: the governors equivocated
    FOREIGN = "foreign"  # belongs to a service other than the pinned one


class ServiceTracker:
    """Tracks the newest list of one service. The version never decreases.

    Of two lists with the same version, the first one seen is kept: only the governors can resolve
    the conflict, by signing a higher version.

    Attributes:
        service_id: the id of the pinned service.
        found_by: the id of its current governors, under which newer lists are found.
        clash: a validly signed list that conflicts with the newest one, if any.
    """

    def __init__(self, service_id: str) -> None:
        self.service_id = self.found_by = service_id
        self.service: Service | None = None
        self.clash: Service | None = None
        self._ended: dict[str, Service] = {}  # former governors' id -> the list that replaced them

    def offer(self, signed: records_pb2.SignedService) -> Verdict:
        """Verifies a list and keeps it if it is newer. Raises like `open_service`."""
        return self.take(open_service(signed))

    def take(self, service: Service) -> Verdict:
        """Like `offer`, for a list that is already verified."""
        known = self.service
        if service.before_id == self.found_by:
            if known is not None and known.version >= service.version:
                self.clash = known  # the former governors signed a concurrent list
            self._ended[service.before_id] = service
            self.found_by = service.service_id
        elif service.service_id != self.found_by:
            return self._of_former(service)
        elif known is not None and service.version <= known.version:
            if service.version < known.version:
                return Verdict.OLDER
            if service.payload == known.payload:
                return Verdict.SAME
            self.clash = service
            return Verdict.TWIN
        elif self.clash is not None and service.version > self.clash.version:
            self.clash = None
        self.service = service
        return Verdict.NEW

    @property
    def lineage(self) -> tuple[str, ...]:
        """The ids of all governors so far, the current ones last."""
        return (*self._ended, self.found_by)

    @property
    def in_force(self) -> tuple[Service, ...]:
        """The newest list; two lists if the current governors have equivocated."""
        if self.service is None:
            return ()
        if self.clash is not None and self.clash.version == self.service.version:
            return (self.service, self.clash)
        return (self.service,)

    def _of_former(self, service: Service) -> Verdict:
        """Classifies a list signed by governors who have since been replaced."""
        verdict = Verdict.FOREIGN
        for governors in filter(None, (service.service_id, service.before_id)):
            if (end := self._ended.get(governors)) is None or end.payload == service.payload:
                continue
            verdict = Verdict.OLDER
            if governors == service.before_id or service.version >= end.version:
                self.clash = service
                return Verdict.TWIN
        return verdict

    def serves(self, network_id: str, owner: bytes) -> str:
        """The `Serves` of a peer that pins this service."""
        if self.service is None:
            return (
                f"this peer serves only the service {self.service_id}, whose manifest it has not "
                "found yet: until then it accepts no networks"
            )
        return why_unlisted(self.service, self.service_id, network_id, owner)


def why_unlisted(service: Service, service_id: str, network_id: str, owner: bytes) -> str:
    """Why a peer that pins `service_id`, and has this version, refuses a network, if it does."""
    if service.lists(network_id, owner):
        return ""
    return (
        f"this peer serves only the service {service.name} ({service_id}), whose version "
        f"{service.version} does not list the network {network_id}: ask its governors, or "
        "use peers without a service"
    )


def to_json(service: Service) -> dict[str, Any]:
    """The output of `p2pnet service show --json`, with keys as peer ids."""
    return {
        "id": service.service_id,
        "name": service.name,
        "version": service.version,
        "threshold": service.threshold,
        "governors": [keys.peer_id_of(key) for key in service.governors],
        "networks": list(service.networks),
        "owners": [keys.peer_id_of(key) for key in service.owners],
        "signatures": [keys.peer_id_of(key) for key in service.signers],
        "valid": not missing_signatures(service),
    }


def parse_public_key(text: str) -> bytes:
    """Parses a public key, written as a peer id or in hexadecimal; raises UsageError."""
    try:
        return bytes.fromhex(text) if len(text) == 64 else keys.public_key_of(text)
    except (ValueError, RemoteError):
        raise UsageError(
            f"{text[:80]!r} is not a public key: one looks like 12D3KooW…, as "
            "`p2pnet service key` shows it, or has 64 hexadecimal digits"
        ) from None
