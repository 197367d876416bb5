"""What a part of the GPU check is, and what it works with."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu.card import Card
from benchmarks.gpu.checkpoints import Checkpoints
from benchmarks.gpu.report import Report
from benchmarks.gpu.watched_process import WatchedProcess
from benchmarks.processes import Failed, Processes


@dataclass(frozen=True)
class Settings:
    """The options of a run.

    Attributes:
        is_tiny: all models are tiny and all jobs short, so the figures mean nothing.
        seconds: about how long each of p2pnet's jobs is timed.
    """

    device: str
    is_tiny: bool
    seconds: float
    output: Path


@dataclass(frozen=True)
class Part:
    """A check or a measurement. All parts run at the same time, each in a thread.

    Attributes:
        run: may raise `processes.Failed` and `processes.Skipped`.
        shapes: of the checkpoints that it asks for.
    """

    name: str
    run: Callable[[Context], None]
    shapes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Shared:
    """What all parts of a run have in common."""

    settings: Settings
    report: Report
    card: Card
    checkpoints: Checkpoints


class Context(Processes):
    """One part's processes and directory. Its deadlines are kept by killing the processes.

    Args:
        rank: its place in the queue for the card.

    Attributes:
        commands: all processes so far, with their command lines.
        stage: what it does or waits for.
    """

    def __init__(self, name: str, rank: int, directory: Path, shared: Shared) -> None:
        directory.mkdir()
        super().__init__(directory)
        self.name, self.directory, self.settings = name, directory, shared.settings
        self.report = shared.report
        self._rank, self._card, self._checkpoints = rank, shared.card, shared.checkpoints
        self._abort_reason = ""
        self.commands: list[tuple[str, WatchedProcess]] = []
        self.stage = "starting"

    def start(self, command: Sequence[str], directory: Path) -> WatchedProcess:
        """Starts a process, which ends with the part. Raises `Failed` after `abort`."""
        if self._abort_reason:
            raise Failed(self._abort_reason)
        process = WatchedProcess(command, directory, self.directory / f"{len(self._all)}.log")
        self._all.append(process)
        self.commands.append((" ".join(command), process))
        return process

    def abort(self, reason: str) -> None:
        """Makes the part fail, from any thread."""
        self._abort_reason = self._abort_reason or f"{reason}, while {self.stage}"
        for _, process in list(self.commands):
            process.kill()

    @property
    def abort_reason(self) -> str:
        """Empty unless it was aborted."""
        return self._abort_reason

    def say(self, text: str) -> None:
        """Prints a line under the part's name."""
        self.report.say(self.name, text)

    def record(self, **figures: object) -> None:
        """Adds to the part's results."""
        self.report.record(self.name, **figures)

    def checkpoint(self, shape: str) -> Path:
        """The directory of a checkpoint among the part's `shapes`."""
        return self._checkpoints.get(shape, self)

    def release_checkpoints(self) -> None:
        """Frees their disk space before the part ends."""
        self._checkpoints.release(self.name)

    @contextmanager
    def deadline(self, stage: str, limit_s: float) -> Iterator[None]:
        """For work that hardly uses the card."""
        self.stage = stage
        timer = threading.Timer(limit_s, self.abort, [f"its {limit_s:g} s were over"])
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    @contextmanager
    def sharing_card(self, stage: str, limit_s: float) -> Iterator[None]:
        """For untimed work on the card. The wait for the card does not count."""
        self.stage = "waiting for the card"
        with self._card.shared(), self.deadline(stage, limit_s):
            yield

    @contextmanager
    def alone_on_card(self, stage: str, limit_s: float) -> Iterator[None]:
        """For timed work. The wait for the card does not count."""
        self.stage = "waiting for the card"
        with self._card.alone(self._rank), self.deadline(stage, limit_s):
            yield
