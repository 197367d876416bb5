"""The fork server cleans up its processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from fork_server import ForkServer


def test_timed_out_command_is_killed_and_leaks_no_file(tmp_path: Path) -> None:
    server = ForkServer()
    forever = [sys.executable, "-c", "import signal; signal.pause()"]
    try:
        with (tmp_path / "stderr").open("wb") as stderr:
            forked = server.start(forever, dict(os.environ), stderr.fileno())
        with pytest.raises(subprocess.TimeoutExpired):
            forked.communicate(0.1)
        assert forked.returncode == -signal.SIGKILL
        assert forked.stdout.closed
    finally:
        server.close()


def test_a_command_has_no_deadline_while_it_advances(tmp_path: Path) -> None:
    server, counts = ForkServer(), [1, 2, 3, 3]
    forever = [sys.executable, "-c", "import signal; signal.pause()"]
    try:
        with (tmp_path / "stderr").open("wb") as stderr:
            forked = server.start(forever, dict(os.environ), stderr.fileno())
        with pytest.raises(subprocess.TimeoutExpired):
            forked.communicate(0.01, lambda: counts.pop(0))
        assert not counts
    finally:
        server.close()
