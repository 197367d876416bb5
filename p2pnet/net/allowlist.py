"""The allowlist of a closed swarm, read from a file that may change while the node runs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from p2pnet.base.keys import is_peer_id
from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, UsageError

logger = logging.getLogger(__name__)

Admits = Callable[[str], bool]  # whether a peer id may connect
# Given a peer id and its credentials, returns why the peer may not connect, or "" if it may.
Refuses = Callable[[str, Sequence[bytes]], str]

_STRIPPED = " \t\r\n\u00a0\"',[]"  # whitespace, and the punctuation of JSON and YAML lists
ALLOWLIST_BYTES_MAX = 8 << 20  # 100,000 members with comments


class MembershipCheck(Protocol):
    """A step of the handshake in which both sides show that they belong to a private swarm or
    community.
    """

    def own_membership(self) -> bytes:
        """What this node shows; empty if anybody may connect. Raises UnreachableError."""

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        """Why a peer may not connect, or "". Raises UnreachableError if that is not known yet."""

    def refused_by(self, peer_id: str, why: str) -> None:
        """Notes that a peer has refused this node."""


def admit_all(peer_id: str) -> bool:
    """Admits every peer: a public swarm."""
    return True


class Allowlist:
    """A file with one peer id or multiaddr per line; `#` starts a comment.

    The file is reloaded whenever it changes. Thread-safe.
    """

    def __init__(self, path: Path) -> None:
        """Raises UsageError if the file cannot be used."""
        self._path = path
        self._seen = self._state()
        self._peers = self._read()

    def admits(self, peer_id: str) -> bool:
        try:
            if (now := self._state()) != self._seen:
                self._seen = now  # set first, so that an invalid file is reported only once
                self._peers = self._read()
        except UsageError as error:
            logger.warning("%s; the previous list stays in force", error)
        return peer_id in self._peers

    def _state(self) -> tuple[int, int, int]:
        try:
            found = self._path.stat()
        except OSError:
            return (0, 0, 0)
        return found.st_ino, found.st_size, found.st_mtime_ns

    def _read(self) -> frozenset[str]:
        try:
            with self._path.open("rb") as file:
                text = decode_text(file.read(ALLOWLIST_BYTES_MAX + 1))
        except OSError as error:
            raise UsageError(f"cannot read the members in {self._path}: {error.strerror}") from None
        except MalformedError as error:
            raise UsageError(f"{self._path}: {error}") from None
        if len(text) > ALLOWLIST_BYTES_MAX:
            raise UsageError(f"{self._path} is larger than {ALLOWLIST_BYTES_MAX >> 20} MiB")
        peers = set()
        for number, line in enumerate(text.splitlines(), start=1):
            entry = line.partition("#")[0].strip(_STRIPPED)
            if peer_id := entry.rpartition("/p2p/")[2]:
                if not is_peer_id(peer_id):
                    raise UsageError(
                        f"{self._path}, line {number}: {peer_id[:80]!r} is not a peer id, as "
                        "`p2pnet join` prints it"
                    )
                peers.add(peer_id)
        if not peers:  # for example after a failed export
            raise UsageError(f"{self._path} lists no peer, so nobody could connect")
        return frozenset(peers)
