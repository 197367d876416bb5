"""Command output: one JSON value, or text for people."""

from __future__ import annotations

import json
import math
import re
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, Self

import click

from p2pnet.base.text import printable
from p2pnet.cli import still_working
from p2pnet.cli.terminal import follow_stderr

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # all but tab and line feed


class Styled(str):
    """A line in colour or bold; see `click.style`. No other line may have escape sequences."""

    def __new__(cls, text: str, **style: Any) -> Self:
        """Styles a text that may come from a peer."""
        return super().__new__(cls, click.style(printable(text), **style))


def print_result(value: Any, as_json: bool, text: str | Iterable[str], none: str = "") -> None:
    """Prints a command's result as JSON or as text. `none` is printed if the text is empty.

    Control characters are replaced, so what peers supply cannot add lines to an iterable `text`.
    """
    if as_json:
        print_json(value)
        return
    for line in text.split("\n") if isinstance(text, str) else text:
        click.echo(line if isinstance(line, Styled) else printable(line))
        none = ""
    if none:
        click.echo(none)


def print_generated(text: str) -> None:
    """Prints a piece of a model's output, which hosts choose. A terminal gets no controls."""
    click.echo(_CONTROLS.sub("", text) if sys.stdout.isatty() else text, nl=False)


def print_json(value: Any) -> None:
    """Prints a JSON value on one line."""
    click.echo(json.dumps(finite(value), allow_nan=False))


def finite(value: Any) -> Any:
    """Replaces NaN and infinity, such as a diverged loss, by None: JSON has neither."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [finite(inner) for inner in value]
    return value


def date_text(at_ms: int, pattern: str = "%Y-%m-%d %H:%M") -> str:
    """Formats a time in this machine's time zone."""
    return time.strftime(pattern, time.localtime(at_ms / 1000))


def show_key(path: Path, whose: str, as_json: bool) -> None:
    """Prints the public key for a private key file, creating the file if it is missing.

    `whose` is the JSON key for the public key.
    """
    from p2pnet.net import identity

    public = identity.load_or_create(path).peer_id
    print_result({whose: public, "file": str(path)}, as_json, public)
    if not as_json:
        click.echo(f"The private key is in {path}: keep it secret, and back it up.", err=True)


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
