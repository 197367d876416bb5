"""Reads users' files, with a one-sentence error for each failure."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, UsageError


@contextmanager
def read_errors(path: Path) -> Iterator[None]:
    """Converts errors in opening, reading and decoding a file to UsageError."""
    try:
        yield
    except FileNotFoundError:
        raise UsageError(f"there is no file {path}") from None
    except IsADirectoryError:
        raise UsageError(f"{path} cannot be read: it is a directory, give a file in it") from None
    except (OSError, MalformedError) as error:
        why = getattr(error, "strerror", None) or error
        raise UsageError(f"{path} cannot be read: {why}") from None


def read_text(path: Path, bytes_max: int) -> str:
    """Reads a text file, with Unix line endings on every platform; raises UsageError."""
    with read_errors(path):
        if (size_bytes := path.stat().st_size) > bytes_max:
            raise UsageError(f"{path} has {size_bytes} bytes, the limit is {bytes_max}")
        return decode_text(path.read_bytes()).replace("\r\n", "\n").replace("\r", "\n")
