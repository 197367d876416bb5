"""A child process that can be asked about its state without waiting for it."""

from __future__ import annotations

import select
import signal
from contextlib import suppress

from benchmarks.processes import Failed, Process


class WatchedProcess(Process):
    """Lets a part wait for one process's output, and notice meanwhile that another has failed."""

    def has_output(self, timeout_s: float) -> bool:
        """Whether it prints something, or ends, within that time."""
        return b"\n" in self._read or bool(select.select([self._out], [], [], timeout_s)[0])

    def check(self) -> None:
        """Raises `Failed` if it has ended with an error."""
        if self._popen.poll():
            raise Failed(f"failed; {self._error_output()}")

    def kill(self) -> None:
        """Kills it and its children, unless it has ended. Other threads may be reading from it."""
        if self._popen.returncode is None:
            with suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
