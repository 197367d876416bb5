"""Runs one process of hivemind's Go daemon, p2pd; also redirects hivemind's log.

Nothing outlives the gateway, even if that is killed: p2pd exits soon after its control
connection closes, and the `sh` that started it then removes their sockets.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import sys
from collections import deque
from collections.abc import Awaitable, Sequence
from importlib import resources
from pathlib import Path
from traceback import walk_tb
from typing import Any, Self, TypeVar

from hivemind.p2p import P2P
from hivemind.utils.logging import use_hivemind_log_handler
from hivemind.utils.multiaddr import Multiaddr

from p2pnet.errors import file_errors
from p2pnet.hivemind.swarm import daemon_errors
from p2pnet.platforms.processes import kill_group

T = TypeVar("T")
logger = logging.getLogger(__name__)

P2PD_START_S = 30.0
ATTACH_TIMEOUT_S = 10.0
P2PD_STOP_S = 3.0
DEATH_S = 0.2  # between a lost connection and the exit of the process
DETACHED_S = 10  # p2pd exits when no gateway is attached for this long
LINES_KEPT = 20
UNARY_BYTES_MAX = 4 << 20  # hivemind's own limit; larger calls are streamed

_FLAGS = (
    "-dhtServer",
    "-b=0",  # the gateway connects to the initial peers itself, to get the errors
    "-connManager=1",
    "-tls=1",
    f"-idleTimeout={DETACHED_S}s",
    f"-persistentConnMaxMsgSize={UNARY_BYTES_MAX}",
)
# $0 is the folder of sockets. The exit code is p2pd's.
_WRAPPER = '"$@"; code=$?; rm -rf -- "$0"; exit $code'


class DaemonError(Exception):
    """The daemon does not work; `problem` says why."""

    def __init__(self, problem: daemon_errors.Problem) -> None:
        super().__init__(problem.text)
        self.problem = problem


class GoDaemon:
    """A running p2pd, with hivemind's `P2P` attached to it."""

    def __init__(self, process: asyncio.subprocess.Process, run_dir: Path) -> None:
        self.p2p: Any = None
        self._process = process
        self._run_dir = run_dir
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._ready = asyncio.Event()
        self._reading = asyncio.create_task(self._read())
        self.ended: asyncio.Task[int] = asyncio.create_task(self._wait())

    @classmethod
    async def start(cls, run_dir: Path, identity: Path, flags: Sequence[str]) -> Self:
        """Starts a daemon and attaches to it.

        Args:
            run_dir: an empty folder for sockets, which is removed when the daemon ends.
            flags: from `address_flags`.

        Raises:
            DaemonError: it did not start.
        """
        program = Path(str(resources.files("hivemind.hivemind_cli") / "p2pd"))
        control = f"/unix{run_dir}/hivemind-p2pd.sock"
        arguments = [*_FLAGS, f"-listen={control}", f"-id={identity}", *flags]
        spawning = asyncio.create_task(_spawn(run_dir, str(program), *arguments))
        try:
            daemon = cls(await asyncio.shield(spawning), run_dir)
        except asyncio.CancelledError:
            await cls(await spawning, run_dir).stop()
            raise
        try:
            await daemon._attach(control, identity)
        except BaseException:
            await daemon.stop()
            raise
        return daemon

    async def while_it_runs(self, work: Awaitable[T], timeout_s: float) -> T:
        """Returns the result of `work`. hivemind's calls hang forever when the daemon dies.

        Raises:
            DaemonError: the daemon has died.
            TimeoutError: the timeout has expired.
        """
        task = asyncio.ensure_future(work)
        try:
            await asyncio.wait(
                (task, self.ended), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            if task.done() and not task.cancelled():
                try:
                    return task.result()
                except (ConnectionError, EOFError):  # perhaps because the daemon died
                    await asyncio.wait({self.ended}, timeout=DEATH_S)
                    if not self.ended.done():
                        raise
            if self.ended.done():
                raise DaemonError(self.how_it_ended())
            raise TimeoutError
        finally:
            if not task.done():
                task.add_done_callback(_retrieve_error)
                task.cancel()

    def how_it_ended(self) -> daemon_errors.Problem:
        """Why it ended; valid once `ended` is done."""
        return daemon_errors.died(self._lines, self.ended.result())

    async def stop(self) -> None:
        """Stops it within seconds, and removes its sockets."""
        if self.p2p is not None:
            await self.p2p.shutdown()  # disconnects, upon which p2pd exits
            await asyncio.wait({self.ended}, timeout=P2PD_STOP_S)
        code = self._process.returncode
        if code is None or code < 0:  # p2pd hangs, or the `sh` was killed
            with contextlib.suppress(ProcessLookupError):
                kill_group(self._process.pid)
        await self.ended
        await asyncio.wait({self._reading}, timeout=P2PD_STOP_S)
        self._reading.cancel()
        shutil.rmtree(self._run_dir, ignore_errors=True)

    async def _attach(self, control: str, identity: Path) -> None:
        ready = asyncio.create_task(self._ready.wait())
        try:
            await asyncio.wait(
                {ready, self.ended}, timeout=P2PD_START_S, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            ready.cancel()
        if self.ended.done():
            await self._reading
            raise DaemonError(daemon_errors.ended(self._lines, self.ended.result(), str(identity)))
        if not self._ready.is_set():
            raise DaemonError(daemon_errors.silent(self._lines, P2PD_START_S))
        # By default hivemind's sockets are in /tmp, where a killed process would leave them.
        ours: Any = type("P2P", (P2P,), {"_UNIX_SOCKET_PREFIX": f"/unix{self._run_dir}/hivemind-"})
        try:
            self.p2p = await self.while_it_runs(
                ours.replicate(Multiaddr(control)), ATTACH_TIMEOUT_S
            )
        except TimeoutError:
            raise DaemonError(daemon_errors.silent(self._lines, ATTACH_TIMEOUT_S)) from None

    async def _read(self) -> None:
        assert self._process.stdout is not None
        while True:
            try:
                line = await self._process.stdout.readline()
            except ValueError:  # the line is longer than the buffer
                continue
            if not line:
                return
            text = line.decode(errors="replace").rstrip()
            logger.debug("p2pd: %s", text)
            self._lines.append(text)
            if text.startswith("Peer ID:"):
                self._ready.set()

    async def _wait(self) -> int:
        """Waits for its exit; returns the exit code as in a shell."""
        code = await self._process.wait()
        return code if code >= 0 else 128 - code


def make_identity(path: Path) -> None:
    """Creates the daemon's private key if it is missing.

    Raises:
        ResourceError: the file cannot be written.
    """
    with file_errors(f"cannot write {path}"):
        if not path.exists():
            new = path.with_name(f".identity.{os.getpid()}")
            new.unlink(missing_ok=True)
            P2P.generate_identity(str(new))
            os.replace(new, path)
        path.chmod(0o600)


async def _spawn(run_dir: Path, *command: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        "/bin/sh",
        "-c",
        _WRAPPER,
        str(run_dir),
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,  # Ctrl-C must reach only the gateway, which stops it gracefully
        env={"GOLOG_LOG_LEVEL": "warn", **os.environ, "GOLOG_LOG_FMT": "json"},
    )


def address_flags(
    listen: Sequence[str], announce: Sequence[str] = (), relays: Sequence[str] | None = None
) -> list[str]:
    """The flags of p2pd that determine how peers reach it.

    `relays` are the peers that may relay to it; None disables relays and NAT traversal.
    """
    nat = int(relays is not None)
    return [
        f"-hostAddrs={','.join(listen)}",
        *([f"-announceAddrs={','.join(announce)}"] if announce else []),
        *(f"-{feature}={nat}" for feature in ("autonat", "natPortMap", "relay")),
        # Without explicit relays p2pd would use those of IPFS.
        *([f"-trustedRelays={','.join(relays)}", "-autoRelay=1"] if relays else ["-autoRelay=0"]),
    ]


def _retrieve_error(task: asyncio.Future[Any]) -> None:
    if not task.cancelled():
        task.exception()  # or asyncio logs that it was never retrieved


# hivemind's log
#
# hivemind installs its own log handler, logs callers' errors with tracebacks, and raises in
# `__del__` when a loop ends. All of this goes to the gateway's debug log instead of the terminal.


class _Debug(logging.Handler):
    """Logs a library's records of all levels at level debug."""

    def emit(self, record: logging.LogRecord) -> None:
        if logger.isEnabledFor(logging.DEBUG):
            logger.debug("%s: %s", record.name, record.getMessage(), exc_info=record.exc_info)


def redirect_logs(loop: asyncio.AbstractEventLoop) -> None:
    """Redirects hivemind's log output, for this process and event loop."""
    use_hivemind_log_handler("nowhere")
    logging.addLevelName(logging.WARNING, "WARNING")  # hivemind has renamed it
    library = logging.getLogger("hivemind")
    library.handlers = [_Debug()]
    library.propagate = False
    library.setLevel(logging.DEBUG if logger.isEnabledFor(logging.DEBUG) else logging.WARNING)
    loop.set_exception_handler(_on_error)
    sys.unraisablehook = _on_unraisable


def _on_error(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    error = context.get("exception")
    level = logging.ERROR if error is not None and _is_ours(error) else logging.DEBUG
    logger.log(level, "%s", context.get("message"), exc_info=error)


def _is_ours(error: BaseException) -> bool:
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return any(module.startswith("p2pnet.") for module in modules)


def _on_unraisable(unraisable: Any) -> None:
    logger.debug("%s in %r", unraisable.err_msg, unraisable.object, exc_info=unraisable.exc_value)
