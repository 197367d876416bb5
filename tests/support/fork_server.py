"""A fork server, which starts processes with their imports already done.

torch, hivemind and libp2p take seconds of CPU to import, and tests start many processes:

    server = ForkServer("p2pnet.cli", "p2pnet.node.pnode")
    forked = server.start([sys.executable, "-m", "p2pnet", "members"], env, stderr)

The command runs as usual, but with these modules loaded. Tests of start-up and of what a process
imports must not use the server.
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
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

_REQUEST_BYTES_MAX = 1 << 17
_REPORT = struct.Struct("i")  # first the process id, then the exit code
_IMPORTED_S = 120.0  # deadlines that are only reached if something hangs
_KILLED_S = 30.0
_IN_NETWORK = "--net="  # nsenter's option
_CLONE_NEWNET = 0x40000000  # for setns(2), which Python has only from 3.12


class Forked:
    """A forked process, with the part of `subprocess.Popen`'s interface that tests need."""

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

    def communicate(self, timeout: float, progress: Callable[[], object] = lambda: None) -> bytes:
        """Closes its stdin, and returns its stdout once it has ended.

        Kills it and raises subprocess.TimeoutExpired after `timeout` without more output or a
        change of `progress`.
        """
        self.stdin.close()
        deadline, data, seen = time.monotonic() + timeout, b"", progress()
        with self.stdout:
            while True:
                if select.select([self.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]:
                    if not (more := os.read(self.stdout.fileno(), 1 << 16)):
                        break
                    deadline, data = time.monotonic() + timeout, data + more
                elif (now := progress()) != seen:
                    deadline, seen = time.monotonic() + timeout, now
                else:
                    break
        try:
            self.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait(_KILLED_S)
            raise
        return data

    def send_signal(self, number: int) -> None:
        """Signals it, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _report(self, timeout: float | None) -> int:
        if not select.select([self._reports], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired("a forked process", timeout or 0.0)
        data = os.read(self._reports, _REPORT.size)
        assert data, "the fork server is gone: see what it said on stderr"
        return int(_REPORT.unpack(data)[0])


class ForkServer:
    """Imports modules once, then forks on request. It ends with this process.

    Args:
        modules: the modules that its processes start with.
        python: the interpreter that runs them.
        path: a directory that is searched for modules first.
    """

    def __init__(
        self, *modules: str, python: str = sys.executable, path: Path | None = None
    ) -> None:
        # Let it write bytecode, which other processes then reuse.
        env = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        if path is not None:
            env["PYTHONPATH"] = str(path)
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [python, "-P", __file__, str(theirs.fileno()), *modules],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env={**env, "PYTHONUNBUFFERED": "1"},
            )
        atexit.register(self.close)

    def start(self, command: Sequence[str], env: dict[str, str], stderr: int) -> Forked:
        """Starts `PYTHON -m MODULE ...`, `PYTHON -c CODE ...` or `PYTHON SCRIPT ...`.

        A prefix `nsenter --net=PATH` puts the process into that network namespace.
        """
        network = ""
        if command[1].startswith(_IN_NETWORK):
            network, command = command[1].removeprefix(_IN_NETWORK), command[2:]
        stdin, our_stdin = os.pipe()
        our_stdout, stdout = os.pipe()
        our_reports, reports = os.pipe()
        request = json.dumps({"arguments": command[1:], "env": env, "network": network})
        given = [stdin, stdout, stderr, reports]
        socket.send_fds(self._socket, [request.encode()], given)
        for each in (stdin, stdout, reports):
            os.close(each)
        return Forked(our_stdin, our_stdout, our_reports)

    def close(self) -> None:
        """Stops the server, but not its processes."""
        self._socket.close()
        self._process.wait()


# The server's side


def _serve(control: socket.socket) -> dict[str, Any] | None:
    """Returns the request in each forked child, and None in the server when it ends."""
    awake, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    running: dict[int, int] = {}
    while True:
        ready, _, _ = select.select([control, awake], [], [])
        if awake in ready:
            os.read(awake, 4096)
            for pid in [pid for pid in running if _has_ended(pid, running[pid])]:
                os.close(running.pop(pid))
        if control in ready:
            request, given, _, _ = socket.recv_fds(
                control, _REQUEST_BYTES_MAX, 4, socket.MSG_CMSG_CLOEXEC
            )
            if not request:
                return None
            *standard, reports = given
            pid = os.fork()
            if pid == 0:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                control.close()
                for number, each in enumerate(standard):
                    os.dup2(each, number)
                for each in (*given, awake, wake, *running.values()):
                    os.close(each)
                start: dict[str, Any] = json.loads(request)
                return start
            _send_report(reports, pid)
            running[pid] = reports
            for each in standard:
                os.close(each)


def _has_ended(pid: int, reports: int) -> bool:
    ended, status = os.waitpid(pid, os.WNOHANG)
    if ended:
        _send_report(reports, os.waitstatus_to_exitcode(status))
    return bool(ended)


def _send_report(reports: int, number: int) -> None:
    with suppress(BrokenPipeError):  # the client has gone
        os.write(reports, _REPORT.pack(number))


def _set_environment(env: dict[str, str]) -> None:
    """Replaces the environment, also in /proc, where tests look for markers."""
    os.environ.clear()
    os.environ.update(env)  # copies the strings, so the original memory can be overwritten
    stat = Path("/proc/self/stat")
    if stat.exists():
        start, end = map(int, stat.read_text().rpartition(")")[2].split()[47:49])
        # The space may not suffice: variables added by the test come first.
        shown = b"\0".join(os.fsencode(f"{name}={env[name]}") for name in reversed(env))
        room = end - start
        ctypes.memmove(start, shown[: room - 1].ljust(room, b"\0"), room)


def _enter(network: str) -> None:
    """Enters a network namespace, like `nsenter`."""
    with open(network, "rb") as space:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.setns(space.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network {network}")


def _run(arguments: list[str]) -> int:
    """Runs a Python command line; returns its exit code."""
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
    control_socket = socket.socket(fileno=int(sys.argv[1]))
    for module in sys.argv[2:]:
        importlib.import_module(module)
    gc.freeze()  # garbage collection would copy every shared page
    start = _serve(control_socket)
    if start is None:
        return
    _set_environment(start["env"])
    if start["network"]:
        _enter(start["network"])
    code = _run(start["arguments"])
    # Exit like multiprocessing's children: tearing down all modules takes a second.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    _main()
