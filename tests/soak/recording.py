"""A soak run's recording: one JSON object per line, with its `kind` and the time `at_s`.

start      duration_s, seed
sample     node, pid, memory (resident bytes, without mapped files), resident (with them), files,
           threads, cpu_s, output (bytes on standard error), disk and disk_files (by entry of the
           data directory); if the node answers also tasks, objects (Python's allocated blocks),
           internal_errors and last_internal_error
fault      fault, nodes, for_s
operation  name, took_s, retried (the errors before it succeeded)
commit     network, term, step; and digest, if its weights were read
failure    what
end        interrupted, cpu_s (of the driver and all its processes)
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any, TextIO

Record = dict[str, Any]


class Recorder:
    """Appends records to a file, which is complete at any moment."""

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._began = time.monotonic()

    @property
    def now_s(self) -> float:
        """The time since the start."""
        return time.monotonic() - self._began

    def note(self, kind: str, **fields: Any) -> None:
        """Writes a record."""
        self._file.write(json.dumps({"kind": kind, "at_s": round(self.now_s, 2), **fields}) + "\n")
        self._file.flush()


def read(path: Path) -> list[Record]:
    """The complete records of a file, which may still be growing."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]
