"""Identifies the files that p2pnet has written into a data dir, to protect or purge them.

Some users choose their home or a project folder as the data dir. So a file counts as ours only if
its whole relative path is one that p2pnet writes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnet.errors import file_errors
from p2pnet.platforms.permissions import is_private, make_private

_ID = r"[0-9a-f]{32}"
# Paths relative to the data dir; see `datadir` and `p2pnet.hivemind.datadir`. Names that
# start with a dot are temporary files left by a killed node.
_OURS = re.compile(
    r"identity|owner|governor|authority|lock|control\.(path|sock)|way\d+\.sock"
    r"|(dashboard|chat)\.url|dashboard\.token"
    r"|peers(\.json)?|ports|records|hosts|today|traffic|charter|blob_owners"
    rf"|charter\.{_ID}|\.charter\.{_ID}\.\w+"
    r"|dataset_statuses|release(_log)?|standings|\.(dataset_statuses|release(_log)?|standings)\.\w+"
    r"|invitations(\.damaged)?|seat|swarm|\.(invitations|seat|swarm)\.\d+"
    r"|join\.json|\.join\.json\.\d+|\.?left_community(\.deleting)?(\.\d+)?"
    r"|events\.jsonl(\.1)?|capabilities\.(json|part)"
    r"|\.(peers|ports|records|hosts|today|traffic|blob_owners)\.\w+"
    r"|\.(control\.(path|sock)|dashboard\.url|owner|identity|charter)\.\w+"
    r"|tls/(grpc\.pem|\.grpc\.pem\.\w+|tmp\w{8})"
    r"|(blobs|downloads)/([0-9a-f]{64}|\.put-\w+)"
    r"|blobs/\.?[0-9a-f]{64}(\.dropped|-[0-9a-f]{64}-\d+\.delta(\.\d+)?)"
    rf"|(chats|suggestions)/\.?{_ID}\.json(\.\d+)?"
    rf"|examples/\.?{_ID}\.jsonl(\.\d+)?"
    rf"|withdrawals/\.?{_ID}(\.new)?(\.[0-9a-f]{{16}})?"
    rf"|exclusions/\.?{_ID}(\.\d+)?"
    rf"|prompts/\.?{_ID}(\.ran)?(\.\d+)?|pause|\.pause\.\d+"
    r"|guests/\.?link\.json(\.\d+)?"
    r"|licenses/\.?[0-9a-f]{16}\.txt(\.\d+)?"
    r"|tokens/\.?[0-9a-f]{64}"
    r"|(guards|replies)/([0-9a-f]{64}|\.[0-9a-f]{64}\.\d+)"
    r"|replies/\.?cleared(\.\d+)?"
    r"|tickets/([0-9a-f]{16}|\.[0-9a-f]{16}\.\d+)"
    rf"|(hosting|promised|services|runs)/({_ID}(\.\d)?|\.{_ID}(\.\d)?\.\d+)"
    rf"|datasets/({_ID}(\.dropped)?|\.{_ID}(\.dropped)?\.\d+)"
    rf"|keeper/{_ID}/\.?\d+"
    r"|gateway/(identity|lock|ports|\.ports\.\d+)"
)
_FOLDERS = (
    "tls", "blobs", "guards", "hosting", "datasets", "promised", "services", "tickets", "runs",
    "keeper", "gateway", "tokens", "downloads", "chats", "examples", "licenses", "replies",
    "guests", "suggestions", "prompts", "withdrawals", "exclusions",
)  # fmt: skip
_KEYS, _KEY_BYTES = ("identity", "owner", "governor", "authority"), 32
_IN_TEMPORARY = re.compile(r"p2pnet-\d+-[0-9a-f]{16}")


def find_owned_files(data_dir: Path) -> list[Path]:
    """Lists p2pnet's files in a data dir, and sockets elsewhere that a killed node left behind.

    Empty if the directory contains no p2pnet key, because then it is not a data dir.
    """
    keys = [data_dir / name for name in _KEYS if (data_dir / name).is_file()]
    if not any(key.stat().st_size == _KEY_BYTES for key in keys):
        return []
    paths = [*_entries(data_dir)]
    for name in _FOLDERS:
        inside = [*_entries(data_dir / name)]
        paths += inside
        if name == "keeper":
            paths += [path for folder in inside for path in _entries(folder)]
    found = [path for path in paths if _OURS.fullmatch(path.relative_to(data_dir).as_posix())]
    with suppress(OSError, ValueError):
        socket = Path(os.fsdecode((data_dir / "control.path").read_bytes()))
        if _IN_TEMPORARY.fullmatch(socket.parent.name):
            found += [path for path in _entries(socket.parent) if path.is_socket()]
    return [path for path in found if not path.is_dir()]


def is_dedicated(data_dir: Path) -> bool:
    """Whether a directory has nothing but p2pnet's files and folders."""
    names = {path.name for path in _entries(data_dir)} - {*_FOLDERS, "config.toml"}
    return all(map(_OURS.fullmatch, names))


def protect_files(data_dir: Path) -> None:
    """Makes p2pnet's files private in a directory that is not, as earlier versions did not.

    A key is left alone: if others could read it, loading it tells the user so.
    """
    inside = [path for path in find_owned_files(data_dir) if path.is_relative_to(data_dir)]
    for name in {path.relative_to(data_dir).parts[0] for path in inside} - {*_KEYS}:
        with suppress(OSError):  # the file system has no permissions
            if not is_private(data_dir / name):
                make_private(data_dir / name)


def delete(data_dir: Path, files: list[Path]) -> None:
    """Deletes the files, and then the folders that have become empty.

    Raises:
        ResourceError: a file cannot be deleted.
    """
    for path in files:
        with file_errors(f"{path} cannot be deleted"):
            path.unlink(missing_ok=True)
    folders = dict.fromkeys(path.parent for path in files)
    ours = [data_dir / name for name in _FOLDERS]
    for folder in (*folders, *ours, data_dir):
        with suppress(OSError):  # it contains other files, or is the user's symlink
            folder.rmdir()


def _entries(folder: Path) -> Iterator[Path]:
    with suppress(OSError):  # it does not exist, or is a file
        yield from sorted(folder.iterdir())
