"""Stores the tickets that networks' owners have issued to this user, in the data directory.

Every connection to a peer presents them; see `p2pnet.log.tickets`.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from p2pnet.base.datadir import write_private
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import LocalError, NewerError, RemoteError, UsageError
from p2pnet.log.tickets import Ticket, open_ticket
from p2pnet.net import identity
from p2pnet.net.rpc.authentication import TICKETS_MAX
from p2pnet.v1 import common_pb2

FOLDER = "tickets"


def as_text(signed: common_pb2.Signed) -> str:
    """Encodes a ticket as one line of text."""
    return base64.b64encode(signed.SerializeToString(deterministic=True)).decode()


def read(text: str) -> tuple[bytes, Ticket]:
    """Parses and verifies a ticket; raises UsageError."""
    try:
        data = base64.b64decode("".join(text.split()), validate=True)
        return data, open_ticket(common_pb2.Signed.FromString(data))
    except NewerError as error:
        raise UsageError(str(error)) from None
    except (ValueError, DecodeError, RemoteError):
        raise UsageError(
            "this is not a ticket: use the line that `p2pnet ticket issue` prints"
        ) from None


def kept(data_dir: Path, wall_ms: int) -> dict[bytes, Ticket]:
    """Returns the valid tickets, and deletes expired ones."""
    found = {}
    for path in sorted((data_dir / FOLDER).glob("[!.]*")):  # dotfiles are still being written
        try:
            data, ticket = read(path.read_text())
        except (UsageError, OSError, ValueError):
            continue
        if ticket.until_ms > wall_ms:
            found[data] = ticket
        else:
            path.unlink(missing_ok=True)
    return found


def own_keys(data_dir: Path) -> list[KeyPair]:
    """The keys that clients authenticate with: the user's and the node's, if they can be read."""
    found = []
    for name in ("owner", "identity"):
        with suppress(LocalError, OSError):
            found.append(identity.load(data_dir / name))
    return found


def keep(data_dir: Path, text: str, wall_ms: int) -> Ticket:
    """Installs a ticket. Raises UsageError if it is expired or another peer's, or one too many."""
    data, ticket = read(text)
    if ticket.peer_id not in (key.peer_id for key in own_keys(data_dir)):
        raise UsageError(
            f"this ticket is for {ticket.peer_id}, which is not the node of {data_dir}: choose its "
            "--data-dir"
        )
    if ticket.until_ms <= wall_ms:
        raise UsageError("this ticket has expired: ask the network's owner for another")
    others = kept(data_dir, wall_ms)
    if data not in others and len(others) >= TICKETS_MAX:
        raise UsageError(
            f"{data_dir / FOLDER} has {len(others)} tickets already, the most that can be used: "
            "delete one that you no longer need"
        )
    write_private(data_dir / FOLDER / sha256(data).hex()[:16], text.strip().encode() + b"\n")
    return ticket
