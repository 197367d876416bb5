"""Processes that begin with their imports done: forked from one that has done them once.

torch, hivemind and libp2p take seconds of CPU to import, and a test starts many processes:

    server = ForkServer("p2pnet.cli", "p2pnet.node.pnode")
    forked = server.start([sys.executable, "-m", "p2pnet", "members"], env, stderr)

What runs is what that command runs, with these modules loaded already. Tests of how a process
starts, and of what it loads, start it themselves.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

_REQUEST_BYTES_MAX = 1 << 17
_REPORT = struct.Struct("i")  # first the process id, then the exit code
_IMPORTED_S = 120.0  # deadlines that only a bug meets
_KILLED_S = 30.0
_IN_NETWORK = "--net="  # of nsenter
_CLONE_NEWNET = 0x40000000  # of setns(2), which Python has from 3.12 on


class Forked:
    """A process of a server's: as much of `subprocess.Popen` as tests need."""

    def __init__(self, stdin: int, stdout: int, reports: int) -> None:
        self.stdin = os.fdopen(stdin, "wb")
        self.stdout = os.fdopen(stdout, "rb")
        self.returncode: int | None = None
        self._reports = reports
        self.pid = self._report(_IMPORTED_S)

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Its exit code; raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            self.returncode = self._report(timeout)
            os.close(self._reports)
        return self.returncode

    def communicate(self, timeout: float) -> bytes:
        """What it writes on stdout until it ends; its stdin is empty.

        Raises subprocess.TimeoutExpired, and has killed it then.
        """
        self.stdin.close()
        deadline, said = time.monotonic() + timeout, b""
        with self.stdout:
            while select.select([self.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]:
                if not (more := os.read(self.stdout.fileno(), 1 << 16)):
                    break
                said += more
        try:
            self.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait(_KILLED_S)
            raise
        return said

    def send_signal(self, number: int) -> None:
        """Signals it, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills it."""
        self.send_signal(signal.SIGKILL)

    def _report(self, timeout: float | None) -> int:
        if not select.select([self._reports], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired("a forked process", timeout or 0.0)
        said = os.read(self._reports, _REPORT.size)
        assert said, "the fork server is gone: see what it said on stderr"
        return int(_REPORT.unpack(said)[0])


class ForkServer:
    """Imports modules, and from then on forks. It ends with this process.

    Args:
        modules: what its processes have imported when they begin.
    """

    def __init__(self, *modules: str) -> None:
        # It may write bytecode, which its modules are then loaded from elsewhere, too.
        env = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        self._talk, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(theirs.fileno()), *modules],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env={**env, "PYTHONUNBUFFERED": "1"},
            )
        atexit.register(self.close)

    def start(self, command: Sequence[str], env: dict[str, str], stderr: int) -> Forked:
        """Starts `PYTHON -m MODULE ...`, `PYTHON -c CODE ...` or `PYTHON SCRIPT ...`.

        After `nsenter --net=PATH`, too, which gives it that network.
        """
        network = ""
        if command[1].startswith(_IN_NETWORK):
            network, command = command[1].removeprefix(_IN_NETWORK), command[2:]
        stdin, our_stdin = os.pipe()
        our_stdout, stdout = os.pipe()
        our_reports, reports = os.pipe()
        request = json.dumps({"arguments": command[1:], "env": env, "network": network})
        given = [stdin, stdout, stderr, reports]
        socket.send_fds(self._talk, [request.encode()], given)
        for each in (stdin, stdout, reports):
            os.close(each)
        return Forked(our_stdin, our_stdout, our_reports)

    def close(self) -> None:
        """Ends it, and none of its processes."""
        self._talk.close()
        self._process.wait()


# The server's side


def _serve(talk: socket.socket) -> dict[str, Any] | None:
    """Returns in each process that it forks, with what that is to be; None at the end."""
    awake, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    running: dict[int, int] = {}
    while True:
        ready, _, _ = select.select([talk, awake], [], [])
        if awake in ready:
            os.read(awake, 4096)
            for pid in [pid for pid in running if _has_ended(pid, running[pid])]:
                os.close(running.pop(pid))
        if talk in ready:
            request, given, _, _ = socket.recv_fds(
                talk, _REQUEST_BYTES_MAX, 4, socket.MSG_CMSG_CLOEXEC
            )
            if not request:
                return None
            *standard, reports = given
            pid = os.fork()
            if pid == 0:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                talk.close()
                for number, each in enumerate(standard):
                    os.dup2(each, number)
                for each in (*given, awake, wake, *running.values()):
                    os.close(each)
                start: dict[str, Any] = json.loads(request)
                return start
            _tell(reports, pid)
            running[pid] = reports
            for each in standard:
                os.close(each)


def _has_ended(pid: int, reports: int) -> bool:
    ended, status = os.waitpid(pid, os.WNOHANG)
    if ended:
        _tell(reports, os.waitstatus_to_exitcode(status))
    return bool(ended)


def _tell(reports: int, number: int) -> None:
    with suppress(BrokenPipeError):  # nobody wants to know any more
        os.write(reports, _REPORT.pack(number))


def _live_in(env: dict[str, str]) -> None:
    """Makes this the environment, also as /proc shows it to those who look for a mark in it."""
    os.environ.clear()
    os.environ.update(env)  # copies: what the process was given at its start is free now
    stat = Path("/proc/self/stat")
    if stat.exists():
        start, end = map(int, stat.read_text().rpartition(")")[2].split()[47:49])
        # There may not be room for all: what a test has added comes first.
        shown = b"\0".join(os.fsencode(f"{name}={env[name]}") for name in reversed(env))
        room = end - start
        ctypes.memmove(start, shown[: room - 1].ljust(room, b"\0"), room)


def _enter(network: str) -> None:
    """As `nsenter` does it."""
    with open(network, "rb") as space:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.setns(space.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network {network}")


def _run(arguments: list[str]) -> int:
    """Its exit code."""
    try:
        if arguments[0] == "-m":
            sys.argv = arguments[1:]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        elif arguments[0] == "-c":
            sys.argv = ["-c", *arguments[2:]]
            exec(arguments[1], {"__name__": "__main__"})
        else:
            sys.argv = arguments
            runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as stop:
        if stop.code is None or isinstance(stop.code, int):
            return stop.code or 0
        sys.stderr.write(f"{stop.code}\n")
        return 1
    except BaseException:
        traceback.print_exc()
        return 1
    return 0


def _main() -> None:
    talk = socket.socket(fileno=int(sys.argv[1]))
    for module in sys.argv[2:]:
        importlib.import_module(module)
    gc.freeze()  # collecting would copy every page that is shared
    start = _serve(talk)
    if start is None:
        return
    _live_in(start["env"])
    if start["network"]:
        _enter(start["network"])
    code = _run(start["arguments"])
    # As multiprocessing ends what it forks: to take all modules apart takes a second.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    _main()
