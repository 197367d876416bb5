"""Observed addresses: a trusted node's signed statement of the IP group that a peer called from.

A member record's addresses prove nothing, and neither does an address that was dialled: it may be
anybody's relay. So a volunteer calls a trusted node, and shows the answer to the orchestrator, who
may itself be behind NAT. Sans-I/O.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Container

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_canonical
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.net.multiaddr import VIA
from p2pnet.v1 import common_pb2, orchestrator_pb2

CHALLENGE_BYTES = 16
INDIRECT = f"{VIA}relays"  # the group of all callers that are relayed, called back or hole-punched
_PAYLOAD_BYTES_MAX = 256


def group_of_caller(peer_id: str, observed: str) -> str:
    """The IP group of a caller, given `Caller.ip_group`.

    A peer that connects directly over loopback is a group of its own. A private address is not
    divided in that way, since it may be a proxy's, which hides all its callers.
    """
    if observed.startswith(VIA):  # else any relay's subnet could be borrowed, and then quarantined
        return INDIRECT
    try:
        is_local = ipaddress.ip_address(observed).is_loopback
    except ValueError:  # a subnet
        is_local = False
    return peer_id if is_local else observed or "unknown"


def sign_observed_address(
    key: KeyPair, peer_id: str, observed: str, challenge: bytes
) -> common_pb2.Signed:
    """States where a caller was seen. Raises MalformedError for an invalid challenge."""
    if len(challenge) != CHALLENGE_BYTES:
        raise MalformedError(f"the challenge must have {CHALLENGE_BYTES} bytes")
    body = orchestrator_pb2.ObservedAddress(
        peer_id=peer_id, ip_group=group_of_caller(peer_id, observed), challenge=challenge
    )
    return key.sign(keys.OBSERVED_ADDRESS, body.SerializeToString(deterministic=True))


def open_observed_address(
    signed: common_pb2.Signed, peer_id: str, challenge: bytes, trusted: Container[str]
) -> str:
    """Returns the IP group in which a trusted node has seen a peer.

    Raises:
        MalformedError, ForgedError: it is invalid, old, or about another peer.
    """
    signer = keys.verify(keys.OBSERVED_ADDRESS, signed)
    body = parse_canonical(orchestrator_pb2.ObservedAddress, signed.payload, _PAYLOAD_BYTES_MAX)
    if signer not in trusted or (body.peer_id, body.challenge) != (peer_id, challenge):
        raise ForgedError("no trusted node has confirmed its address")
    return body.ip_group
