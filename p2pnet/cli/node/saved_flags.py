"""The flags that `join` saves in the data dir, so that a plain `join` runs the node as before.

They select its name, its swarm, whom it serves and its resource limits. Flags that open endpoints
or lift limits (--api, --dashboard, --dedicated), and output flags, apply to one run only.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path

from p2pnet.base.datadir import is_newer, read_whole, write_whole
from p2pnet.errors import NewerError, ResourceError, file_errors
from p2pnet.platforms.permissions import why_inaccessible
from p2pnet.platforms.terminal import command_line

FLAGS_FILE = "join.json"
LEFT = "left_community"  # an empty file: the community in the flags has been left
FLAGS_BYTES_MAX = 1 << 20
ALL = "all"
SAVED_KEYS = (
    "config", "bootstrap", "kad-protocol", "listen", "announce", "grpc-port", "no-lan",
    "no-port-mapping", "service", "members", "credential", "state", "memory", "cpus", "threads",
    "disk", "bandwidth-up", "bandwidth-down", "relay", "hours", "device", "name",
    "community", "monthly-traffic", "public",
)  # fmt: skip

Flags = Mapping[str, object]  # by key; True, a string or a list of strings, as in config.toml


def read(data_dir: Path) -> Flags:
    """Returns the flags of the last run in a data dir.

    Raises:
        ResourceError: they are unreadable. A node must not start without its restrictions.
    """
    path = data_dir / FLAGS_FILE
    try:
        if not path.is_file():
            return {}
    except OSError:  # the data dir is unusable, which the node reports
        return {}
    try:
        data = read_whole(path, FLAGS_BYTES_MAX) or b""
    except ResourceError as error:
        raise ResourceError(why_inaccessible(data_dir) or str(error)) from None
    if is_newer(data):
        raise ResourceError(str(NewerError(str(path))))
    try:
        flags = json.loads(data)
    except (ValueError, RecursionError):
        flags = None
    if not isinstance(flags, dict) or not all(
        key in SAVED_KEYS and _is_value(flags[key]) for key in flags
    ):
        raise ResourceError(
            f"{path}, with the flags of the last run, is damaged or of a newer p2pnet: give them "
            f"again, together with --forget {ALL}"
        )
    return flags


def write(data_dir: Path, flags: Flags) -> None:
    """Replaces the saved flags; raises ResourceError."""
    path, data = data_dir / FLAGS_FILE, json.dumps(flags, indent=2).encode() + b"\n"
    if (flags or path.exists()) and read_whole(path, FLAGS_BYTES_MAX) != data:
        write_whole(path, data)


def has_left(data_dir: Path) -> bool:
    """Whether `p2pnet community leave` has run since the node last started."""
    return os.path.exists(data_dir / LEFT)


def forget_leaving(data_dir: Path) -> None:
    """Lets a plain `join` start the node again; raises ResourceError."""
    with file_errors(f"{data_dir / LEFT} cannot be deleted"):
        (data_dir / LEFT).unlink(missing_ok=True)


def texts_of(value: object) -> list[str]:
    """Returns a flag's values as a list, whether or not it is repeatable."""
    return [str(text) for text in (value if isinstance(value, list) else [value])]


def as_typed(flags: Flags) -> str:
    """Formats flags as a command line."""
    words = []
    for key, value in flags.items():
        for text in texts_of(value):
            words += [f"--{key}"] if value is True else [f"--{key}", text]
    return command_line(*words)


def _is_value(value: object) -> bool:
    several = value if isinstance(value, list) else [value]
    return value is True or all(isinstance(text, str) for text in several)
