"""Keeps a governor's bans and revoked invitations, and repeats them to the trusted nodes.

Each is a signed file in the data dir's folder `exclusions`. Repeating one changes nothing, and the
newest decision about a machine wins, so only a trusted node that has lost one is affected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from p2pnet.base import keys
from p2pnet.base.datadir import write_private
from p2pnet.base.keys import KeyPair, parse_canonical, sha256
from p2pnet.base.tasks import Calls, call_each
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, P2PNetError
from p2pnet.records.policy import Policy
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.invitations_pb2 import Exclusion, InvitationsRequest, SignedExclusions

logger = logging.getLogger(__name__)

REPEAT_EVERY_S = 30.0
REPEAT_TIMEOUT_S = 10.0
_FOLDER = "exclusions"
_BYTES_MAX = 1024
_FORMAT = MessageFormat(Signed, b"excl", version=1, bytes_max=2 * _BYTES_MAX)


def open_exclusion(signed: Signed) -> Exclusion:
    """Parses and verifies one. Raises ForgedError or MalformedError."""
    exclusion = parse_canonical(Exclusion, signed.payload, _BYTES_MAX)
    keys.verify(keys.EXCLUSION, signed)
    return exclusion


def save_exclusion(data_dir: Path, governor: KeyPair, exclusion: Exclusion) -> None:
    """Replaces any earlier one about the same machine. A failure is only logged."""
    signed = governor.sign(keys.EXCLUSION, exclusion.SerializeToString(deterministic=True))
    subject = exclusion.community + (exclusion.ban.machine or exclusion.revoked)
    try:
        write_private(
            data_dir / _FOLDER / sha256(subject.encode())[:16].hex(), _FORMAT.seal(signed)
        )
    except LocalError as error:
        logger.warning("only the trusted nodes remember this, since %s", error)


async def repeat_exclusions(data_dir: Path, peers: Calls, policy: Callable[[], Policy]) -> None:
    """Sends the saved ones periodically, until cancelled."""
    damaged: set[Path] = set()
    while True:
        await asyncio.sleep(REPEAT_EVERY_S)
        community = policy()
        if saved := await asyncio.to_thread(_read, data_dir, community.community_id, damaged):
            request = InvitationsRequest(repeat=SignedExclusions(exclusions=saved))
            await call_each(peers, community.trusted, request, REPEAT_TIMEOUT_S)


def _read(data_dir: Path, community_id: str, damaged: set[Path]) -> list[Signed]:
    found = []
    for path in sorted((data_dir / _FOLDER).glob("[0-9a-f]*")):
        try:
            signed = _FORMAT.read(path)
            if signed is not None and open_exclusion(signed).community == community_id:
                found.append(signed)
        except P2PNetError as error:
            if path not in damaged:
                logger.warning("only the trusted nodes know the decision in %s: %s", path, error)
            damaged.add(path)
    return found
