"""The file `pause`, by which a pause that the node's owner has asked for outlasts a restart.

It has {"since", "for_s"}: the start in seconds since 1970, and the length or null.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Callable
from pathlib import Path

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.errors import LocalError, ResourceError, file_errors

logger = logging.getLogger(__name__)

_FILE_BYTES_MAX = 4096


class SavedPause:
    """Reads and writes that file. A full or broken disk must not keep a node from pausing."""

    def __init__(self, file: Path, wall_s: Callable[[], float] = time.time) -> None:
        self._file, self._wall_s = file, wall_s

    def remaining_s(self) -> float:
        """0 if there is no pause; infinity if it lasts until `resume`, or the file is damaged."""
        try:
            if (data := read_whole(self._file, _FILE_BYTES_MAX)) is None:
                return 0.0
            saved = json.loads(data)
            if saved["for_s"] is None:
                return math.inf
            passed_s = max(0.0, self._wall_s() - float(saved["since"]))  # the clock may be unset
            return max(0.0, float(saved["for_s"]) - passed_s)
        except (LocalError, ValueError, TypeError, KeyError, OverflowError, RecursionError):
            return math.inf

    def save(self, for_s: float) -> None:
        """Notes a pause that begins now."""
        saved = {"since": self._wall_s(), "for_s": None if math.isinf(for_s) else for_s}
        try:
            write_whole(self._file, json.dumps(saved).encode())
        except ResourceError as error:
            logger.warning("a restart would end this pause: %s", error)

    def clear(self) -> None:
        """Notes that the owner has resumed the node."""
        try:
            with file_errors(f"{self._file} cannot be deleted"):
                self._file.unlink(missing_ok=True)
        except ResourceError as error:
            logger.warning("a restart would pause this node again: %s", error)
