"""Keeps the system from going to sleep while nobody uses it. The display may still turn off."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from subprocess import DEVNULL, PIPE

from p2pnet.platforms import system
from p2pnet.platforms.processes import OWN_GROUP, output_of

_ES_CONTINUOUS, _ES_SYSTEM_REQUIRED = 0x80000000, 0x1  # winbase.h
_SYSTEMD_RUNS = Path("/run/systemd/system")  # see sd_booted(3)
_REASON = "This machine works for a p2pnet swarm"
_EXIT_S = 1.0
_SESSION_BUS_S = 4.0
_ASK_FOR_GNOME = (
    *("busctl", "--user", "call", "org.freedesktop.DBus", "/org/freedesktop/DBus"),
    *("org.freedesktop.DBus", "GetNameOwner", "s", "org.gnome.SessionManager"),
)


def can_prevent_sleep() -> bool:
    """Whether this system has a known way to prevent sleep. A container has none."""
    return system.NAME == "Windows" or bool(_inhibitor_command())


def find_gnome_session() -> str:
    """Identifies the user's current login to GNOME; "" if there is none. Blocks briefly.

    A service may start before the login and outlive it, so its environment does not tell.
    """
    if not shutil.which("gnome-session-inhibit"):
        return ""
    return output_of(_ASK_FOR_GNOME, _SESSION_BUS_S).strip()


def _inhibitor_command(gnome_session: str = "") -> list[str]:
    """The program that prevents sleep while the command after it runs; empty if there is none."""
    if system.NAME == "Darwin":
        return ["caffeinate", "-i"]
    # GNOME has its own idle timer, and logind may ignore a lock of the user who suspends.
    is_gnome = bool(gnome_session) or "GNOME" in os.environ.get("XDG_CURRENT_DESKTOP", "")
    if is_gnome and shutil.which("gnome-session-inhibit"):
        labels = ["--app-id", "p2pnet", "--reason", _REASON]
        return ["gnome-session-inhibit", *labels, "--inhibit", "suspend"]
    if _SYSTEMD_RUNS.is_dir():
        # Not --what=idle, which may also keep the screen from locking.
        return ["systemd-inhibit", "--what=sleep", "--who=p2pnet", f"--why={_REASON}"]
    return []


class SleepInhibitor:
    """A request to stay awake, which ends with this process even if that is killed.

    Use it from one thread only, since Windows keeps the request per thread.
    """

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._gnome_session = ""

    def hold(self, gnome_session: str = "") -> None:
        """Makes the request, or checks that it still holds.

        Args:
            gnome_session: from `find_gnome_session`. Each new session needs a new request.

        Raises:
            OSError: the system has refused it. That may show only at the next call.
        """
        if gnome_session != self._gnome_session:
            self.release()
            self._gnome_session = gnome_session
        if sys.platform == "win32":
            if not _set_execution_state(_ES_CONTINUOUS | _ES_SYSTEM_REQUIRED):
                raise OSError("Windows refused the request")
        elif self._child is None:
            # `cat` runs until its input, which only this process holds open, is closed.
            command = [*_inhibitor_command(gnome_session), "cat"]
            self._child = subprocess.Popen(
                command, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, **OWN_GROUP
            )
        elif (code := self._child.poll()) is not None:
            self.release()
            raise OSError(f"{_inhibitor_command(gnome_session)[0]} ended with exit code {code}")

    def release(self) -> None:
        """Ends the request, if there is one."""
        if sys.platform == "win32":
            _set_execution_state(_ES_CONTINUOUS)
        elif self._child is not None:
            child, self._child = self._child, None
            with child:
                try:
                    child.communicate(timeout=_EXIT_S)  # closes its input
                except subprocess.TimeoutExpired:
                    child.kill()


if sys.platform == "win32":
    import ctypes

    def _set_execution_state(flags: int) -> bool:
        return bool(ctypes.windll.kernel32.SetThreadExecutionState(ctypes.c_uint32(flags)))
