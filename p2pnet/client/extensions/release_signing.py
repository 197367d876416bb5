"""What the governance feature adds to `AsyncNetwork.export`: signing an exported release."""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Self

from p2pnet.client.session import Session

SIGNATURE_FILE = "model.sig"  # the signature's name inside an exported directory


def signature_path(path: Path) -> Path:
    """Returns the path of the signature for an exported file or directory."""
    return path / SIGNATURE_FILE if path.is_dir() else path.with_name(f"{path.name}.sig")


class ReleaseSigner(ABC):
    """Signs exported files with a charter's release key."""

    @classmethod
    @abstractmethod
    async def load(cls, session: Session, charter_id: str, key_file: Path) -> Self:
        """Reads the private key from a PEM file, and checks it against the charter's public key.

        Raises:
            NotFoundError: the charter has no release key.
            UsageError: the file holds another key, or cannot be read.
        """

    @abstractmethod
    def sign(self, path: Path) -> None:
        """Signs a file, or all files in a directory, and writes the result to `signature_path`."""
