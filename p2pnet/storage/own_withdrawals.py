"""The withdrawals that this node's user has signed, in the data dir's folder `withdrawals`.

A statement is saved before it is sent. Its file's name ends in `.new` until a trusted node has
accepted it.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import NamedTuple

from p2pnet.base.datadir import create_private
from p2pnet.base.keys import sha256
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import P2PNetError, file_errors
from p2pnet.records.withdrawal_statements import WITHDRAWAL_BYTES_MAX, Statement, open_statement
from p2pnet.v1.common_pb2 import Signed

logger = logging.getLogger(__name__)

_FORMAT = MessageFormat(Signed, b"wdrl", version=1, bytes_max=WITHDRAWAL_BYTES_MAX + 1024)
_NEW = ".new"


class SavedStatement(NamedTuple):
    """A statement, and whether a trusted node has accepted it."""

    statement: Statement
    is_accepted: bool


class OwnWithdrawals:
    """Commands and the node use the folder at once. The methods raise ResourceError."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir / "withdrawals"
        self._opened: dict[Path, Statement | None] = {}  # a file never changes

    def add(self, statement: Statement) -> None:
        """Saves a statement that is about to be sent."""
        self._write(self._path_of(statement, _NEW), statement)

    def mark_accepted(self, statement: Statement) -> None:
        """Keeps a statement for good."""
        self._write(self._path_of(statement), statement)
        self.discard(statement)

    def discard(self, statement: Statement) -> None:
        """Deletes a statement, unless it was accepted."""
        path = self._path_of(statement, _NEW)
        with file_errors(f"{path} cannot be deleted"):
            path.unlink(missing_ok=True)

    def read(self, community_id: str) -> list[SavedStatement]:
        """The statements for a community, oldest first. A damaged file is only logged."""
        with file_errors(f"{self._folder} cannot be read"):
            paths = sorted(self._folder.glob("[0-9a-f]*"))
        found = [
            SavedStatement(statement, path.suffix != _NEW)
            for path in paths
            if (statement := self._open(path)) and statement.community_id == community_id
        ]
        return sorted(found, key=lambda each: each.statement.signed_at_ms)

    def _open(self, path: Path) -> Statement | None:
        if path not in self._opened:
            try:
                if (signed := _FORMAT.read(path)) is None:
                    return None  # another process has just deleted it
                self._opened[path] = open_statement(signed)
            except P2PNetError as error:
                self._opened[path] = None
                logger.warning("only the trusted nodes know the withdrawal in %s: %s", path, error)
        return self._opened[path]

    def _path_of(self, statement: Statement, suffix: str = "") -> Path:
        return self._folder / (sha256(statement.signed.payload)[:16].hex() + suffix)

    def _write(self, path: Path, statement: Statement) -> None:
        with file_errors(f"the withdrawal cannot be saved in {self._folder}"):
            self._folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder.mkdir(mode=0o700, exist_ok=True)
            create_private(path, _FORMAT.seal(statement.signed))
