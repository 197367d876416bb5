"""Which measurements failed or were skipped, and why."""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console

from benchmarks.processes import Failed, Skipped


class Outcomes:
    """Records failed and skipped measurements, so that the other ones still run.

    Attributes:
        failed, skipped: the reasons, by the measurement's name.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self.failed: dict[str, str] = {}
        self.skipped: dict[str, str] = {}

    @contextmanager
    def measuring(self, name: str) -> Iterator[None]:
        """Announces a measurement, and records its error if it fails."""
        self._print(f"{name} ...", "dim")
        began = time.perf_counter()
        try:
            yield
            self._print(f"{name} took {time.perf_counter() - began:.0f} s", "dim")
        except Skipped as error:
            self.skip(name, str(error))
        except Exception as error:
            self.failed[name] = str(error) if isinstance(error, Failed) else traceback.format_exc()
            self._print(f"{name} failed: {self.failed[name]}", "red")

    def skip(self, name: str, why: str) -> None:
        """Records why a measurement cannot run on this machine."""
        self.skipped[name] = why
        self._print(f"{name} is skipped: {why}", "yellow")

    def _print(self, text: str, style: str) -> None:
        self._console.print(text, style=style, highlight=False, markup=False, soft_wrap=True)
