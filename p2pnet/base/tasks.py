"""Waits for several things at once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from p2pnet.errors import RemoteError

T = TypeVar("T")

ASKED_AT_ONCE = 16


async def all_of(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Waits for all; if one fails, the others end, and it raises that error."""
    if len(each := list(work)) == 1:  # the usual case, without another task
        return [await each[0]]
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one) for one in each]
        return [task.result() for task in tasks]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def ask_each(keys: Iterable[str], ask: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """What `ask` returns for each, some at a time; without those for which a peer fails."""
    turns = asyncio.Semaphore(ASKED_AT_ONCE)
    found: dict[str, T] = {}

    async def one(key: str) -> None:
        async with turns:
            with suppress(RemoteError):
                found[key] = await ask(key)

    asked = list(keys)
    await asyncio.gather(*map(one, asked))
    return {key: found[key] for key in asked if key in found}
