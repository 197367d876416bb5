"""Tickets: a network's owner lets a peer use it for a time, without a word in its log. Pure.

Whoever has one shows it when it proves its keys (`p2pnet.net.rpc.authentication`), and a ticket is
for whoever holds one of these. To revoke it takes a word in the log (`Access.revoked`).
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

    owner: bytes  # public key of who has signed it
    network_id: str
    peer_id: str
    uses: tuple[str, ...]
    until_ms: int
    issued_at_ms: int = 0  # 0: not known


def new_ticket(
    owner: KeyPair,
    network_id: str,
    peer_id: str,
    uses: Collection[str],
    until_ms: int,
    issued_at_ms: int = 0,
) -> common_pb2.Signed:
    """Lets a peer use a network until then.

    Raises:
        SpecError: there are no such uses.
        MalformedError: this is no peer id.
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
    """Opens a ticket; whether its signer owns the network is for the caller to check.

    Raises:
        MalformedError: it is none.
        ForgedError: its signature is invalid.
    """
    body = parse_canonical(session_pb2.Ticket, signed.payload, TICKET_BYTES_MAX)
    keys.verify(keys.TICKET, signed)
    if not body.uses or not 0 <= body.until_ms <= UNTIL_MS_MAX:
        raise MalformedError("a ticket is for nothing, or for ever")
    uses, until_ms, at_ms = tuple(body.uses), body.until_ms, body.issued_at_ms
    return Ticket(signed.public_key, body.network_id, body.peer_id, uses, until_ms, at_ms)


@lru_cache(maxsize=_REMEMBERED)
def _opened(signed: bytes) -> Ticket | None:
    """A ticket as a caller shows it again and again; None: it does not count."""
    try:
        return open_ticket(common_pb2.Signed.FromString(signed))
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
    """What tickets let a caller do with a network: the peer id that each use is for.

    Args:
        tickets: as it has shown them, serialised.
        owner: the network's, a public key.
        proven: the caller's peer ids.
        revoked: see `Access`.
    """
    until = dict(revoked)
    opened = [ticket for it in tickets if (ticket := _opened(it)) is not None]
    return {
        use: ticket.peer_id
        for ticket in opened
        if (ticket.network_id, ticket.owner) == (network_id, owner)
        and ticket.peer_id in proven
        and wall_ms < ticket.until_ms
        and ticket.issued_at_ms > until.get(ticket.peer_id, -1)
        for use in ticket.uses
    }
