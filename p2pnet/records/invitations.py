"""Invitations: a governor's signed offer of a number of seats in a community. Sans-I/O.

An invitation has a key pair of its own, which follows from the secret in its link. A machine claims
a seat by signing its peer id with that key. So the secret is never sent or stored, and the proof is
useless to any other machine.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_message, sha256
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.records.manifest import TRUSTED_MAX, check_name
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.invitations_pb2 import InvitationTerms

SEATS_MAX = 1000  # of one invitation
_INVITATION_BYTES_MAX = 1024
_EXPIRY_MS_MAX = 2**47  # a later date cannot be printed
_SEAT_PREFIX = "seat:"  # no IP group begins with it


@dataclass(frozen=True, slots=True)
class Invitation:
    """An invitation whose signature is valid. Whether its signer is a governor is not checked."""

    invitation_id: str
    signer: str
    terms: InvitationTerms
    signed: Signed

    @property
    def name(self) -> str:
        """The name that its governor gave it, or else its id."""
        return self.terms.name or self.invitation_id


def invitation_key(secret: str) -> KeyPair:
    """The key pair of the invitation whose link has this secret."""
    return KeyPair.from_seed(sha256(keys.INVITATION + secret.encode()))


def sign_invitation(governor: KeyPair, terms: InvitationTerms) -> Invitation:
    """Signs an invitation. Raises MalformedError if a value is out of range."""
    payload = terms.SerializeToString(deterministic=True)
    return open_invitation(governor.sign(keys.INVITATION, payload))


def open_invitation(signed: Signed) -> Invitation:
    """Parses and verifies an invitation. Raises ForgedError, MalformedError."""
    signer = keys.verify(keys.INVITATION, signed)
    # Unknown fields are allowed, so that a newer version's invitation does not stop replication.
    terms = parse_message(InvitationTerms, signed.payload)
    if terms.name:
        check_name("group's", terms.name)
    if not 1 <= terms.seats <= SEATS_MAX:
        raise MalformedError(f"an invitation is for 1 to {SEATS_MAX} machines")
    if terms.for_members and terms.registered:
        raise MalformedError("an invitation for all members cannot vouch for them")
    if not 1 <= len(terms.trusted) <= TRUSTED_MAX:
        raise MalformedError(f"an invitation names 1 to {TRUSTED_MAX} trusted nodes")
    if not 0 < terms.expires_at_ms < _EXPIRY_MS_MAX:
        raise MalformedError("an invitation has an invalid expiry")
    if len(signed.payload) > _INVITATION_BYTES_MAX:
        raise MalformedError("an invitation is too large")
    return Invitation(_id_of(terms.public_key), signer, terms, signed)


def sign_proof(secret: str, peer_id: str) -> Signed:
    """Proves that the owner of a machine knows an invitation's secret."""
    return invitation_key(secret).sign(keys.SEAT_PROOF, peer_id.encode())


def open_proof(proof: Signed, peer_id: str) -> str:
    """Returns the id of the invitation that a machine has. Raises ForgedError, MalformedError."""
    keys.verify(keys.SEAT_PROOF, proof)
    if proof.payload != peer_id.encode():
        raise ForgedError("the proof of an invitation belongs to another machine")
    return _id_of(proof.public_key)


def seat_group(invitation_id: str, peer_id: str) -> str:
    """The name of a machine's seat in the standings, where it takes the place of an IP group."""
    return f"{_SEAT_PREFIX}{invitation_id}:{sha256(peer_id.encode())[:12].hex()}"


def invitation_in(group: str) -> str:
    """The id of the invitation to which a `seat_group` belongs; "" for an IP group."""
    return group.split(":")[1] if group.startswith(_SEAT_PREFIX) else ""


def _id_of(public_key: bytes) -> str:
    return sha256(public_key)[:16].hex()
