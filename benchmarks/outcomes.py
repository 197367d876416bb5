"""Which measurements failed or were skipped, and why."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console

from benchmarks.processes import Failed, Skipped


class Outcomes:
    """Lets the benchmark go on after a measurement that fails, and remembers it.

    Attributes:
        failed, skipped: the reasons, by the measurement's name.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self.failed: dict[str, str] = {}
        self.skipped: dict[str, str] = {}

    @contextmanager
    def measuring(self, name: str) -> Iterator[None]:
        """Announces a measurement, and shows the error that ends it."""
        self._say(f"{name} ...", "dim")
        try:
            yield
        except Skipped as error:
            self.skip(name, str(error))
        except Exception as error:
            self.failed[name] = str(error) if isinstance(error, Failed) else traceback.format_exc()
            self._say(f"{name} failed: {self.failed[name]}", "red")

    def skip(self, name: str, why: str) -> None:
        """Says why something is not measured on this machine."""
        self.skipped[name] = why
        self._say(f"{name} is skipped: {why}", "yellow")

    def _say(self, text: str, style: str) -> None:
        self._console.print(text, style=style, highlight=False, markup=False, soft_wrap=True)
