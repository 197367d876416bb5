"""The names under which peers want to be credited. Sans-I/O.

A name is a signed list (`p2pnet.records.service`) whose only governor is the peer. So it is stored
and found like any other list, and the newest version wins. Only the peer can set its name, but
names need not be unique.
"""

from __future__ import annotations

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.errors import MalformedError, UsageError, reraised
from p2pnet.records import service
from p2pnet.v1.records_pb2 import ServiceManifest, SignedService


def list_id(peer_id: str) -> str:
    """The id of the list that contains a peer's name."""
    return service.service_id_of(service.CHOSEN_NAME, 1, [keys.public_key_of(peer_id)])


def choose(peer: KeyPair, name: str, now_ms: int) -> SignedService:
    """Signs a peer's name; "" opts out of the credits. Raises UsageError for an invalid name."""
    manifest = ServiceManifest(
        name=service.CHOSEN_NAME, version=now_ms, threshold=1, governors=[peer.public_key],
        issued_at_ms=now_ms, says=name,
    )  # fmt: skip
    with reraised(MalformedError, as_=UsageError):
        service.check_manifest(manifest)
    payload = manifest.SerializeToString(deterministic=True)
    return SignedService(payload=payload, signatures=[service.sign(payload, peer)])
