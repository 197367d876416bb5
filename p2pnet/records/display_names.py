"""The names by which peers want to be credited. Pure.

Each is a signed list (`p2pnet.records.service`) of which the peer is the only governor: so it is
kept and found as all lists are, and the newest counts. Nobody else can say it, but two may say the
same.
"""

from __future__ import annotations

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.errors import MalformedError, UsageError
from p2pnet.records import service
from p2pnet.v1.records_pb2 import ServiceManifest, SignedService


def list_id(peer_id: str) -> str:
    """Where the name of a peer is found."""
    return service.service_id_of(service.CHOSEN_NAME, 1, [keys.public_key_of(peer_id)])


def choose(peer: KeyPair, name: str, now_ms: int) -> SignedService:
    """The peer's word; "": it wants to be left out. Raises UsageError for an invalid name."""
    manifest = ServiceManifest(
        name=service.CHOSEN_NAME, version=now_ms, threshold=1, governors=[peer.public_key],
        issued_at_ms=now_ms, says=name,
    )  # fmt: skip
    try:
        service.check_manifest(manifest)
    except MalformedError as error:
        raise UsageError(str(error)) from None
    payload = manifest.SerializeToString(deterministic=True)
    return SignedService(payload=payload, signatures=[service.sign(payload, peer)])
