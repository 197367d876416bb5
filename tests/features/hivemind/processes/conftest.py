"""Every test here has hivemind's own processes: where it is not installed, all are skipped."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from world import World


def _why_not() -> str:
    """What `make` has found out, where there is no hivemind."""
    reason = Path(sys.prefix, "no-hivemind.txt")
    said = reason.read_text().strip() if reason.exists() else "it is not installed"
    return f"no hivemind here (pip install 'p2pnet[hivemind]'): {said}"


@pytest.fixture(autouse=True, scope="session")
def _hivemind() -> None:
    # Not imported: libp2p may be in this process, and the two cannot be in one.
    if importlib.util.find_spec("hivemind") is None:
        pytest.skip(_why_not())


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    """Nothing as yet; a file's tests share it. Fails if a gateway leaves processes or sockets."""
    with World(tmp_path_factory.mktemp("w")) as started:  # a test's own folder has a long name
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
