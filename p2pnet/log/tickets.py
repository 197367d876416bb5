"""Tickets: signed, expiring permissions that an owner grants a peer without a log entry.

A caller presents its tickets when it authenticates (`p2pnet.net.rpc.authentication`). A ticket is
valid only for the holder of the key that it names. Revoking one does take a log entry
(`Access.revoked`).

Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_canonical
from p2pnet.errors import MalformedError, RemoteError, SpecError
from p2pnet.records.access import USES
from p2pnet.v1 import common_pb2, session_pb2

TICKET_BYTES_MAX = 256
UNTIL_MS_MAX = 253_402_300_799_000  # the end of the year 9999
_REMEMBERED = 4096


@dataclass(frozen=True, slots=True)
class Ticket:
    """A ticket whose signature is valid."""

    owner: bytes  # the signer's public key
    network_id: str
    peer_id: str
    uses: tuple[str, ...]
    until_ms: int
    issued_at_ms: int = 0  # 0: unknown


def new_ticket(
    owner: KeyPair,
    network_id: str,
    peer_id: str,
    uses: Collection[str],
    until_ms: int,
    issued_at_ms: int = 0,
) -> common_pb2.Signed:
    """Signs a ticket that lets a peer use a network until `until_ms`.

    Raises:
        SpecError: a use is unknown, or none is given.
        MalformedError: the peer id is invalid.
    """
    unknown = [use for use in uses if use not in USES]
    if unknown or not uses:
        raise SpecError(f"a ticket is for {', '.join(USES)}, not {', '.join(unknown) or 'nothing'}")
    keys.public_key_of(peer_id)
    body = session_pb2.Ticket(
        network_id=network_id,
        peer_id=peer_id,
        uses=sorted(set(uses)),
        until_ms=until_ms,
        issued_at_ms=issued_at_ms,
    )
    return owner.sign(keys.TICKET, body.SerializeToString(deterministic=True))


def open_ticket(signed: common_pb2.Signed) -> Ticket:
    """Parses a ticket and verifies its signature, but not that the signer is the owner.

    Raises:
        MalformedError: not a ticket.
        ForgedError: its signature is invalid.
    """
    body = parse_canonical(session_pb2.Ticket, signed.payload, TICKET_BYTES_MAX)
    keys.verify(keys.TICKET, signed)
    if not body.uses or not 0 <= body.until_ms <= UNTIL_MS_MAX:
        raise MalformedError("a ticket has no uses, or an invalid expiry time")
    uses, until_ms, at_ms = tuple(body.uses), body.until_ms, body.issued_at_ms
    return Ticket(signed.public_key, body.network_id, body.peer_id, uses, until_ms, at_ms)


@lru_cache(maxsize=_REMEMBERED)
def _opened(signed: bytes) -> Ticket | None:
    """Opens a ticket, cached because callers present it with every request; None if invalid."""
    try:
        return open_ticket(keys.parse_message(common_pb2.Signed, signed))
    except RemoteError:
        return None


def ticket_grants(
    tickets: Sequence[bytes],
    network_id: str,
    owner: bytes,
    proven: Sequence[str],
    wall_ms: int,
    revoked: Sequence[tuple[str, int]] = (),
) -> Mapping[str, str]:
    """Maps each use that a caller's tickets permit to the peer id that the ticket names.

    Args:
        tickets: as the caller presented them, serialized.
        owner: the public key of the network's owner.
        proven: the caller's authenticated peer ids.
        revoked: see `Access`.
    """
    until = dict(revoked)
    opened = [ticket for data in tickets if (ticket := _opened(data)) is not None]
    return {
        use: ticket.peer_id
        for ticket in opened
        if (ticket.network_id, ticket.owner) == (network_id, owner)
        and ticket.peer_id in proven
        and wall_ms < ticket.until_ms
        and ticket.issued_at_ms > until.get(ticket.peer_id, -1)
        for use in ticket.uses
    }
