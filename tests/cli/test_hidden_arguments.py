"""`ps` shows a running command's name, and none of its arguments."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="others see no command line there")

# In place of the command, which must still get its arguments.
WAITING = """
import sys
from p2pnet import cli
cli.cli.main = lambda **_: print(*sys.argv[1:], flush=True) or sys.stdin.read() or 0
cli.main()
"""


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ("join p2pnet://club/secret", "p2pnet join"),
        ("--debug api --token secret --bootstrap=p2pnet://club/secret", "p2pnet api"),
        ("p2pnet://club/secret", "p2pnet"),
    ],
)
def test_only_the_commands_name_is_shown(arguments: str, shown: str) -> None:
    command = [sys.executable, "-c", WAITING, *arguments.split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as running:
        assert running.stdout.readline().decode().strip() == arguments
        process = psutil.Process(running.pid)
        assert " ".join(process.cmdline()).strip() == shown
        assert "PATH" in process.environ()
        if sys.platform == "linux":
            assert process.name() == "p2pnet"
    assert running.returncode == 0
