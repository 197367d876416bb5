"""Each system is asked to stay awake in its own way. Unix's programs are replaced by scripts."""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

import pytest

from p2pnet.platforms import sleep, system
from p2pnet.platforms.sleep import SleepInhibitor, can_prevent_sleep, find_gnome_session

unix_only = pytest.mark.skipif(sys.platform == "win32", reason="Windows needs no program")


@pytest.fixture(autouse=True)
def linux_with_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "NAME", "Linux")
    monkeypatch.setattr(sleep, "_SYSTEMD_RUNS", tmp_path)
    monkeypatch.setattr(sleep, "_EXIT_S", 60.0)  # a busy machine may start a script late
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", "")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


def write_program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@unix_only
@pytest.mark.parametrize(
    ("name", "desktop", "program", "flag"),
    [
        ("Darwin", "", "caffeinate", "-i"),
        ("Linux", "ubuntu:GNOME", "gnome-session-inhibit", "--inhibit suspend"),
        ("Linux", "KDE", "systemd-inhibit", "--what=sleep"),
    ],
)
def test_one_program_runs_until_its_input_is_closed(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    desktop: str,
    program: str,
    flag: str,
) -> None:
    monkeypatch.setattr(system, "NAME", name)
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", desktop)
    write_program(tmp_path / program, 'echo "$@" >>"$0.log"; cat; echo ended >>"$0.log"')
    inhibitor = SleepInhibitor()
    inhibitor.hold()
    inhibitor.hold()
    inhibitor.release()
    arguments, end = (tmp_path / f"{program}.log").read_text().splitlines()
    assert flag in arguments
    assert end == "ended"


@unix_only
def test_a_service_that_starts_before_gnome_asks_each_of_its_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleep, "_SESSION_BUS_S", 60.0)
    systemd, gnome, log = "systemd-inhibit", "gnome-session-inhibit", tmp_path / "log"
    for program in (systemd, gnome):
        write_program(tmp_path / program, f'cat; echo {program} >>"{log}"')
    inhibitor = SleepInhibitor()
    for reply in ("exit 1", "echo s :1.7", "echo s :1.7", "echo s :1.90", "exit 1"):
        write_program(tmp_path / "busctl", reply)
        inhibitor.hold(find_gnome_session())
    inhibitor.release()
    assert log.read_text().split() == [systemd, gnome, gnome, systemd]


@unix_only
def test_a_refusal_is_noticed(tmp_path: Path) -> None:
    write_program(tmp_path / "systemd-inhibit", "exit 1")
    inhibitor = SleepInhibitor()
    inhibitor.hold()
    inhibitor._child.wait(60)
    with pytest.raises(OSError, match="systemd-inhibit ended with exit code 1"):
        inhibitor.hold()


def test_a_container_cannot_prevent_sleep(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert can_prevent_sleep()
    monkeypatch.setattr(sleep, "_SYSTEMD_RUNS", tmp_path / "missing")
    assert not can_prevent_sleep()


@pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
def test_windows_requires_the_system_until_the_release() -> None:
    def is_required() -> bool:
        return bool(ctypes.windll.kernel32.SetThreadExecutionState(0) & sleep._ES_SYSTEM_REQUIRED)

    inhibitor = SleepInhibitor()
    inhibitor.hold()
    assert is_required()
    inhibitor.release()
    assert not is_required()
