"""Stop signals, and child processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio

CONSOLE_CLOSE_S = 20.0  # longer than Windows waits for a process whose console was closed

if sys.platform == "win32":
    #: Arguments of `Popen` with which Ctrl-C does not reach the child.
    OWN_GROUP: dict[str, Any] = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}

    @cache
    def _signal_when_console_closes() -> None:
        import win32api
        import win32con

        def handle(event: int) -> bool:
            if event == win32con.CTRL_CLOSE_EVENT:
                signal.raise_signal(signal.SIGBREAK)
                time.sleep(CONSOLE_CLOSE_S)  # the process is killed as soon as this returns
            return False

        win32api.SetConsoleCtrlHandler(handle, True)

else:
    OWN_GROUP: dict[str, Any] = {"start_new_session": True}


def stop_signals() -> tuple[signal.Signals, ...]:
    """The signals that stop a node. A closed terminal sends the last one, except under `nohup`."""
    signals = (signal.SIGINT, signal.SIGTERM)
    if sys.platform == "win32":
        _signal_when_console_closes()
        return (*signals, signal.SIGBREAK)
    else:
        is_ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        return signals if is_ignored else (*signals, signal.SIGHUP)


def on_signal(loop: asyncio.AbstractEventLoop, number: int, call: Callable[[], object]) -> None:
    """Makes a signal call a function on the main thread's loop, until that is closed."""
    if sys.platform == "win32":

        def handle(number: int, frame: object) -> None:
            if loop.is_closed():
                raise KeyboardInterrupt
            loop.call_soon_threadsafe(call)

        signal.signal(number, handle)
    else:
        loop.add_signal_handler(number, call)


async def wait_for_end_of_input() -> None:
    """Discards standard input until it ends. For trio."""
    import trio

    descriptor = os.dup(0)
    if sys.platform == "win32":
        # While a thread reads standard input, loading a DLL or starting a process can block on it.
        with open(os.devnull, "rb") as nothing:  # noqa: ASYNC230
            os.dup2(nothing.fileno(), 0)
        while await trio.to_thread.run_sync(os.read, descriptor, 1024, abandon_on_cancel=True):
            pass
    else:
        async with trio.lowlevel.FdStream(descriptor) as stdin:
            while await stdin.receive_some(1024):
                pass
