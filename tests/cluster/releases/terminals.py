"""People who type the commands of the community guide, and the terminals that they look at."""

from __future__ import annotations

import re
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from manual import ROOT, commands, inline
from swarm import COMMAND, LOOPBACK, Process, Result, Swarm, preloaded_fork_server, run, until
from versions import SLOW_S

import p2pnet
from p2pnet.cli import cli

GUIDE = ROOT / "docs/community/community.md"
_PERIOD_S = 0.1  # of a slow machine's duty cycle


def _usage(words: tuple[str, ...]) -> set[tuple[str, ...]]:
    """A command line's subcommand, alone and with each of its flags."""
    is_group = len(words) > 1 and hasattr(cli.commands.get(words[1]), "commands")
    name = words[: 2 + is_group]
    return {name, *((*name, word) for word in words if word.startswith("--"))}


class Person:
    """A machine and its owner. Their two terminals are kept in NAME.txt and NAME.join.txt."""

    def __init__(self, swarm: Swarm, name: str) -> None:
        self.name, self._swarm = name, swarm
        self.data_dir = swarm.directory / name
        self.peer_id = ""
        self._runs: list[Process] = []

    @property
    def node(self) -> Process:
        return self._runs[-1]

    def client(self) -> p2pnet.Client:
        """For the test's own observations."""
        return p2pnet.Client(data_dir=self.data_dir)

    def join(self, *words: str) -> None:
        """Starts the node, and waits until it runs."""
        command = [*COMMAND, "join", *words, "--until-eof", "--listen", LOOPBACK]
        self._swarm.env = self._environment()
        self._runs.append(self._swarm.start(command, preloaded_fork_server()))
        self.peer_id = self.sees(r"This machine is PNode (\w+)")[1]

    def sees(self, pattern: str, after: int = 0) -> re.Match[str]:
        """Waits until `join` has printed this, after that many `lines`."""

        def found() -> re.Match[str] | None:
            return re.search(pattern, "".join(self.node.lines[after:]) + self.node.err)

        seen: re.Match[str] = until(found, SLOW_S, f"{self.name} sees {pattern!r}")
        return seen

    def attempt(self, line: str) -> Result:
        """Types a command, whose name and flags the guide must have."""
        words = tuple(shlex.split(line))
        shown = [
            usage for each in (*commands(GUIDE), *inline(GUIDE)) for usage in _usage(each.words)
        ]
        assert not _usage(words).difference(shown), f"the guide lacks {line}"
        server = preloaded_fork_server()
        began = time.strftime("%X")
        done = run([*COMMAND, *words[1:]], self._environment(), SLOW_S, server)
        with (self._swarm.directory / f"{self.name}.txt").open("a") as file:
            file.write(f"{began} $ {line}\n{done.err}{done.out}[exit {done.rc}]\n\n")
        assert "Traceback" not in done.err, done
        return done

    def type(self, line: str) -> str:
        """Types a command that must succeed, and returns all its output."""
        done = self.attempt(line)
        assert done.rc == 0, (self.name, line, done)
        return done.err + done.out

    def save_screens(self) -> None:
        text = "\n".join(each.describe() for each in self._runs)
        (self._swarm.directory / f"{self.name}.join.txt").write_text(text)

    @contextmanager
    def slowed(self, times: int) -> Iterator[None]:
        """Lets the node run for only a part of the time."""

        def cycle(ended: threading.Event) -> None:
            self.node.signal(signal.SIGSTOP)
            ended.wait(_PERIOD_S * (1 - 1 / times))
            self.node.signal(signal.SIGCONT)
            ended.wait(_PERIOD_S / times)

        with repeated(cycle):
            yield

    def _environment(self) -> dict[str, str]:
        return self._swarm.env | {"P2PNET_DATA_DIR": str(self.data_dir)}


@contextmanager
def repeated(act: Callable[[threading.Event], None]) -> Iterator[None]:
    """Repeats something in a thread until the block ends, which sets the event."""

    def repeat() -> None:
        while not ended.is_set():
            act(ended)

    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
        repeating.result()
