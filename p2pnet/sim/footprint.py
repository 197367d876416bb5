"""Measures what a simulated node holds in memory and on disk, the same way on every machine."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Mapping
from typing import Any

_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_SIMULATOR = ("p2pnet.testing", "p2pnet.sim", "p2pnet.v1")


def table_sizes(*roots: object) -> Counter[str]:
    """Counts the items in all containers that production objects reach from `roots`.

    The keys are "Class.attribute". The simulator's own objects are not entered.
    """
    sizes: Counter[str] = Counter()
    seen: dict[int, None] = {}
    waiting = deque(held for root in roots for held in _attributes(root))
    while waiting:
        name, value = waiting.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = None
        module = type(value).__module__
        if isinstance(value, _CONTAINERS):
            sizes[name] += len(value)
            items = value.values() if isinstance(value, dict) else value
            waiting.extend((name, item) for item in items)
        elif module.startswith("p2pnet.") and not module.startswith(_SIMULATOR):
            waiting.extend(_attributes(value))
    return sizes


def _attributes(value: object) -> Iterator[tuple[str, object]]:
    slots = [name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ())]
    for name in (*getattr(value, "__dict__", ()), *slots):
        yield f"{type(value).__name__}.{name}", getattr(value, name, None)


def file_counts(disk: Mapping[str, Any]) -> Counter[str]:
    """Counts the files in each folder of a simulated disk, and the records in its other files."""
    return Counter(
        {f"disk: {name}": len(kept) for name, kept in disk.items() if isinstance(kept, _CONTAINERS)}
    )
