"""`tools/find-python.sh` prints a suitable Python, or one sentence about what is missing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "tools" / "find-python.sh"


def found(**environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", str(SCRIPT)], env=os.environ | environment, capture_output=True, text=True
    )


def test_the_running_python_is_accepted() -> None:
    assert found(PYTHON=sys.executable).stdout == f"{sys.executable}\n"


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        ({"PYTHON": "/no such/python"}, "'/no such/python' is not one that runs"),
        ({"PYTHON": "{old}"}, "is Python 3.9.2"),
        ({"PYTHON": "{bare}"}, "lacks its venv (package python3.11-venv)"),
    ],
)
def test_a_missing_or_unsuitable_python_is_reported(
    environment: dict[str, str], message: str, tmp_path: Path
) -> None:
    old = tmp_path / "python"
    old.write_text('#!/bin/sh\n[ "$1" = --version ] && echo Python 3.9.2\n')
    old.chmod(0o700)
    bare = tmp_path / "bare"  # like Debian's before python3-venv is installed
    bare.write_text(
        "#!/bin/sh\ncase $2 in *ensurepip*) exit 1;; *print*) echo python3.11-venv;; esac\n"
    )
    bare.chmod(0o700)
    result = found(
        **{name: value.format(old=old, bare=bare) for name, value in environment.items()}
    )
    assert result.returncode == 1
    assert message in result.stderr
    assert not result.stdout
