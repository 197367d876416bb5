"""A command's progress bar, which `still_working` draws."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Self

from p2pnet.base.current_work import WorkStatus, doing


class ProgressBar:
    """Puts a count into the status line, from when its total is known until that is reached."""

    def __init__(self, what: str, total: int | None = None) -> None:
        self.what, self.done, self.total = what, 0, total
        self._unit = ""
        self._contexts = ExitStack()

    def __enter__(self) -> Self:
        self._contexts.enter_context(doing(self.status))
        return self

    def __exit__(self, *error: object) -> None:
        self._contexts.close()

    def status(self) -> WorkStatus:
        """What the status line shows now."""
        done, total = self.done, self.total
        if not total or done >= total:
            return WorkStatus()
        return WorkStatus(f"{self.what}: {done:,} of {total:,}{self._unit}", done / total)

    def show(self, done: int, total: int) -> None:
        """Shows how much is done; a `progress` callback for the client's methods."""
        self.done, self.total = done, total

    def show_mib(self, done_bytes: int, total_bytes: int) -> None:
        """Shows a transfer's progress, in MiB."""
        self._unit = " MiB"
        self.show(done_bytes >> 20, total_bytes >> 20)
