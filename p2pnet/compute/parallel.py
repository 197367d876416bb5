"""Fork-join parallelism for a function that runs in a compute worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")
Item = TypeVar("Item")

# Has up to this many other workers make a call once they are idle. Set only in a worker.
Borrow = Callable[[Callable[[], None], int], Sequence[Future[None]]]
BORROW = ContextVar[Borrow | None]("borrow", default=None)
JOIN = ContextVar[Callable[[Sequence[Future[None]]], object]]("join", default=wait)  # for them
TILE_WORKERS = ContextVar[int]("tile_workers", default=0)  # see `tiling`
IS_FUSED = ContextVar[bool]("is_fused", default=False)  # likewise


@contextmanager
def tiling(workers: int, *, is_fused: bool = False) -> Iterator[None]:
    """Has this thread's layers compute in tiles, on up to this many workers; 0: without tiles.

    With `is_fused`, short packs run in CPU kernels that also dequantize the weights.
    """
    workers_token, fused_token = TILE_WORKERS.set(workers), IS_FUSED.set(is_fused)
    try:
        yield
    finally:
        TILE_WORKERS.reset(workers_token)
        IS_FUSED.reset(fused_token)


def in_parallel(fn: Callable[[Item], T], items: Sequence[Item], width: int) -> list[T]:
    """Maps `fn` over items in this worker and in idle ones, at most `width` at a time.

    Items start in order. After an error none starts, and that of the earliest item is raised.
    """
    borrow = BORROW.get()
    if borrow is None or min(width, len(items)) < 2:
        return [fn(item) for item in items]
    places, results, errors = iter(range(len(items))), dict[int, T](), dict[int, BaseException]()

    def take() -> None:
        while not errors and (place := next(places, None)) is not None:
            try:
                results[place] = fn(items[place])
            except BaseException as error:
                errors[place] = error

    others = borrow(take, min(width, len(items)) - 1)
    take()
    JOIN.get()([other for other in others if not other.cancel()])
    if errors:
        raise errors[min(errors)]
    return [results[place] for place in range(len(items))]
