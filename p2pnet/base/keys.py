"""Keys, peer ids, signed statements and their canonical serialisation.

Peer ids are libp2p's (github.com/libp2p/specs, peer-ids): for Ed25519 the id is the
base58 of the *identity* multihash of the public key's protobuf. So a peer id contains
its public key, which is all that is needed to check a signature.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeVar

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from p2pnet.base.checked_messages import CheckedMessages
from p2pnet.base.text import unwrapped
from p2pnet.errors import ForgedError, MalformedError, NewerError
from p2pnet.v1 import common_pb2 as pb

# multihash code 0x00 (identity), length 36; protobuf: key type Ed25519 (1), 32 bytes of data
_ED25519_ID_PREFIX = bytes.fromhex("002408011220")
_PUBLIC_KEY_BYTES = 32
_SIGNATURE_BYTES = 64
PEER_ID_CHARS_MAX = 64

# A signed message's fields from this number on may be ignored; see `parse_canonical`.
IGNORABLE_FIELDS_FROM = 1000
IGNORED_BYTES_MAX = 1024
# No signature covers these, so whoever forwards one could pad it.
_ENVELOPES = frozenset({"Signed", "SignedService", "Signature", "Objection"})

# Signature domains: a signature for one is invalid in all others.
MEMBER_RECORD = b"p2pnet/v1/advert"
ACCUSATION = b"p2pnet/v1/accusation"
RECORD = b"p2pnet/v1/record"
ACCEPTANCE = b"p2pnet/v1/acceptance"
MANIFEST = b"p2pnet/v1/manifest"
LOG_ENTRY = b"p2pnet/v1/log-entry"
VOTE = b"p2pnet/v1/vote"
CANCELLATION = b"p2pnet/v1/cancellation"
ACCESS = b"p2pnet/v1/access"
CREDENTIAL = b"p2pnet/v1/credential"
JOB = b"p2pnet/v1/job"
DATASET_DESCRIPTOR = b"p2pnet/v1/dataset"
DATASET_DROP = b"p2pnet/v1/dataset-drop"
WITHDRAWAL = b"p2pnet/v1/withdrawal"
EXCLUSION = b"p2pnet/v1/exclusion"
STEP = b"p2pnet/v1/step"
SERVICE_MANIFEST = b"p2pnet/v1/service"
SESSION = b"p2pnet/v1/session"
TICKET = b"p2pnet/v1/ticket"
INTRODUCTION = b"p2pnet/v1/introduction"
ROUND_UPDATE = b"p2pnet/v1/unit"
OBSERVED_ADDRESS = b"p2pnet/v1/sighting"
USER = b"p2pnet/v1/user"
INVITATION = b"p2pnet/v1/invitation"
SEAT_PROOF = b"p2pnet/v1/seat"


@lru_cache(maxsize=8192)
def peer_id_of(public_key: bytes) -> str:
    """The libp2p peer id (base58) of a raw Ed25519 public key.

    Raises:
        MalformedError: the key is not 32 bytes long.
    """
    if len(public_key) != _PUBLIC_KEY_BYTES:
        raise MalformedError(f"an Ed25519 public key has 32 bytes, not {len(public_key)}")
    return base58.b58encode(_ED25519_ID_PREFIX + public_key).decode()


def _base32(text: str) -> bytes:
    return base64.b32decode(text.upper() + "=" * (-len(text) % 8))


def _base36(text: str) -> bytes:
    number = int(text, 36)
    return number.to_bytes((number.bit_length() + 7) // 8)


CID_BASES: dict[str, Callable[[str], bytes]] = {
    "b": _base32,
    "k": _base36,
    "z": base58.b58decode,
}
_PEER_ID_CID = b"\x01\x72"  # version 1, of a libp2p key
_CID_CHARS_MAX = 128


# Cached: base58 takes 0.1 ms in Python, and a DHT answer names 20 peers.
@lru_cache(maxsize=16384)
def peer_id_bytes(peer_id: str) -> bytes:
    """The multihash bytes of a peer id, as in libp2p's messages.

    It may also be written as a CID (github.com/libp2p/specs/blob/master/peer-ids): bafz…, k51….

    Raises:
        MalformedError: not base58, or too long.
    """
    if peer_id[:1] in CID_BASES and len(peer_id) <= _CID_CHARS_MAX:
        with contextlib.suppress(ValueError):
            cid = CID_BASES[peer_id[0]](peer_id[1:])
            if cid.startswith(_PEER_ID_CID):
                return cid.removeprefix(_PEER_ID_CID)
    if not 0 < len(peer_id) <= PEER_ID_CHARS_MAX:
        raise MalformedError("a peer id has between 1 and 64 characters")
    try:
        return base58.b58decode(peer_id)
    except ValueError:
        raise MalformedError(f"{peer_id!r} is not a peer id: it is not base58") from None


@lru_cache(maxsize=16384)
def peer_id_from_bytes(multihash: bytes) -> str:
    """The inverse of `peer_id_bytes`; any multihash up to 64 bytes.

    Raises:
        MalformedError: empty or too long.
    """
    if not 0 < len(multihash) <= 64:
        raise MalformedError("a peer id has between 1 and 64 bytes")
    return base58.b58encode(multihash).decode()


def pasted_peer_id(text: str) -> str:
    """A peer id without what was copied along with it. Other text, such as a name, stays."""
    peer_id = unwrapped(text)
    return peer_id if is_peer_id(peer_id) else text


def is_peer_id(text: str) -> bool:
    """Whether the text is a peer id that contains an Ed25519 key."""
    try:
        public_key_of(text)
    except MalformedError:
        return False
    return True


def public_key_of(peer_id: str) -> bytes:
    """The Ed25519 public key inside a peer id.

    Raises:
        MalformedError: the peer id does not hold an Ed25519 key.
    """
    raw = peer_id_bytes(peer_id)
    if len(raw) != 38 or not raw.startswith(_ED25519_ID_PREFIX):
        raise MalformedError(f"peer id {peer_id} is incomplete or wrong: it holds no Ed25519 key")
    return raw[6:]


@dataclass(frozen=True, slots=True)
class KeyPair:
    """An Ed25519 identity. `seed` is the 32-byte private key."""

    seed: bytes

    @staticmethod
    def from_seed(seed: bytes) -> KeyPair:
        """The key pair of a 32-byte private key; raises ValueError for another length."""
        if len(seed) != 32:
            raise ValueError(f"an Ed25519 private key has 32 bytes, not {len(seed)}")
        return KeyPair(seed)

    @property
    def public_key(self) -> bytes:
        """The raw public key, 32 bytes."""
        return _public(self.seed)

    @property
    def peer_id(self) -> str:
        """The libp2p peer id, base58."""
        return peer_id_of(self.public_key)

    def sign(self, domain: bytes, payload: bytes) -> pb.Signed:
        """Signs a statement, which is valid only for `domain`."""
        return pb.Signed(
            payload=payload,
            public_key=self.public_key,
            signature=_private(self.seed).sign(domain + b"\0" + payload),
        )


def verify(domain: bytes, signed: pb.Signed) -> str:
    """Checks a signed statement and returns its author's peer id.

    Raises:
        ForgedError: the signature is invalid for this domain.
        MalformedError: the key or the signature has a wrong length.
    """
    if len(signed.signature) != _SIGNATURE_BYTES:
        raise MalformedError(f"a signature has 64 bytes, not {len(signed.signature)}")
    peer_id = peer_id_of(signed.public_key)
    if not _is_valid_signature(
        signed.public_key, signed.signature, domain + b"\0" + signed.payload
    ):
        raise ForgedError(f"a statement has an invalid signature of {peer_id}")
    return peer_id


def bare(signed: pb.Signed) -> pb.Signed:
    """Copies a signed message without any unknown fields that a peer has added."""
    return pb.Signed(
        payload=signed.payload, public_key=signed.public_key, signature=signed.signature
    )


def short(peer_id: str) -> str:
    """A short form of a peer id for display: its last 8 characters (the first are all alike)."""
    return "…" + peer_id[-8:] if len(peer_id) > 12 else peer_id


def sha256(data: bytes | memoryview) -> bytes:
    """SHA-256, 32 bytes."""
    return hashlib.sha256(data).digest()


@lru_cache(maxsize=64)
def _private(seed: bytes) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(seed)


@lru_cache(maxsize=64)
def _public(seed: bytes) -> bytes:
    return _private(seed).public_key().public_bytes_raw()


# The same record arrives many times: from several holders, and republished.
_verified = CheckedMessages(8192)


def _is_valid_signature(public_key: bytes, signature: bytes, message: bytes) -> bool:
    try:
        _verified.check(
            public_key + signature + message,  # unambiguous: `verify` has checked two lengths
            lambda: Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message),
        )
    except (InvalidSignature, ValueError):
        return False
    return True


MessageT = TypeVar("MessageT", bound=Message)


def parse_message(kind: type[MessageT], data: bytes, problem: str = "") -> MessageT:
    """Parses a protobuf message that a peer sent; raises MalformedError, with `problem` if set."""
    try:
        return kind.FromString(data)
    except DecodeError:
        raise MalformedError(problem or f"not a {kind.DESCRIPTOR.name}") from None


def parse_canonical(kind: type[MessageT], data: bytes, size_bytes_max: int) -> MessageT:
    """Parses a protobuf message that must be serialised exactly as we would do it.

    Otherwise one statement could have many byte strings with different digests; a network
    id, for example, is such a digest.

    An unknown field may restrict what the statement allows, so it is refused, like a critical
    extension in X.509 (RFC 5280, section 4.2). Only one from IGNORABLE_FIELDS_FROM on is accepted,
    and stays in the message.

    Raises:
        NewerError: it has fields that this version neither knows nor may ignore.
        MalformedError: too long, not such a message, or not in canonical form.
    """
    name = kind.DESCRIPTOR.name
    if len(data) > size_bytes_max:
        raise MalformedError(f"a {name} has {len(data)} bytes, over {size_bytes_max}")
    message = parse_message(kind, data)
    size_bytes = message.ByteSize()
    message.DiscardUnknownFields()
    if unknown_bytes := size_bytes - message.ByteSize():
        message = parse_message(kind, data)
        if unknown_bytes > IGNORED_BYTES_MAX or not _may_ignore_unknown(message):
            raise NewerError(f"a {name}")
    if message.SerializeToString(deterministic=True) != data:
        raise MalformedError(f"a {name} is not serialised in canonical form")
    return message


def _may_ignore_unknown(message: Message) -> bool:
    fields = UnknownFieldSet(message)
    unknown = [fields[index].field_number for index in range(len(fields))]
    if unknown and (message.DESCRIPTOR.name in _ENVELOPES or min(unknown) < IGNORABLE_FIELDS_FROM):
        return False
    return all(map(_may_ignore_unknown, _nested(message)))


def _nested(message: Message) -> Iterator[Message]:
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        if field.message_type.GetOptions().map_entry:
            yield from (each for each in value.values() if isinstance(each, Message))
        else:
            yield from value if field.is_repeated else [value]
