"""Credentials: an authority's signed statement that it knows who runs a host. Sans-I/O.

Results of such hosts are verified less often. A host carries its credentials in its member record.
An authority's revocation list is a service list (`p2pnet.records.service`) named REVOKED and signed
by the authority alone; its `owners` are the keys of the revoked hosts. Peers never forget a
revocation list (`p2pnet.records.list_store`).
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from p2pnet.base import keys
from p2pnet.base.datadir import read_whole
from p2pnet.base.keys import KeyPair, parse_canonical, parse_message
from p2pnet.base.text import decode_text
from p2pnet.errors import (
    ForgedError,
    NewerError,
    RemoteError,
    ResourceError,
    UsageError,
)
from p2pnet.records.record import OpenRecord
from p2pnet.records.service import REVOKED, open_service, service_id_of
from p2pnet.v1 import common_pb2, gossip_pb2, records_pb2

CREDENTIALS_MAX = 4  # per host
CREDENTIAL_BYTES_MAX = 512
CREDENTIAL_FILE_BYTES_MAX = 4 << 10


def issue(authority: KeyPair, peer_id: str, issued_at_ms: int, valid_ms: int) -> common_pb2.Signed:
    """Issues a credential for a host. Raises MalformedError if `peer_id` is invalid."""
    keys.public_key_of(peer_id)
    credential = gossip_pb2.Credential(
        peer_id=peer_id, issued_at_ms=issued_at_ms, expires_at_ms=issued_at_ms + valid_ms
    )
    return authority.sign(keys.CREDENTIAL, credential.SerializeToString(deterministic=True))


@lru_cache(maxsize=8192)
def open_credential(data: bytes, peer_id: str) -> tuple[str, int]:
    """Verifies a host's credential; returns its authority and its expiry in Unix milliseconds.

    Raises:
        MalformedError: the data is not a credential.
        ForgedError: the signature is invalid, or the credential belongs to another host.
    """
    signed = parse_message(common_pb2.Signed, data)
    credential = parse_canonical(gossip_pb2.Credential, signed.payload, CREDENTIAL_BYTES_MAX)
    authority = keys.verify(keys.CREDENTIAL, signed)
    if credential.peer_id != peer_id:
        raise ForgedError(f"a credential is {credential.peer_id}'s, not {peer_id}'s")
    return authority, credential.expires_at_ms


def expiries_of(credentials: Sequence[bytes], peer_id: str) -> dict[str, int]:
    """Until when each authority vouches for a host. Invalid credentials are ignored."""
    found: dict[str, int] = {}
    for data in credentials[:CREDENTIALS_MAX]:
        with suppress(RemoteError):
            authority, until_ms = open_credential(data, peer_id)
            found[authority] = max(until_ms, found.get(authority, 0))
    return found


def authorities_of(credentials: Sequence[bytes], peer_id: str, now_ms: int) -> tuple[str, ...]:
    """The authorities that currently vouch for a host."""
    expiries = expiries_of(credentials, peer_id)
    return tuple(authority for authority in expiries if now_ms < expiries[authority])


def read_credential(path: Path) -> bytes:
    """Reads a credential from a file, as `p2pnet trust issue` prints it; raises UsageError."""
    try:
        text = decode_text(read_whole(path, CREDENTIAL_FILE_BYTES_MAX) or b"")
        data = base64.b64decode("".join(text.split()), validate=True)
        signed = parse_message(common_pb2.Signed, data)
        open_credential(data, parse_message(gossip_pb2.Credential, signed.payload).peer_id)
    except NewerError as error:
        raise UsageError(f"{path}: {error}") from None
    except (ValueError, RemoteError, ResourceError):
        raise UsageError(
            f"{path} has no credential: save there what `p2pnet trust issue PEER` prints"
        ) from None
    return data


@lru_cache(maxsize=256)
def revocations_id(authority: str) -> str:
    """The id of an authority's revocation list."""
    return service_id_of(REVOKED, 1, [keys.public_key_of(authority)])


def revoked(authority: str, found: Sequence[OpenRecord]) -> frozenset[str]:
    """The peer ids in any version of the authority's revocation list among these records."""
    list_id = revocations_id(authority)
    contents = (record.content for record in found)
    lists = [open_service(c) for c in contents if isinstance(c, records_pb2.SignedService)]
    owners = (owner for each in lists if each.service_id == list_id for owner in each.owners)
    return frozenset(map(keys.peer_id_of, owners))


@dataclass(frozen=True, slots=True)
class RevokedBy:
    """The peers that any of these authorities is known to have revoked, as of each test.

    Attributes:
        authorities: their public keys.
        owners: `ListStore.owners`.
    """

    authorities: tuple[bytes, ...]
    owners: Callable[[str], frozenset[str]]

    def __contains__(self, peer_id: object) -> bool:
        lists = (revocations_id(keys.peer_id_of(key)) for key in self.authorities)
        return any(peer_id in self.owners(list_id) for list_id in lists)
