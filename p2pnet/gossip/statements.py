"""Members' signed statements: member records with capabilities, and accusations. Sans-I/O.

Opened statements are verified and within their limits; no other module of this package looks inside
a `Signed`. A statement is stored as its own bytes, because a `Signed` parsed from a message keeps
the whole message in memory. On the wire, a member record is called `MemberRecord`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, fields
from functools import lru_cache

from p2pnet.base import keys
from p2pnet.base.keys import MessageT, parse_message
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.gossip.vivaldi import Coordinate, read_coordinate, write_coordinate
from p2pnet.v1 import common_pb2, gossip_pb2
from p2pnet.v1 import gossip_pb2 as pb

# Capabilities: the resources that a volunteer contributes

DEVICES_MAX = 16
DEVICE_CHARS_MAX = 128
ARCH_CHARS_MAX = 32
OWN_FINGERPRINT_CHARS_MAX = 32
GATEWAY_KINDS_MAX = 8
GATEWAY_CHARS_MAX = 32
SERVING_MAX = 16
CREDENTIALS_MAX = 4
RELAYS_MAX = 4
# The limits of all repeated fields.
_COUNTS_MAX = {
    "devices": DEVICES_MAX, "gateways": GATEWAY_KINDS_MAX, "serving": SERVING_MAX,
    "credentials": CREDENTIALS_MAX, "relays": RELAYS_MAX,
}  # fmt: skip
NETWORK_ID_CHARS = 32
NODE_NAME_CHARS_MAX = 32


@dataclass(frozen=True, slots=True)
class Capabilities:
    """A PNode's resources and features.

    Attributes:
        memory_bytes: the memory that it contributes; VNodes use `memory_used_bytes` of that.
        devices: all its devices. It computes on `device` ("" if unknown).
        threads: torch threads per operation; 0 if unknown.
        matmul_gflops: measured in fp32 with that device and thread count; 0.0 until known.
        gateways: the other networks that its gateway reaches.
        serving: the ids of the networks for which it answers whole inference requests.
        fingerprint: identifies its floating-point rounding behaviour; "" until it computes.
        credentials: see `p2pnet.records.credentials`.
        reach, relays: see `p2pnet.node.nat.reachability`.
        allows_hole_punching: although it is relayed; see `p2pnet.net.nat.hole_punching`.
        paused: whether its owner currently needs the machine.
        resumes: how often it has resumed hosting after a pause.
        relayed_bytes_per_s: its relays' bandwidth; 0 if unknown.
        up_bytes_per_s, down_bytes_per_s: its bandwidth to other sites; 0 if not measured.
        near_bytes_per_s: its bandwidth within its own site; 0 if not measured.
        community: the id of the community that it claims to have joined; "" if none.
        charter_version: the newest version of that community's charter that it claims to know.
        user: shows its user's key; see `p2pnet.records.member_keys`.
        workers: its compute workers; 0 if it does not host.
        disk_bytes: its room for weights and data when it started, used or not; 0 if unknown.
        name: the machine's name, which is only its own claim.
    """

    cpus: float = 0.0
    memory_bytes: int = 0
    memory_used_bytes: int = 0
    arch: str = ""
    devices: tuple[str, ...] = ()
    matmul_gflops: float = 0.0
    vnodes: int = 0
    hosting: bool = False
    device: str = ""
    threads: int = 0
    gateways: tuple[str, ...] = ()
    serving: tuple[str, ...] = ()
    fingerprint: str = ""
    credentials: tuple[bytes, ...] = ()
    reach: str = ""
    relays: tuple[str, ...] = ()
    allows_hole_punching: bool = False
    paused: bool = False
    resumes: int = 0
    relayed_bytes_per_s: int = 0
    up_bytes_per_s: int = 0
    down_bytes_per_s: int = 0
    near_bytes_per_s: int = 0
    community: str = ""
    charter_version: int = 0
    user: bytes = b""
    workers: int = 0
    disk_bytes: int = 0
    name: str = ""


# The fields that the protobuf message has under the same names.
_CAPABILITY_FIELDS = tuple(each.name for each in fields(Capabilities))


def write_capabilities(capabilities: Capabilities) -> pb.Capabilities:
    """Converts capabilities to their protobuf message."""
    return pb.Capabilities(**{name: getattr(capabilities, name) for name in _CAPABILITY_FIELDS})


def read_capabilities(message: pb.Capabilities) -> Capabilities:
    """Parses and validates the capabilities in a member record.

    Raises:
        MalformedError: a number is negative or not finite, or a text is too long or not
            printable.
    """
    for name, number in (("cpus", message.cpus), ("matmul_gflops", message.matmul_gflops)):
        if not math.isfinite(number) or number < 0:
            raise MalformedError(f"a member record's {name} is {number}")
    for name, count_max in _COUNTS_MAX.items():
        if (count := len(getattr(message, name))) > count_max:
            raise MalformedError(f"a member record has {count} entries in `{name}`, too many")
    check_text("community", message.community, NETWORK_ID_CHARS)
    for network_id in message.serving:
        check_text("served network", network_id, NETWORK_ID_CHARS)
    for text in (message.reach, *message.relays):
        check_text("reach", text, keys.PEER_ID_CHARS_MAX)
    check_text("name", message.name, NODE_NAME_CHARS_MAX)
    check_text("arch", message.arch, ARCH_CHARS_MAX)
    check_text("fingerprint", message.fingerprint, OWN_FINGERPRINT_CHARS_MAX)
    for neighbour in message.gateways:
        check_text("gateway", neighbour, GATEWAY_CHARS_MAX)
    for device in (message.device, *message.devices):
        check_text("device", device, DEVICE_CHARS_MAX)
    values = {name: getattr(message, name) for name in _CAPABILITY_FIELDS}
    lists = {name: tuple(values[name]) for name in _COUNTS_MAX}
    return Capabilities(**(values | lists))


def check_text(name: str, text: str, chars_max: int) -> None:
    """Raises MalformedError if text is too long or not printable (it may reach a terminal)."""
    if len(text) > chars_max or not text.isprintable():
        raise MalformedError(
            f"a member record's {name} is longer than {chars_max} or not printable"
        )


ADDRS_MAX = 16
TARGETS_MAX = 8
ADDR_CHARS_MAX = 256
CERTIFICATE_BYTES_MAX = 4 << 10
MEMBER_RECORD_BYTES_MAX = 8 << 10
ACCUSATION_BYTES_MAX = 256
INCARNATION_MAX = 1 << 62
_SIGNATURE_BYTES = 120  # around a payload: key, signature, tags and lengths


@dataclass(frozen=True, slots=True)
class Versions:
    """The range of protocol versions that a peer speaks, both ends included."""

    min: int = PROTOCOL_VERSION
    max: int = PROTOCOL_VERSION

    def overlaps(self, other: Versions) -> bool:
        """Whether there is a version that both speak."""
        return self.min <= other.max and other.min <= self.max

    def __str__(self) -> str:
        return str(self.min) if self.min == self.max else f"{self.min} to {self.max}"


@dataclass(frozen=True, slots=True)
class Contents:
    """The rarely needed fields of a member record."""

    grpc_targets: tuple[str, ...]
    grpc_certificate: bytes
    capabilities: Capabilities
    coordinate: Coordinate | None


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A peer's verified, self-signed description. `raw` has the bytes to forward.

    Rarely needed fields are parsed from `raw` on demand, because a node may hold 100,000 records.
    """

    peer_id: str
    incarnation: int
    sequence: int
    left: bool
    addrs: tuple[str, ...]
    raw: bytes = field(repr=False)  # a `Signed`, in canonical form

    @property
    def order(self) -> tuple[int, bool, int]:
        """The sort key: of a peer's records, the one with the highest order is current.

        Leaving ends an incarnation, so the peer can only return with a new one.
        """
        return self.incarnation, self.left, self.sequence

    @property
    def signed(self) -> common_pb2.Signed:
        return common_pb2.Signed.FromString(self.raw)

    @property
    def versions(self) -> Versions:
        """The protocol versions that the peer speaks."""
        return read_versions(gossip_pb2.MemberRecord.FromString(self.signed.payload).versions)

    @property
    def grpc_targets(self) -> tuple[str, ...]:
        """The addresses at which the peer serves gRPC, as "host:port"."""
        return _contents(self.raw).grpc_targets

    @property
    def grpc_certificate(self) -> bytes:
        """The peer's TLS certificate in DER."""
        return _contents(self.raw).grpc_certificate

    @property
    def capabilities(self) -> Capabilities:
        """The peer's resources and features."""
        return _contents(self.raw).capabilities

    @property
    def coordinate(self) -> Coordinate | None:
        """The peer's Vivaldi coordinate when it signed the record, or None."""
        return _contents(self.raw).coordinate


@dataclass(frozen=True, slots=True)
class OpenAccusation:
    """An observer's verified accusation against another peer. `raw` has the bytes to forward."""

    accuser: str
    subject: str
    incarnation: int
    failed: bool
    raw: bytes = field(repr=False)


def build_member_record(
    keypair: keys.KeyPair,
    *,
    incarnation: int,
    sequence: int,
    left: bool = False,
    addrs: tuple[str, ...] = (),
    grpc_targets: tuple[str, ...] = (),
    grpc_certificate: bytes = b"",
    capabilities: Capabilities | None = None,
    versions: Versions | None = None,
    coordinate: Coordinate | None = None,
) -> MemberRecord:
    """Signs our own member record, keeping at most 16 addresses.

    Raises:
        MalformedError: every other peer would refuse it.
    """
    spoken = versions or Versions()
    member_record = gossip_pb2.MemberRecord(
        peer_id=keypair.peer_id,
        incarnation=incarnation,
        sequence=sequence,
        presence=gossip_pb2.PRESENCE_LEFT if left else gossip_pb2.PRESENCE_HERE,
        addrs=addrs[:ADDRS_MAX],
        grpc_targets=grpc_targets[:TARGETS_MAX],
        grpc_certificate=grpc_certificate,
        capabilities=write_capabilities(capabilities or Capabilities()),
        versions=common_pb2.VersionRange(min=spoken.min, max=spoken.max),
        coordinate=write_coordinate(coordinate) if coordinate else None,
    )
    return open_member_record(
        keypair.sign(keys.MEMBER_RECORD, member_record.SerializeToString(deterministic=True))
    )


def open_member_record(signed: common_pb2.Signed) -> MemberRecord:
    """Parses and verifies a member record.

    Raises:
        MalformedError: it has bytes or values that no honest peer sends.
        ForgedError: it is not signed by the peer that it describes.
    """
    return _open_member_record(raw_of(signed))


def raw_of(signed: common_pb2.Signed) -> bytes:
    """A statement's bytes in canonical form, without unsigned additions."""
    return keys.bare(signed).SerializeToString(deterministic=True)


# The same statements arrive several times; the cache is limited to 1,024 of at most 8 KiB.
@lru_cache(maxsize=1024)
def _open_member_record(raw: bytes) -> MemberRecord:
    author, record = _open(
        raw, keys.MEMBER_RECORD, gossip_pb2.MemberRecord, MEMBER_RECORD_BYTES_MAX
    )
    if record.peer_id != author:
        raise ForgedError(
            f"{keys.short(author)} signed a member record in the name of another peer"
        )
    if record.presence not in (gossip_pb2.PRESENCE_HERE, gossip_pb2.PRESENCE_LEFT):
        raise MalformedError("a member record has an invalid presence")
    if not 0 < record.incarnation <= INCARNATION_MAX or record.sequence > INCARNATION_MAX:
        raise MalformedError("a member record's incarnation or sequence is out of range")
    if len(record.addrs) > ADDRS_MAX or len(record.grpc_targets) > TARGETS_MAX:
        raise MalformedError("a member record has too many addresses")
    if len(record.grpc_certificate) > CERTIFICATE_BYTES_MAX:
        raise MalformedError(f"a certificate of {len(record.grpc_certificate)} bytes is too long")
    for text in (*record.addrs, *record.grpc_targets):
        check_text("address", text, ADDR_CHARS_MAX)
    read_versions(record.versions)
    _read(record)
    return MemberRecord(
        peer_id=author,
        incarnation=record.incarnation,
        sequence=record.sequence,
        left=record.presence == gossip_pb2.PRESENCE_LEFT,
        addrs=tuple(record.addrs),
        raw=raw,
    )


@lru_cache(maxsize=1024)
def _contents(raw: bytes) -> Contents:
    return _read(gossip_pb2.MemberRecord.FromString(common_pb2.Signed.FromString(raw).payload))


def _read(record: gossip_pb2.MemberRecord) -> Contents:
    return Contents(
        grpc_targets=tuple(record.grpc_targets),
        grpc_certificate=record.grpc_certificate,
        capabilities=read_capabilities(record.capabilities),
        coordinate=read_coordinate(record.coordinate) if record.HasField("coordinate") else None,
    )


def build_accusation(
    keypair: keys.KeyPair, subject: str, *, incarnation: int, failed: bool
) -> OpenAccusation:
    """Signs our accusation of `subject` in this incarnation."""
    accusation = gossip_pb2.Accusation(
        accuser=keypair.peer_id, subject=subject, incarnation=incarnation, failed=failed
    )
    payload = accusation.SerializeToString(deterministic=True)
    return open_accusation(keypair.sign(keys.ACCUSATION, payload))


def open_accusation(signed: common_pb2.Signed) -> OpenAccusation:
    """Verifies an accusation, but not whether the accuser may make it.

    Raises:
        MalformedError: bytes or values that no honest peer sends.
        ForgedError: not signed by the accuser that it names.
    """
    return _open_accusation(raw_of(signed))


@lru_cache(maxsize=4096)
def _open_accusation(raw: bytes) -> OpenAccusation:
    author, accusation = _open(raw, keys.ACCUSATION, gossip_pb2.Accusation, ACCUSATION_BYTES_MAX)
    if accusation.accuser != author:
        raise ForgedError(f"{keys.short(author)} signed an accusation in another peer's name")
    if accusation.subject == author:
        raise MalformedError("a peer accuses itself")
    keys.public_key_of(accusation.subject)
    if not 0 < accusation.incarnation <= INCARNATION_MAX:
        raise MalformedError("an accusation's incarnation is out of range")
    return OpenAccusation(
        author, accusation.subject, accusation.incarnation, accusation.failed, raw
    )


def read_versions(message: common_pb2.VersionRange) -> Versions:
    """Parses a version range; raises MalformedError if it is invalid."""
    if not 0 < message.min <= message.max:
        raise MalformedError(f"protocol versions {message.min} to {message.max} are invalid")
    return Versions(message.min, message.max)


def _open(raw: bytes, domain: bytes, kind: type[MessageT], bytes_max: int) -> tuple[str, MessageT]:
    if len(raw) > bytes_max + _SIGNATURE_BYTES:
        raise MalformedError(f"a statement of {len(raw)} bytes is too long")
    signed = common_pb2.Signed.FromString(raw)
    author = keys.verify(domain, signed)
    message = parse_message(kind, signed.payload)
    # Each statement has exactly one encoding, so equal statements have equal bytes. That cannot be
    # checked if it has unknown fields, like the stored record of an earlier release.
    encoded = message.SerializeToString(deterministic=True)
    message.DiscardUnknownFields()
    if message.ByteSize() == len(encoded) and encoded != signed.payload:
        raise MalformedError("a signed statement is not in its canonical form")
    return author, message
