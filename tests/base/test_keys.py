"""libp2p peer ids, and domain-separated signatures."""

from __future__ import annotations

import base58
import pytest

from p2pnet.base import keys
from p2pnet.base.keys import (
    KeyPair,
    peer_id_bytes,
    peer_id_from_bytes,
    peer_id_of,
    public_key_of,
    sha256,
    short,
    verify,
)
from p2pnet.errors import ForgedError, MalformedError, NewerError
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

KEY = KeyPair.from_seed(bytes(range(32)))
DOMAINS = (
    keys.MEMBER_RECORD,
    keys.ACCUSATION,
    keys.RECORD,
    keys.ACCEPTANCE,
    keys.MANIFEST,
    keys.LOG_ENTRY,
    keys.SESSION,
)


def test_a_public_key_of_rfc_8032() -> None:
    """Test 1 of RFC 8032, section 7.1."""
    seed = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    public = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
    assert KeyPair.from_seed(seed).public_key.hex() == public


def test_a_peer_id_of_the_libp2p_specification() -> None:
    """github.com/libp2p/specs, peer-ids: its example of an Ed25519 key."""
    peer_id = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"
    assert peer_id_bytes(peer_id).hex().startswith("002408011220")
    assert peer_id_of(public_key_of(peer_id)) == peer_id
    assert peer_id_from_bytes(peer_id_bytes(peer_id)) == peer_id


def test_a_peer_id_holds_its_key() -> None:
    assert public_key_of(KEY.peer_id) == KEY.public_key
    assert KEY.peer_id.startswith("12D3KooW")
    other = KeyPair.from_seed(bytes(32))
    assert other.peer_id != KEY.peer_id


@pytest.mark.parametrize("text", ["", "0OIl", "1" * 65, "é" * 40])
def test_invalid_peer_id_is_malformed(text: str) -> None:
    with pytest.raises(MalformedError):
        peer_id_bytes(text)


def test_peer_id_of_another_key_type_is_valid_but_has_no_ed25519_key() -> None:
    rsa = base58.b58encode(bytes.fromhex("1220") + bytes(32)).decode()
    assert peer_id_from_bytes(peer_id_bytes(rsa)) == rsa
    with pytest.raises(MalformedError, match="Ed25519"):
        public_key_of(rsa)
    for multihash in (b"", bytes(65)):
        with pytest.raises(MalformedError):
            peer_id_from_bytes(multihash)
    with pytest.raises(MalformedError):
        peer_id_of(bytes(31))
    with pytest.raises(ValueError, match="32 bytes"):
        KeyPair.from_seed(bytes(31))


@pytest.mark.parametrize("domain", DOMAINS)
def test_signature_is_valid_for_one_domain(domain: bytes) -> None:
    signed = KEY.sign(domain, b"payload")
    assert verify(domain, signed) == KEY.peer_id
    for other in DOMAINS:
        if other != domain:
            with pytest.raises(ForgedError, match="has an invalid signature of"):
                verify(other, signed)


def test_domain_and_payload_are_separated() -> None:
    """The signed bytes are the domain, a zero byte and the payload."""
    assert len(set(DOMAINS)) == len(DOMAINS)
    assert all(b"\0" not in domain for domain in DOMAINS)


@pytest.mark.parametrize("part", ["payload", "signature", "public_key"])
def test_a_changed_bit_is_noticed(part: str) -> None:
    signed = KEY.sign(keys.RECORD, b"payload")
    raw = bytearray(getattr(signed, part))
    raw[0] ^= 1
    setattr(signed, part, bytes(raw))
    with pytest.raises(ForgedError):
        verify(keys.RECORD, signed)


def test_signature_under_another_public_key_is_forged() -> None:
    signed = KEY.sign(keys.RECORD, b"payload")
    signed.public_key = KeyPair.from_seed(bytes(32)).public_key
    with pytest.raises(ForgedError):
        verify(keys.RECORD, signed)


@pytest.mark.parametrize(("key", "signature"), [(31, 64), (33, 64), (32, 63), (32, 0), (0, 64)])
def test_wrong_key_or_signature_length_is_malformed(key: int, signature: int) -> None:
    signed = common_pb2.Signed(payload=b"p", public_key=bytes(key), signature=bytes(signature))
    with pytest.raises(MalformedError):
        verify(keys.RECORD, signed)


def test_key_off_the_curve_verifies_nothing() -> None:
    with pytest.raises(ForgedError):
        verify(
            keys.RECORD,
            common_pb2.Signed(payload=b"p", public_key=b"\xff" * 32, signature=bytes(64)),
        )


def test_small_helpers() -> None:
    assert short(KEY.peer_id) == "…" + KEY.peer_id[-8:]
    assert short("abc") == "abc"
    assert sha256(b"").hex().startswith("e3b0c44298fc1c14")
    assert sha256(memoryview(b"ab")) == sha256(b"ab")


# From libp2p's specification of peer ids.
CID = "bafzbeie5745rpv2m6tjyuugywy4d5ewrqgqqhfnf445he3omzpjbx5xqxe"
SAME = "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"


def test_a_peer_id_may_be_a_cid() -> None:
    assert peer_id_from_bytes(peer_id_bytes(CID)) == SAME
    ours = KeyPair.from_seed(bytes(32)).peer_id
    number = int.from_bytes(b"\x01\x72" + peer_id_bytes(ours))
    digits = "0123456789abcdefghijklmnopqrstuvwxyz"
    text = ""
    while number:
        number, digit = divmod(number, 36)
        text = digits[digit] + text
    assert text.startswith("51qz")
    assert peer_id_from_bytes(peer_id_bytes(f"k{text}")) == ours


CRITICAL, IGNORABLE = b"\xb8\x3e\x01", b"\xc0\x3e\x01"  # the fields 999 and 1000, both 1


def manifests_with(field: bytes) -> list[bytes]:
    """A later version's manifests, with that field at the top and in a nested message."""
    limits = records_pb2.Limits.FromString(b"\x08\x01" + field)
    return [
        records_pb2.Manifest(name="a").SerializeToString() + field,
        records_pb2.Manifest(name="a", limits=limits, community="c").SerializeToString(),
    ]


@pytest.mark.parametrize("payload", manifests_with(IGNORABLE))
def test_ignorable_field_is_accepted_and_kept(payload: bytes) -> None:
    manifest = keys.parse_canonical(records_pb2.Manifest, payload, 100)
    assert (manifest.name, manifest.SerializeToString()) == ("a", payload)


@pytest.mark.parametrize(
    "payload",
    [
        *manifests_with(CRITICAL),
        *manifests_with(CRITICAL + IGNORABLE),
        *manifests_with(IGNORABLE * keys.IGNORED_BYTES_MAX),
    ],
    ids=range(6),
)
def test_other_unknown_fields_ask_for_an_update(payload: bytes) -> None:
    with pytest.raises(NewerError):
        keys.parse_canonical(records_pb2.Manifest, payload, 8192)


def test_unknown_fields_are_found_in_lists_and_maps() -> None:
    def messages(field: bytes) -> list[log_pb2.Commit | records_pb2.Dataset]:
        return [
            log_pb2.Commit(states={"a": common_pb2.BlobRef.FromString(field)}),
            records_pb2.Dataset(columns=[records_pb2.Column.FromString(field)]),
        ]

    for message in messages(IGNORABLE):
        assert keys.parse_canonical(type(message), message.SerializeToString(), 100) == message
    for message in messages(CRITICAL):
        with pytest.raises(NewerError):
            keys.parse_canonical(type(message), message.SerializeToString(), 100)


def test_ignorable_field_must_come_last() -> None:
    payload = IGNORABLE + records_pb2.Manifest(name="a").SerializeToString()
    with pytest.raises(MalformedError, match="canonical form"):
        keys.parse_canonical(records_pb2.Manifest, payload, 100)


@pytest.mark.parametrize("envelope", [common_pb2.Signed, records_pb2.SignedService])
def test_envelope_cannot_be_padded(envelope: type[common_pb2.Signed]) -> None:
    with pytest.raises(NewerError):
        keys.parse_canonical(envelope, envelope(payload=b"a").SerializeToString() + IGNORABLE, 100)
