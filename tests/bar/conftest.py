"""Reliability tests R1 to R32: they have a short form, and `make bar` runs the full one."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator

import pytest


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Prints a measured figure for docs/reliability.md (visible with -s)."""

    def report(text: str) -> None:
        sys.stdout.write(f"\n[{request.node.name}] {text}\n")

    return report


@pytest.fixture
def rare_collections() -> Iterator[None]:
    """Collects cycles as seldom as `p2pnet sim`. Otherwise that takes most of a large run."""
    before = gc.get_threshold()
    gc.set_threshold(100_000)
    yield
    gc.set_threshold(*before)
