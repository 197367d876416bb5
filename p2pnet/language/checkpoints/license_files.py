"""Finds and reads the licence, notice and use policy that come with a checkpoint."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from pathlib import Path

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError

logger = logging.getLogger(__name__)

LICENSE_FILES_MAX = 8
LICENSE_BYTES_MAX = 256 << 10  # of each
# Exports create files of these names, which peers supply: none may be a path, code or a config.
_NAME = re.compile(
    r"([\w-]{1,40}[_-])?(licen[cs]es?|copying|notices?|use[_-]policy|terms[_-]of[_-]use)"
    r"([ _-][\w-]{1,40}(\.\d)?)?(\.txt|\.md|\.rst)?",
    re.ASCII | re.IGNORECASE,
)


def license_file_names(names: Iterable[str]) -> list[str]:
    """Those of these names that are usual for such files, sorted."""
    return sorted(filter(_NAME.fullmatch, names))


def read_license_files(folder: Path, prefix: str = "") -> dict[str, str]:
    """Reads those whose names follow a prefix, and warns of any that cannot be kept."""
    names = (path.name for path in folder.glob("*") if path.name.startswith(prefix))
    found: dict[str, str] = {}
    for name in license_file_names(name.removeprefix(prefix) for name in names):
        path = folder / f"{prefix}{name}"
        try:
            if len(found) == LICENSE_FILES_MAX:
                why = f"there are more than {LICENSE_FILES_MAX} such files"
            elif path.stat().st_size > LICENSE_BYTES_MAX:
                why = f"it is larger than {LICENSE_BYTES_MAX >> 10} KiB"
            else:
                found[name] = decode_text(path.read_bytes())
                continue
        except (OSError, MalformedError) as error:
            why = str(error)
        logger.warning("%s is not kept with the model (%s): pass it on yourself", path, why)
    return found
