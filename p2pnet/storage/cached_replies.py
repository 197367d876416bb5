"""Empties the folder in which a user's comparisons cache replies, which may repeat withdrawn data.

Its file `cleared` has the time of the last withdrawal for which that was done.
"""

from __future__ import annotations

from pathlib import Path

from p2pnet.base.datadir import write_private
from p2pnet.errors import file_errors

_CLEARED = "cleared"


def cleared_for_ms(folder: Path) -> int:
    """0 if the folder has never been emptied."""
    try:
        return int((folder / _CLEARED).read_bytes())
    except (OSError, ValueError):
        return 0


def clear_replies(folder: Path, withdrawn_at_ms: int) -> None:
    """Does nothing for a withdrawal that it has seen. Raises ResourceError."""
    if withdrawn_at_ms <= cleared_for_ms(folder):
        return
    with file_errors(f"the cached replies in {folder} cannot be deleted"):
        for path in folder.iterdir():
            path.unlink(missing_ok=True)
    write_private(folder / _CLEARED, b"%d" % withdrawn_at_ms)
