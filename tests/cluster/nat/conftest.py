"""A virtual internet for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from homes import Homes

from p2pnet.demo.virtual_internet import Internet


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[Homes]:
    with Internet() as internet:
        nodes = Homes(internet, tmp_path)
        try:
            yield nodes
        finally:
            nodes.end()
