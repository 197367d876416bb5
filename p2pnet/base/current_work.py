"""What this process is working on, for a command's status line. Any thread may use it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple


class WorkStatus(NamedTuple):
    """What some work does now, or "", and how much of it is done, from 0 to 1, if that is known."""

    text: str = ""
    share: float | None = None


class StatusLine:
    """Whether one shows `current_status`. Otherwise long work must report itself."""

    is_on = False


_sources: dict[object, Callable[[], WorkStatus]] = {}  # in the order in which they began


@contextmanager
def doing(status: Callable[[], WorkStatus]) -> Iterator[None]:
    """Describes the work of a block. `status` is called on another thread."""
    key = object()
    _sources[key] = status
    try:
        yield
    finally:
        del _sources[key]


def current_status() -> WorkStatus:
    """The newest work. If that has no share, it is a detail of the newest that has one."""
    found = [status for source in _sources.copy().values() if (status := source()).text]
    newest = found[-1] if found else WorkStatus()
    measured = [status for status in found if status.share is not None]
    if measured and newest.share is None:
        return WorkStatus(f"{measured[-1].text}; {newest.text}", measured[-1].share)
    return newest
