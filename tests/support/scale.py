"""The size of tests: their short form, or their full size with `--as-written`."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hypothesis import settings


@dataclass
class Scale:
    """This session's scale; `tests/conftest.py` sets it before tests are imported."""

    as_written: bool = False


SCALE = Scale()


def examples(short: int, *, as_written: int) -> settings:
    """Hypothesis settings with a fixed set of examples and no limit of time."""
    from hypothesis import HealthCheck, settings  # takes a second to import

    count = as_written if SCALE.as_written else short
    return settings(
        max_examples=count,
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )


def parts(short: int, *, as_written: int) -> list[Any]:
    """Seeds to parametrize with: a few for CI, the rest for `make release-check`."""
    import pytest

    count = as_written if SCALE.as_written else short
    few = -(-count // 20)
    return [range(few), pytest.param(range(few, count), marks=pytest.mark.release)]


def first(cases: Iterable[Any], count: int = 1) -> list[Any]:
    """Parametrizes `make test` with the first `count` cases, and `make more` with the rest."""
    import pytest

    given = [case if isinstance(case, tuple) else (case,) for case in cases]
    others = [pytest.param(*case, marks=pytest.mark.more) for case in given[count:]]
    return [*(pytest.param(*case) for case in given[:count]), *others]


def cases(*axes: Iterable[Any]) -> list[tuple[Any, ...]]:
    """Parameters that cover each value of each axis once; at full size, every combination."""
    values = [list(axis) for axis in axes]
    if SCALE.as_written:
        return list(itertools.product(*values))
    return [
        tuple(axis[number % len(axis)] for axis in values)
        for number in range(max(map(len, values)))
    ]
