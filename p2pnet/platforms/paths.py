"""Paths in URLs, and file names that come from elsewhere."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

_DRIVE = re.compile(r"/?([A-Za-z]:[/\\].*)", re.DOTALL)
_FORBIDDEN = re.compile(r'[<>:"|?*\x00-\x1f]|^(?=(con|prn|aux|nul|com\d|lpt\d) *(\.|$))', re.I)


def local_path(url: str) -> Path | None:
    """The path in a file:// URL of this machine, such as file:///C:/data on Windows; else None."""
    parts = urlsplit(url)
    is_local, path = parts.netloc in ("", "localhost"), unquote(parts.path)
    if sys.platform == "win32":
        if found := _DRIVE.fullmatch(path if is_local else unquote(parts.netloc) + path):
            is_local, path = True, found[1]
        elif Path(path).drive or "??" in path:
            return None  # a peer could name a server, to which Windows would send the user's login
    return Path(path) if parts.scheme == "file" and is_local and len(path) > 1 else None


def file_name(path: str) -> str:
    """The last part of a path, with "_" for what this system does not allow in a name."""
    if sys.platform == "win32":
        return _FORBIDDEN.sub("_", re.split(r"[/\\]", path.rstrip("/"))[-1])
    else:
        return Path(path).name


def has_separator(name: str) -> bool:
    """Whether a name is a path or a hub id, and so cannot be a network's."""
    return "/" in name or (sys.platform == "win32" and "\\" in name)


def is_checkpoint(model: str) -> bool:
    """Whether a model is named by a path or a hub id, rather than by its network."""
    return has_separator(model) or model.endswith(".gguf") or Path(model, "config.json").exists()
