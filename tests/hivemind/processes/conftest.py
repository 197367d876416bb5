"""These tests run real hivemind processes, and are skipped if hivemind is not installed."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from world import World


def _why_not() -> str:
    """The reason that `make` recorded for not installing hivemind."""
    reason = Path(sys.prefix, "no-hivemind.txt")
    message = reason.read_text().strip() if reason.exists() else "it is not installed"
    return f"no hivemind here (pip install 'p2pnet[hivemind]'): {message}"


@pytest.fixture(autouse=True, scope="session")
def _hivemind() -> None:
    # Do not import it: libp2p may be loaded, and the two cannot share a process.
    if importlib.util.find_spec("hivemind") is None:
        pytest.skip(_why_not())


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    """An empty world that a file's tests share. Fails if a gateway leaks processes or sockets."""
    with World(tmp_path_factory.mktemp("w")) as started:  # tmp_path is too long for sockets
        yield started


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            if isinstance(value, World):
                report.sections.append(("what the processes said", value.describe()))
    return report
