"""`Node`, with which a program is a PNode."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import IO, Self

import trio

from p2pnet.api.trio_portal import in_asyncio
from p2pnet.base.datadir import DataDir, default_data_dir
from p2pnet.base.waits import working
from p2pnet.client.node_process import P2PNET, NodeProcess
from p2pnet.errors import LocalError, UsageError
from p2pnet.node.timings import DRAIN_WAIT_S

logger = logging.getLogger("p2pnet.node")

NODE_READY_S = 600.0  # a node's own deadlines are shorter, and say more
ABORT_S = 5.0  # for a node that has not started, and so has nothing to hand over
ERROR_LINES_MAX = 20

Flag = str | int | float | bool | Path | Sequence[str | Path] | None


class Node:
    """A PNode that hosts VNodes while a `with` or `async with` block runs.

    It is `p2pnet join` in a child process, with that command's defaults, configuration file and
    remembered flags. However the block ends, the node first relocates its VNodes, and then leaves;
    Ctrl-C during that kills it. It also leaves if this program is killed. Its warnings go to the
    logger `p2pnet.node`.

    Args:
        bootstrap: links, multiaddrs, or files or URLs with lists of them. Without any, a new node
            starts a private swarm.
        data_dir: the node's directory, which `Client` takes too. Defaults to $P2PNET_DATA_DIR, or
            else ~/.p2pnet.
        flags: those of `p2pnet join`, such as `memory="4GiB"` or `no_lan=True`; a list repeats one.

    Raises:
        UsageError: on entry, if a flag is invalid.
        LocalError: on entry, if the node does not start. The message says why.
    """

    def __init__(
        self,
        bootstrap: str | Path | Sequence[str | Path] = (),
        *,
        data_dir: str | Path | None = None,
        **flags: Flag,
    ) -> None:
        self._data_dir = DataDir(Path(default_data_dir() if data_dir is None else data_dir)).path
        self._command = [*P2PNET, "join", *_arguments({"bootstrap": bootstrap, **flags})]
        self._child: NodeProcess | None = None

    @property
    def data_dir(self) -> Path:
        """The node's directory."""
        return self._data_dir

    @property
    def peer_id(self) -> str:
        """The node's identity, which stays the same for a data directory."""
        return self._running.peer_id

    @property
    def link(self) -> str | None:
        """The `bootstrap` for other nodes; None in a private community, which needs invitations.

        A private swarm's link has its secret.
        """
        return self._running.link

    @property
    def _running(self) -> NodeProcess:
        if self._child is None:
            raise LocalError("this node is not running: use `with p2pnet.Node(...) as node`")
        return self._child

    def __enter__(self) -> Self:
        self._spawn()
        try:
            self._wait_ready()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._stop()

    async def __aenter__(self) -> Self:
        self._spawn()
        try:
            if in_asyncio():
                await asyncio.to_thread(self._wait_ready)
            else:
                await trio.to_thread.run_sync(self._wait_ready, abandon_on_cancel=True)  # type: ignore[call-arg]
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        process = self._running.process
        try:
            await _in_thread_shielded(self._stop)
        finally:
            process.kill()  # after another Ctrl-C; no effect if it has ended

    def _spawn(self) -> None:
        if self._child is not None:
            raise UsageError("this node is running already: enter it only once")
        with closing(DataDir(self._data_dir)) as data:
            data.open()  # or `join` would pass a link to the node that runs there
        self._child = NodeProcess(self._command, self._data_dir, subprocess.PIPE)
        assert self._child.process.stderr is not None
        self._log = _NodeLog(self._child.process.stderr)

    def _wait_ready(self) -> None:
        child = self._running
        with working("starting the node"):
            if child.wait_ready(NODE_READY_S):
                return self._log.forward()
        child.close(ABORT_S)
        raise _start_error(child.process.returncode, self._log.finish())

    def _stop(self) -> None:
        child = self._running
        try:
            child.ask_to_stop()
            with working("stopping the node"):
                if not child.close(DRAIN_WAIT_S if child.peer_id else ABORT_S):
                    logger.warning("the node did not leave in time, and was killed")
        finally:
            self._child = None
        self._log.finish()


async def _in_thread_shielded(work: Callable[[], None]) -> None:
    """Runs `work` to its end, even if the task has been cancelled."""
    if in_asyncio():
        return await asyncio.to_thread(work)
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(work)


def _arguments(flags: Mapping[str, Flag]) -> Iterator[str]:
    for name, value in flags.items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            yield flag
        elif isinstance(value, Sequence) and not isinstance(value, str):
            yield from (f"{flag}={each}" for each in value)
        elif value is not None and value is not False:
            yield f"{flag}={value}"


def _start_error(exit_code: int, lines: Sequence[str]) -> UsageError | LocalError:
    if exit_code == 0:
        return UsageError("this node has left its community: give it a link as `bootstrap`")
    if exit_code == 2 and lines:  # the usage comes first
        return UsageError(lines[-1].removeprefix("Error: "))
    why = "\n".join(lines) or f"its process ended with the code {exit_code}"
    return LocalError(f"the node did not start: {why}")


class _NodeLog:
    """Reads a node's standard error. Until `forward`, it holds the lines for an error message."""

    def __init__(self, stream: IO[str]) -> None:
        self._lines: list[str] | None = []
        self._lock = threading.Lock()
        self._thread = threading.Thread(
            target=self._read, args=(stream,), name="p2pnet-node-log", daemon=True
        )
        self._thread.start()

    def forward(self) -> None:
        """Logs the held lines, and all further ones."""
        with self._lock:
            lines, self._lines = self._lines or [], None
            for line in lines:
                logger.warning("%s", line)

    def finish(self) -> list[str]:
        """Waits for the stream to end, and returns the last lines that were not logged."""
        self._thread.join(ABORT_S)
        return self._lines or []

    def _read(self, stream: IO[str]) -> None:
        with stream:
            for text in stream:
                line = text.rstrip().removeprefix("p2pnet: ")
                with self._lock:
                    if self._lines is None:
                        logger.warning("%s", line)
                    else:
                        self._lines = [*self._lines, line][-ERROR_LINES_MAX:]
