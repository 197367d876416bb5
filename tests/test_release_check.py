"""`make release-check` repeats only the parts that have not passed on the current commit."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "tools" / "release-check.sh"
MAKEFILE = """\
first second third timed-alone bench-smoke:
\t@echo $@ >>build/ran
\t@test ! -e build/$@.broken
editing:
\t@echo $@ >>build/ran
\t@touch new-file
writing:
\t@echo $@ >build/pipe
reading:
\t@cat build/pipe >>build/ran
"""


def git(*args: str) -> None:
    settings = ["-c", "user.name=Ann", "-c", "user.email=ann@example.org", "-c", "commit.gpgsign="]
    subprocess.run(["git", *settings, *args], check=True, capture_output=True)


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("GIT_")]:  # as in a hook
        monkeypatch.delenv(name)
    Path("Makefile").write_text(MAKEFILE)
    Path(".gitignore").write_text("build\n")
    Path("build").mkdir()
    git("init")
    git("add", ".")
    git("commit", "-m", "Begin")


def check(*parts: str, at_once: int = 1) -> tuple[list[str], str]:
    """The parts that ran, and the error."""
    ran, env = Path("build/ran"), {**os.environ, "AT_ONCE": str(at_once)}
    ran.write_text("")
    done = subprocess.run([SCRIPT, *parts], env=env, capture_output=True, text=True, timeout=60)
    assert bool(done.returncode) == bool(done.stderr), done
    return ran.read_text().split(), done.stderr


def test_only_failed_parts_are_repeated_until_the_next_commit() -> None:
    parts = ["first", "second", "third"]
    Path("build/second.broken").touch()
    ran, error = check(*parts)
    assert ran == parts
    assert error.startswith("Failed: second.")
    Path("build/second.broken").unlink()
    assert check(*parts) == (["second"], "")
    assert check(*parts) == ([], "")
    git("commit", "--allow-empty", "-m", "Change")
    assert check(*parts) == (parts, "")


@pytest.mark.parametrize("timed", ["timed-alone", "bench-smoke"])
def test_parts_run_side_by_side_unless_they_measure_time(timed: str) -> None:
    os.mkfifo("build/pipe")  # at which each of two parts waits for the other
    assert check(timed, "writing", "reading", at_once=3) == (["writing", timed], "")


def test_ignoring_errors_does_not_pass_a_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAKEFLAGS", "i")
    Path("build/first.broken").touch()
    assert check("first")[1].startswith("Failed: first.")


def test_nothing_counts_with_uncommitted_changes() -> None:
    ran, error = check("editing", "first")
    assert ran == ["editing"]
    assert "checkout has changed" in error
    ran, error = check("first")
    assert not ran
    assert "commit or remove" in error
    Path("new-file").unlink()
    assert check("editing")[0] == ["editing"]
