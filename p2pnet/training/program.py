"""Where the code of a program's datasets and batch iterators runs.

A blocking or trio program's client has its event loop in another thread. That code must still run
in the program's own, since it may use thread-bound objects, such as an SQLite connection.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable, Iterable
from contextvars import ContextVar
from typing import TypeVar

from p2pnet.base.tasks import cancellable

T = TypeVar("T")


class Program:
    """An asyncio program, which shares its loop with the client. `api.portal` has the others."""

    def iterate(
        self, items: Callable[[], Iterable[T] | AsyncIterable[T]]
    ) -> Iterable[T] | AsyncIterable[T]:
        """Returns `items()` in a form that the client's loop may iterate."""
        return items()

    async def run_blocking(self, work: Callable[[], T]) -> T:
        """Runs a long function of the program, without blocking an event loop."""
        return await cancellable(work)


PROGRAM: ContextVar[Program] = ContextVar("program", default=Program())  # noqa: B039
"""The program for which the current call to the client runs."""
