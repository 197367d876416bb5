"""A service: a signed list of networks, which limits what the nodes that pin it host. Pure.

A service consists of its name, its governors, and how many of them must sign (m of n). Its id is
the hash of these, so pinning an id pins the keys. Governors never change: no signature can replace
the keys that a volunteer chose to trust. Other governors make another service, which volunteers
must pin anew; unless it is a charter (`p2pnet.records.charter`), which volunteers follow to the
governors whom enough of those before have signed.

The highest version that m governors signed counts. It is published in the DHT as the body of a
record that any peer may put there: only the content is checked, not who published it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeVar

from p2pnet.base import keys
from p2pnet.base.keys import parse_canonical
from p2pnet.errors import ForgedError, MalformedError, RemoteError, UsageError
from p2pnet.records import charter as charters
from p2pnet.records.manifest import NAME_CHARS_MAX, check_name, check_network_id
from p2pnet.v1 import common_pb2, records_pb2

# The largest possible manifest has 14 KiB, which fits into a DHT record's body (16 KiB).
GOVERNORS_MAX = 16
NETWORKS_MAX = 256
OWNERS_MAX = 64
PAYLOAD_BYTES_MAX = 14 << 10
SIGNED_BYTES_MAX = 16 << 10
VERSION_MAX = (1 << 63) - 1
REVOKED = "revoked"  # the name of an authority's list, see `p2pnet.records.credentials`
CHOSEN_NAME = "chosen name"  # that of a peer's list, see `p2pnet.records.display_names`
OBJECTION = b"p2pnet/v1/objection"  # the domain of what governors say against a proposal
_KEY_BYTES = 32

Entry = TypeVar("Entry", str, bytes)

Serves = Callable[[str, bytes], str]
"""(network id, its owner's public key) -> "", or the reason for a refusal (NOT_IN_SERVICE)."""


def anything(network_id: str, owner: bytes) -> str:
    """`Serves` for an open peer, which accepts every network."""
    return ""


@dataclass(frozen=True, slots=True)
class Service:
    """A valid manifest. `networks` are ids, `owners` and `governors` public keys, all sorted.

    `charter`: what it says as a charter. `before_id`: the id of the governors whom these follow
    with this list, or "". `objections`: of governors, by public key. `says`: a chosen name.
    `signed`: all of it, as it is passed on.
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
        """Who must sign: in words, how many, and of which governors."""
        if self.charter is not None and self.before_id:
            before = self.charter.before
            yield "governors until now", before.threshold, before.keys
            yield "new governors", self.threshold, self.governors
        else:
            yield "governors", self.threshold, self.governors

    def lists(self, network_id: str, owner: bytes) -> bool:
        """Whether this service includes a network."""
        return network_id in self.networks or owner in self.owners


def service_id_of(
    name: str, threshold: int, governors: Iterable[bytes], begun_at_ms: int = 0
) -> str:
    """16 bytes of a SHA-256 over the service's fixed parts, as hex; in any order of governors.

    `begun_at_ms`: of a charter, since when it has these governors.
    """
    fixed = records_pb2.ServiceManifest(name=name, threshold=threshold, governors=sorted(governors))
    if begun_at_ms:
        fixed.charter.begun_at_ms = begun_at_ms
    digest = keys.sha256(keys.SERVICE + b"\0" + fixed.SerializeToString(deterministic=True))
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
    """The bytes that governors sign; raises MalformedError as `check_manifest`."""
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
    """A governor's signature."""
    signed = keypair.sign(keys.SERVICE, payload)
    return records_pb2.Signature(public_key=signed.public_key, signature=signed.signature)


def check_manifest(manifest: records_pb2.ServiceManifest) -> None:
    """Raises MalformedError if a field is out of range; the message says which."""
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
        charters.check(manifest)
    if len(manifest.says) > NAME_CHARS_MAX or not manifest.says.isprintable():
        raise MalformedError(f"a name has up to {NAME_CHARS_MAX} printable characters")


def _check_list(what: str, entries: Sequence[Entry], count_max: int) -> None:
    if len(entries) > count_max:
        raise MalformedError(f"a service has at most {count_max} {what}, not {len(entries)}")
    if list(entries) != sorted(set(entries)):
        raise MalformedError(f"a service's {what} must be sorted and unique")


def open_draft(signed: records_pb2.SignedService) -> Service:
    """Opens a manifest that may still lack signatures; checks those that it has.

    Raises:
        ForgedError: a signature is invalid, or not by a governor.
        MalformedError: not a manifest, or a field is out of range.
    """
    manifest = parse_canonical(records_pb2.ServiceManifest, signed.payload, PAYLOAD_BYTES_MAX)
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
    own = records_pb2.SignedService()  # not a part of a message that would stay in memory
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
    """What governors say against a proposal; raises as `open_draft`."""
    found: dict[bytes, str] = {}
    for objection in signed.objections:
        if objection.public_key not in governors or objection.public_key in found:
            raise ForgedError("an objection is not by a governor, or one has two")
        terms = objection_terms(signed.payload, objection.why)
        keys.verify(
            OBJECTION,
            common_pb2.Signed(
                payload=terms, public_key=objection.public_key, signature=objection.signature
            ),
        )
        found[objection.public_key] = objection.why
    if list(found) != sorted(found):
        raise MalformedError("a proposal's objections must be sorted")
    return found


def objection_terms(payload: bytes, why: str) -> bytes:
    """The bytes that a governor signs who is against a proposal; raises MalformedError."""
    if not 0 < len(why) <= charters.WHY_CHARS_MAX or not why.isprintable():
        raise MalformedError(
            f"an objection has a reason of up to {charters.WHY_CHARS_MAX} printable characters"
        )
    terms = records_pb2.ObjectionTerms(proposal=keys.sha256(payload), why=why)
    return terms.SerializeToString(deterministic=True)


def _check_signature(payload: bytes, signature: records_pb2.Signature) -> None:
    signed = common_pb2.Signed(
        payload=payload, public_key=signature.public_key, signature=signature.signature
    )
    try:
        keys.verify(keys.SERVICE, signed)
    except ForgedError:
        raise ForgedError(
            f"the signature of {keys.peer_id_of(signature.public_key)} does not match this list: "
            "after a change, governors must sign it again"
        ) from None


def open_service(signed: records_pb2.SignedService) -> Service:
    """Opens a manifest that enough governors have signed.

    Raises:
        ForgedError: too few signatures; otherwise as `open_draft`.
        MalformedError: as `open_draft`.
    """
    service = open_draft(signed)
    if why := missing(service):
        raise ForgedError(why)
    if service.objections:
        raise MalformedError("a list that is signed has no objections")
    return service


def parse_signed(data: bytes) -> records_pb2.SignedService:
    """Parses the canonical bytes of a SignedService; raises MalformedError."""
    return parse_canonical(records_pb2.SignedService, data, SIGNED_BYTES_MAX)


def missing(service: Service) -> str:
    """Which signatures a manifest lacks, or "" if it has enough."""
    for who, threshold, governors in service.quorums:
        signed = sum(key in governors for key in service.signers)
        if signed < threshold:
            return (
                f"{threshold} of the {len(governors)} {who} of {service.name} must sign, but only "
                f"{signed} did"
            )
    return ""


# Choosing the newest manifest


class Verdict(StrEnum):
    """The result of offering a manifest."""

    NEW = "new"
    SAME = "same"
    OLDER = "older"
    TWIN = "twin"  # another list with the same version: the governors contradict themselves
    FOREIGN = "foreign"  # of another service than the pinned one


class Newest:
    """The newest manifest of one service that a peer has seen. Its version never decreases.

    Of two lists with the same version, the first one stays: only the governors can resolve that,
    with a higher version.

    Attributes:
        service_id: that of the pinned service.
        found_by: that of its present governors, by which newer lists are found.
        clash: a list that contradicts the newest one, if governors have signed such a thing.
    """

    def __init__(self, service_id: str) -> None:
        self.service_id = self.found_by = service_id
        self.service: Service | None = None
        self.clash: Service | None = None
        self._ended: dict[str, Service] = {}  # by id of governors: the list of those after them

    def offer(self, signed: records_pb2.SignedService) -> Verdict:
        """Keeps a manifest if it is newer. Raises ForgedError, MalformedError as `open_service`."""
        return self.take(open_service(signed))

    def take(self, service: Service) -> Verdict:
        """As `offer`, for what has been opened already."""
        known = self.service
        if service.before_id == self.found_by:
            if known is not None and known.version >= service.version:
                self.clash = known  # those before have signed something else at the same time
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
    def standing(self) -> tuple[Service, ...]:
        """The newest list; two, if the present governors have contradicted themselves."""
        if self.service is None:
            return ()
        clash = self.clash
        is_twin = clash is not None and clash.version == self.service.version
        return (self.service, clash) if is_twin and clash else (self.service,)

    def _of_former(self, service: Service) -> Verdict:
        """Judges a list of governors who have been replaced."""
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
        """See `Serves`; for a peer that pins this service."""
        service = self.service
        if service is None:
            return (
                f"this peer serves only the service {self.service_id}, whose manifest it has not "
                "found yet: until then it accepts no networks"
            )
        if service.lists(network_id, owner):
            return ""
        return (
            f"this peer serves only the service {service.name} ({self.service_id}), whose version "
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
        "valid": len(service.signers) >= service.threshold,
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
