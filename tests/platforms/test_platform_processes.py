"""Signals, priorities, clocks and standard streams work alike on every system."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import Future
from itertools import pairwise
from pathlib import Path
from xml.etree import ElementTree

import psutil
import pytest
from click.testing import CliRunner

import p2pnet
from p2pnet.bootstrap.sources import check_installed
from p2pnet.cli import cli
from p2pnet.errors import UsageError
from p2pnet.platforms import clocks, system
from p2pnet.platforms.processes import OWN_GROUP, on_signal, result_of

WINDOWS = sys.platform == "win32"
CHILD = """
import sys, psutil, trio
from p2pnet.platforms import priorities, processes, system, terminal
terminal.prepare_streams()
processes.stop_signals()
assert priorities.apply(priorities.current())
assert priorities.apply(priorities.lowered(priorities.current()))
system.trim_heap()
print(int(psutil.Process().nice()), sys.stdin.readline(), end="")
trio.run(processes.wait_for_end_of_input)
"""


def test_no_other_package_asks_for_the_system() -> None:
    root = Path(p2pnet.__file__).parent
    asks = re.compile(rb"sys\.platform|os\.name\b|platform\.system|import (fcntl|termios|pwd)\b")
    others = (path for path in root.rglob("*.py") if path.parent != root / "platforms")
    assert not [path for path in others if asks.search(path.read_bytes())]


def test_child_has_low_priority_and_pipes_in_utf8() -> None:
    line = "Zoë 王 →\n".encode()
    environment = {**os.environ, "LC_ALL": "C.UTF-8", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    command = (sys.executable, "-c", CHILD)
    done = subprocess.run(command, input=line, capture_output=True, env=environment, **OWN_GROUP)
    assert done.returncode == 0, done.stderr
    priority, text = done.stdout.split(b" ", 1)
    assert text == line
    assert int(priority) == psutil.BELOW_NORMAL_PRIORITY_CLASS if WINDOWS else int(priority) >= 10


def test_signal_reaches_the_loop() -> None:
    async def main() -> None:
        stop = asyncio.Event()
        on_signal(asyncio.get_running_loop(), signal.SIGTERM, stop.set)
        signal.raise_signal(signal.SIGTERM)
        await asyncio.wait_for(stop.wait(), 10)

    before = signal.getsignal(signal.SIGTERM)
    try:
        asyncio.run(main())
    finally:
        signal.signal(signal.SIGTERM, before)


def test_waiting_for_a_result_times_out_or_returns_it() -> None:
    future = Future[int]()
    with pytest.raises(TimeoutError):
        result_of(future, 0.01)
    threading.Thread(target=future.set_result, args=(1,)).start()
    assert result_of(future, None) == 1


def test_clock_has_steps_under_a_millisecond() -> None:
    times = sorted({clocks.monotonic() for _ in range(1000)})
    assert any(late - early < 1e-3 for early, late in pairwise(times))


def test_hivemind_is_refused_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "NAME", "Windows")
    with pytest.raises(UsageError, match="hivemind does not run on Windows"):
        check_installed()


def test_windows_task_names_any_data_dir_in_ascii(tmp_path: Path) -> None:
    data_dir = tmp_path / "Zoë 王 & co"
    result = CliRunner().invoke(cli, ["service-file", "windows", "--data-dir", str(data_dir)])
    assert "schtasks /Create" in result.stderr
    task = ElementTree.fromstring(result.stdout.encode("ascii"))
    arguments = f'-m p2pnet.cli.node.supervisor --data-dir "{data_dir}"'
    assert task.findtext(".//{*}Arguments") == arguments
    assert task.findtext(".//{*}LogonTrigger/{*}UserId")
