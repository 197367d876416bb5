"""Reliability tests R1 to R32: they have a short form, and `make bar` runs the full one."""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Prints a measured figure for docs/design/reliability.md (visible with -s)."""

    def report(text: str) -> None:
        sys.stdout.write(f"\n[{request.node.name}] {text}\n")

    return report
