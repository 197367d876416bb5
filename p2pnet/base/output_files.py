"""The rule for every file that a user names as an output.

An input is never replaced, and another existing file only on request.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from p2pnet.errors import UsageError


def check_output(path: Path, *, overwrite: bool, inputs: Iterable[Path] = ()) -> None:
    """Raises UsageError unless the file may be written. Call it before the work begins.

    Args:
        overwrite: the user has asked to replace an existing file.
        inputs: the files and folders that the command reads.
    """
    if not os.path.exists(path):
        return
    places = (path, *path.resolve().parents)
    if any(is_same_file(place, each) for each in inputs for place in places):
        raise UsageError(f"{path} is the input, or a part of it: choose another output")
    if not overwrite:
        raise UsageError(
            f"{path} exists already: choose another name, or replace it with --overwrite (in "
            "Python, overwrite=True)"
        )


def is_same_file(first: Path, second: Path) -> bool:
    """Whether both exist and are one file, also through links or in another spelling."""
    return os.path.exists(first) and os.path.exists(second) and first.samefile(second)
