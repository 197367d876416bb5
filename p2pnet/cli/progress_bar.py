"""A command's progress bar."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass
from typing import Any, Self

from p2pnet.cli import still_working
from p2pnet.cli.terminal import follow_stderr


class _Live:
    """A text that rich asks for at every refresh."""

    def __init__(self, text: Callable[[], str]) -> None:
        self._text = text

    def __rich__(self) -> Any:
        from rich.text import Text  # a str would claim the whole width

        return Text(self._text())


@dataclass(eq=False)
class ProgressBar:
    """A progress bar on standard error. Does nothing unless `shown`.

    Args:
        total: if None, the bar appears at the first `update`, which must supply it.
        stays: leave the finished bar on the screen.
        note: returns the text after the bar; by default it is the time left.
    """

    shown: bool
    what: str = ""
    total: int | None = None
    _: KW_ONLY
    stays: bool = False
    note: Callable[[], str] | None = None

    def __post_init__(self) -> None:
        self._bar: Any = None
        self._task: Any = None
        self._described = ExitStack()

    def __enter__(self) -> Self:
        if self.shown:
            from rich.console import Console
            from rich.progress import (
                BarColumn,
                MofNCompleteColumn,
                Progress,
                RenderableColumn,
                TextColumn,
            )
            from rich.progress import TimeRemainingColumn as Remaining

            console = Console(stderr=True)
            self._bar = Progress(
                TextColumn("{task.description}"),
                BarColumn(),
                MofNCompleteColumn(),
                RenderableColumn(_Live(self.note)) if self.note else Remaining(),
                RenderableColumn(_Live(self._spinner)),
                console=console,
                transient=not self.stays,
                # Without a terminal a transient bar would only leave an empty line.
                disable=not self.stays and not console.is_terminal,
            )
            known = self.total is not None
            if known:
                self._start()
            self._task = self._bar.add_task(self.what, total=self.total, visible=known)
            self._described.enter_context(still_working.doing(self._line))
        return self

    def __exit__(self, *error: object) -> None:
        self._described.close()
        # stopping an unstarted bar prints a blank line
        if self._bar is not None and self._bar.live.is_started:
            before = sys.stderr
            self._bar.stop()
            follow_stderr(before)

    def _line(self) -> str:
        """What stands for the bar without a terminal; empty before its start and after its end."""
        task = self._bar.tasks[0]
        if not task.total or task.completed >= task.total:
            return ""
        return f"{self.what}: {task.completed:,} of {task.total:,}"

    def _spinner(self) -> str:
        """Turns even when the bar is full, since the command may have more to do."""
        return "-\\|/"[int(4 * time.monotonic()) % 4] if self._bar.live.is_started else ""

    def _start(self) -> None:
        before = sys.stderr
        self._bar.start()
        follow_stderr(before)

    def update(self, **changes: Any) -> None:
        if self._bar is not None:
            self._start()
            self._bar.update(self._task, visible=True, **changes)

    def show(self, done: int, total: int) -> None:
        """Shows how much is done; a `progress` callback for the client's methods."""
        self.update(completed=done, total=total)

    def show_mib(self, done_bytes: int, total_bytes: int) -> None:
        """Shows a transfer's progress, in MiB."""
        self.show(done_bytes >> 20, max(1, total_bytes >> 20))
