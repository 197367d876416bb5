"""Shared pytest set-up: event loops for async tests, test sizes, figures, and Ctrl-C.

An async test, or its module, names its event loop:

    pytestmark = pytest.mark.runs_on("virtual asyncio")

In virtual time the clock skips over waits. `limit_s` is a test's deadline on its loop's clock:
`runs_on("trio", limit_s=20)`.

Long tests run in a short form; `--as-written` runs them at full size.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import importlib
import inspect
import os
import shutil
import signal
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from scale import SCALE, Scale

pytest_plugins = ["durations"]

# So that a failed assertion in a shared helper shows its values, as it does in a test.
_SUPPORT = Path(__file__).with_name("support")
pytest.register_assert_rewrite(*(path.stem for path in _SUPPORT.glob("*/*.py")))

_FIGURE = "figure"
_COLLECTED = pytest.StashKey[list[pytest.Item]]()
_SLOW = (
    "tests/cluster/",
    "tests/hivemind/processes/",
    "tests/packaging/",
    "tests/test_community_benchmark.py",
    "tests/test_main_job.py",
)
_SLOW_BEGUN_BY = 0.7  # as a share of the other files
_NOT_FAST = (
    "tests/bar/",
    "tests/cluster/",
    "tests/hivemind/processes/",
    "tests/interop/",
    "tests/packaging/",
)

Test = Callable[[], Coroutine[Any, Any, None]]

REAL_LIMIT_S = 300.0
VIRTUAL_LIMIT_S = 3600.0
_ROOM_BYTES = 4 << 30


def _on_asyncio(test: Test, limit_s: float = REAL_LIMIT_S) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(limit_s):
            await test()

    asyncio.run(bounded())


def _on_virtual_asyncio(test: Test, limit_s: float = VIRTUAL_LIMIT_S) -> None:
    from virtual_time import run_in_virtual_time  # slow: imports all of a node

    run_in_virtual_time(test(), limit_s=limit_s)


def _on_trio(
    test: Test, limit_s: float = REAL_LIMIT_S, clock: trio.abc.Clock | None = None
) -> None:
    async def bounded() -> None:
        with trio.fail_after(limit_s):
            await test()

    trio.run(bounded, clock=clock)


def _on_virtual_trio(test: Test, limit_s: float = VIRTUAL_LIMIT_S) -> None:
    _on_trio(test, limit_s, trio.testing.MockClock(autojump_threshold=0))


_LOOPS: dict[str, Callable[..., None]] = {
    "asyncio": _on_asyncio,
    "virtual asyncio": _on_virtual_asyncio,
    "trio": _on_trio,
    "virtual trio": _on_virtual_trio,
}


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a test that is a coroutine; pytest itself runs the others."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    mark = pyfuncitem.get_closest_marker("runs_on")
    if mark is None or len(mark.args) != 1 or mark.args[0] not in _LOOPS:
        pytest.fail(
            f"{pyfuncitem.name} is a coroutine and needs an event loop: mark it, or its module, "
            f"with pytest.mark.runs_on and one of {', '.join(map(repr, _LOOPS))}",
            pytrace=False,
        )
    names = inspect.signature(pyfuncitem.obj).parameters
    arguments = {name: pyfuncitem.funcargs[name] for name in names}
    _LOOPS[mark.args[0]](functools.partial(pyfuncitem.obj, **arguments), **mark.kwargs)
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--as-written", action="store_true", help="no short forms: hours")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Spreads the slow files evenly over the first part of a parallel run.

    Tests that compute then use the cores while those on real processes wait, and no worker is
    left with a long file at the end.
    """
    if not hasattr(config, "workerinput"):
        return
    is_slow = {item.path: item.nodeid.startswith(_SLOW) for item in items}
    slow = [path for path in is_slow if is_slow[path]]
    others = [path for path in is_slow if not is_slow[path]]
    start = {path: _SLOW_BEGUN_BY * number / len(slow) for number, path in enumerate(slow)}
    start |= {path: number / len(others) for number, path in enumerate(others)}
    items.sort(key=lambda item: start[item.path])


def pytest_collection_finish(session: pytest.Session) -> None:
    """Excludes the loaded modules from garbage collection, which they stretch to 0.15 s or more."""
    importlib.import_module("hypothesis")  # it warns if it is imported later
    if hasattr(session.config, "workerinput"):
        importlib.import_module("torch._dynamo")  # torch imports it lazily
    gc.freeze()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Adds the markers that follow from a test's name, folder and other markers."""
    if "mutant" in item.name:
        item.add_marker("release")
    if (kept := item.get_closest_marker("ci_cases")) and item.callspec.id not in kept.args:
        item.add_marker("release")
    if item.nodeid.startswith(_NOT_FAST):
        item.add_marker("medium")
    if any(map(item.get_closest_marker, ("alone", "release"))):
        item.add_marker("more")
    item.config.stash.setdefault(_COLLECTED, []).append(item)


@pytest.fixture
def collected(pytestconfig: pytest.Config) -> list[pytest.Item]:
    """All tests that this session has collected, also those that it has deselected."""
    return pytestconfig.stash[_COLLECTED]


@pytest.fixture(scope="session")
def scale() -> Scale:
    """The scale of this session."""
    return SCALE


@pytest.fixture
def figure(record_property: Callable[[str, object], None]) -> Callable[[str], None]:
    """Records a line with a measurement; all are printed at the end of the run."""
    return lambda line: record_property(_FIGURE, line)


def pytest_configure(config: pytest.Config) -> None:
    # As in `p2pnet sim`: by default, collecting cycles takes a tenth of the time, or more.
    gc.set_threshold(100_000)
    # As in a node: torch's threads must not spin on cores that other tests need.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # How many of these lines a command prints depends on the machine's load.
    os.environ["P2PNET_PROGRESS"] = "0"
    # Tests write thousands of small files: use a RAM disk if it has room.
    # Wine sees it too, but pytest there fails to clean up after Linux's runs.
    in_memory = Path("/dev/shm")
    has_one = sys.platform == "linux" and in_memory.is_dir()
    if has_one and shutil.disk_usage(in_memory).free > _ROOM_BYTES:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(in_memory))
    # The option is unknown if pytest was started in another directory; then use the short form.
    SCALE.as_written = bool(config.getoption("--as-written", default=False))
    # Shells start background jobs with SIGINT ignored, and children would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    figures = [
        value
        for reports in terminalreporter.stats.values()
        for report in reports
        if getattr(report, "when", "") == "call"
        for name, value in report.user_properties
        if name == _FIGURE
    ]
    if figures:
        terminalreporter.section("figures, as measured on this machine in this run")
        for line in figures:
            terminalreporter.line(line)
