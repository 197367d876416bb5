"""Stop signals, child processes, and what others see of this process."""

from __future__ import annotations

import math
import os
import queue
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from subprocess import DEVNULL
from typing import IO, TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

T = TypeVar("T")

# Ctrl-C does not interrupt a thread's wait on Windows, so there it waits in slices.
WAIT_SLICE_S = 0.2 if sys.platform == "win32" else None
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


def hide_arguments(program: str, command: str) -> None:
    """Leaves only these words of the command line in `ps`, which all users of the machine can run.

    Windows does not show a command line to other users.
    """
    if sys.platform != "win32":
        os.environ.setdefault("SPT_NOENV", "1")  # or it also overwrites /proc/PID/environ
        import setproctitle

        setproctitle.setproctitle(f"{program} {command}".strip())
        setproctitle.setthreadtitle(program)  # the name by which `killall` finds it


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


def result_of(future: Future[T], timeout_s: float | None) -> T:
    """Like `future.result`, but Ctrl-C interrupts it on every system."""
    if WAIT_SLICE_S is None:
        return future.result(timeout_s)
    deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    while not future.done() and (left_s := deadline - time.monotonic()) > 0:
        with suppress(TimeoutError):
            future.exception(min(left_s, WAIT_SLICE_S))
    return future.result(0)


def next_of(items: queue.SimpleQueue[T]) -> T:
    """Like `items.get`, but Ctrl-C interrupts it on every system."""
    while True:
        with suppress(queue.Empty):
            return items.get(timeout=WAIT_SLICE_S)


def output_of(command: Sequence[str], timeout_s: float) -> str:
    """Runs a program and returns its output; "" if it is missing, fails or takes too long."""
    flags = 0
    if sys.platform == "win32":  # a service has no console, so the child would open a window
        flags = subprocess.CREATE_NO_WINDOW
    try:
        return subprocess.check_output(
            command,
            stdin=DEVNULL,
            stderr=DEVNULL,
            text=True,
            errors="replace",
            timeout=timeout_s,
            creationflags=flags,
        )
    except (OSError, subprocess.SubprocessError):
        return ""


def ask_to_stop(node: subprocess.Popen[str]) -> None:
    """Makes a `join --until-eof` leave. On Windows, `terminate` would kill it."""
    if sys.platform == "win32" and node.stdin is not None:
        node.stdin.close()
    else:
        node.terminate()


def close_in_forks(pipe: IO[str]) -> None:
    """Keeps forked children from holding a pipe open, so that it closes when this process ends."""
    _unshared_pipes().add(pipe)


@cache
def _unshared_pipes() -> WeakSet[IO[str]]:
    pipes = WeakSet[IO[str]]()

    def release() -> None:
        with open(os.devnull, "wb") as nothing:
            for pipe in pipes:
                if not pipe.closed:  # its descriptor stays valid, since the child may close it
                    os.dup2(nothing.fileno(), pipe.fileno(), inheritable=False)

    if sys.platform != "win32":
        os.register_at_fork(after_in_child=release)
    return pipes


def kill_group(leader: int) -> None:
    """Kills a child that has its `OWN_GROUP`, and on Unix its children too. Raises OSError."""
    if sys.platform == "win32":
        os.kill(leader, signal.SIGTERM)
    else:
        os.killpg(leader, signal.SIGKILL)


async def wait_for_end_of_input() -> None:
    """Discards standard input until it ends. For trio."""
    import trio

    descriptor = os.dup(0)
    if sys.platform == "win32":
        # While a thread reads standard input, loading a DLL or starting a process can block on it.
        with open(os.devnull, "rb") as nothing:  # noqa: ASYNC230
            os.dup2(nothing.fileno(), 0)
        read = partial(os.read, descriptor, 1024)
        while await trio.to_thread.run_sync(read, abandon_on_cancel=True):  # type: ignore[call-arg]
            pass
    else:
        async with trio.lowlevel.FdStream(descriptor) as stdin:
            while await stdin.receive_some(1024):
                pass
