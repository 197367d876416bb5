"""How much a test does: its short form, or all that it was written for (`--as-written`)."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hypothesis import settings


@dataclass
class Scale:
    """Of this session; `tests/conftest.py` sets it before tests are imported."""

    as_written: bool = False


SCALE = Scale()


def examples(short: int, *, as_written: int) -> settings:
    """How many examples a property is tried with: always the same ones, however long they take."""
    from hypothesis import settings  # a second's work, for tests that need none

    count = as_written if SCALE.as_written else short
    return settings(max_examples=count, deadline=None, derandomize=True, database=None)


def parts(short: int, *, as_written: int) -> list[Any]:
    """So many seeds, to parametrize with: a few for `make test`, the others for `make more`."""
    import pytest

    count = as_written if SCALE.as_written else short
    few = -(-count // 20)
    return [range(few), pytest.param(range(few, count), marks=pytest.mark.more)]


def first(cases: Iterable[Any], count: int = 1) -> list[Any]:
    """What to parametrize with where a few of a kind will do: the others are for `make more`."""
    import pytest

    given = [it if isinstance(it, tuple) else (it,) for it in cases]
    others = [pytest.param(*it, marks=pytest.mark.more) for it in given[count:]]
    return [*(pytest.param(*it) for it in given[:count]), *others]


def cases(*axes: Iterable[Any]) -> list[tuple[Any, ...]]:
    """What to parametrize with: each value of each axis once; as written, every combination."""
    values = [list(axis) for axis in axes]
    if SCALE.as_written:
        return list(itertools.product(*values))
    return [
        tuple(axis[number % len(axis)] for axis in values)
        for number in range(max(map(len, values)))
    ]
