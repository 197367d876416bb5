"""The Kademlia key space: keys, positions and the XOR metric. Sans-I/O.

A DHT key is a peer id's multihash, or the sha2-256 multihash of a path. Its *position* is the
SHA-256 of those bytes as a 256-bit number, and the distance between two positions is their XOR
(Maymounkov and Mazieres 2002; github.com/libp2p/specs/tree/master/kad-dht).
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from functools import lru_cache

import base58

from p2pnet.base.keys import CID_BASES, peer_id_bytes, sha256
from p2pnet.errors import UsageError

POSITION_BITS = 256
_SHA2_256_PREFIX = b"\x12\x20"  # multihash: code 0x12, 32 bytes of digest
_MULTIHASH_BYTES = 34
_CID_V1_RAW = b"\x01\x55"  # version 1, content "raw"


def record_key(path: str) -> bytes:
    """The DHT key of a path: its sha2-256 multihash, 34 bytes (the wire refuses more than 80)."""
    return _SHA2_256_PREFIX + sha256(path.encode())


def vnode_key(network_id: str, vnode: str) -> bytes:
    """The key of a VNode's allocations and providers."""
    return record_key(f"/p2pnet/{network_id}/{vnode}")


@lru_cache(maxsize=4096)  # called for each record in every merge
def network_key(network_id: str) -> bytes:
    """The key of a network's record, by its id."""
    return record_key(f"/p2pnet/net/{network_id}")


def name_key(name: str) -> bytes:
    """The key of the records of all networks with that name."""
    return record_key(f"/p2pnet/name/{name}")


def service_key(service_id: str) -> bytes:
    """The key of a service's manifest."""
    return record_key(f"/p2pnet/service/{service_id}")


def dataset_key(dataset_id: str) -> bytes:
    """The key of the records of a dataset's holders, by the dataset's id."""
    return record_key(f"/p2pnet/data/{dataset_id}")


def dataset_name_key(name: str) -> bytes:
    """The key of the records of a dataset's holders, by the dataset's name."""
    return record_key(f"/p2pnet/data-name/{name}")


@lru_cache(maxsize=16384)
def position(key: bytes) -> int:
    """The position of a key, from 0 to 2**256 - 1."""
    return int.from_bytes(sha256(key), "big")


@lru_cache(maxsize=16384)
def peer_position(peer_id: str) -> int:
    """The position of a peer: that of its id's multihash bytes.

    Raises:
        MalformedError: not a peer id.
    """
    return position(peer_id_bytes(peer_id))


def by_distance(key: bytes, peers: Iterable[str]) -> list[str]:
    """Sorts peer ids by XOR distance to a key, closest first."""
    target = position(key)
    return sorted(peers, key=lambda peer_id: peer_position(peer_id) ^ target)


def common_prefix_bits(a: int, b: int) -> int:
    """How many leading bits two positions share, 0 to 256: the index of a k-bucket."""
    return POSITION_BITS - (a ^ b).bit_length()


def cid_of(key: bytes) -> str:
    """A multihash key as a CIDv1 string (raw codec, base32), as other libp2p tools expect it."""
    return "b" + base64.b32encode(_CID_V1_RAW + key).decode().lower().rstrip("=")


def key_of_cid(text: str) -> bytes:
    """Extracts the sha2-256 multihash from a CIDv1 in base32 or base58, or a CIDv0 ("Qm...").

    Raises:
        UsageError: the text is not such a CID.
    """
    try:
        if text.startswith("Qm"):
            return _multihash(base58.b58decode(text))
        if text[:1] not in ("b", "z"):
            raise ValueError("a CID in another base")
        raw = CID_BASES[text[0]](text[1:])
        # Before the multihash: the version and the codec, a varint of 1 to 3 bytes.
        if raw[:1] != b"\x01" or not 2 <= len(raw) - _MULTIHASH_BYTES <= 4:
            raise ValueError("not a CIDv1 of such a length")
        return _multihash(raw[-_MULTIHASH_BYTES:])
    except ValueError:
        raise UsageError(
            f"{text[:120]!r} is not the CID of a SHA-256: one looks like bafkrei... or Qm..."
        ) from None


def _multihash(raw: bytes) -> bytes:
    if len(raw) != _MULTIHASH_BYTES or not raw.startswith(_SHA2_256_PREFIX):
        raise ValueError("not a sha2-256 multihash")
    return raw
