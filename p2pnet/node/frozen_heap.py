"""Keeps torch's objects out of full garbage collections, with `gc.freeze`.

A collection holds the GIL throughout. Scanning torch takes a tenth of a CPU second, and so seconds
at low priority on a busy machine, in which peers may declare the node failed.

Freezing also keeps every other existing object from being collected, and a node imports torch only
once it has a network. So the heap is unfrozen when that network is dropped, and frozen for good
when the node is next idle.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Hashable, Set

HEAP_POLL_S = 0.5  # below GPU_RELEASE_AFTER_S, after which a dropped network is collected
IDLE_POLLS = 20  # by then, the cancelled tasks of dropped networks have ended


async def freeze_heap(
    is_needed: Callable[[], bool],
    networks: Callable[[], Set[Hashable]],
    is_idle: Callable[[], bool],
) -> None:
    """Returns once the heap is frozen for good.

    Args:
        is_needed: whether the node has imported torch, and runs at low priority.
        networks: identifies those in memory.
        is_idle: whether no memory is reserved for networks.
    """
    await _until(is_needed)
    if frozen := networks():
        gc.freeze()
        await _until(lambda: not frozen <= networks())
        gc.unfreeze()
    await _until(is_idle, polls=IDLE_POLLS)
    gc.collect()
    gc.freeze()


async def _until(condition: Callable[[], bool], polls: int = 1) -> None:
    """Waits until a condition has held for that many polls in a row."""
    held = 0
    while held < polls:
        await asyncio.sleep(HEAP_POLL_S)
        held = held + 1 if condition() else 0
