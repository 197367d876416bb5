"""Output on terminals with a limited encoding, on closed terminals, and on a full disk."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading

import pytest

from p2pnet.cli.log import print_error
from p2pnet.cli.output import Styled, print_generated, print_result
from p2pnet.cli.terminal import stop_requested
from p2pnet.platforms.processes import stop_signals

PRINT_PROGRAM = """
from p2pnet.cli.terminal import accept_any_locale, print_last
accept_any_locale()
print_last("Leaving… “ü” → 2 × 3 ≤ 7 ☃ Ω")
"""


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [
        ("koi8-r", 'Leaving... "u" -> 2 x 3 ≤ 7 ? ?'),
        ("iso8859-1", 'Leaving... "ü" -> 2 × 3 <= 7 ? ?'),
        ("utf-8", "Leaving… “ü” → 2 × 3 ≤ 7 ☃ Ω"),
    ],
)
def test_missing_characters_get_ascii_substitutes(encoding: str, expected: str) -> None:
    env = os.environ | {"PYTHONIOENCODING": encoding}
    done = subprocess.run(
        [sys.executable, "-c", PRINT_PROGRAM], env=env, capture_output=True, check=True
    )
    assert done.stdout.decode(encoding) == f"{expected}\n"


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_output_to_a_full_disk_is_no_internal_error() -> None:
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-m", "p2pnet", "--version"]
        env = os.environ | {"PYTHONUNBUFFERED": ""}
        done = subprocess.run(command, env=env, stdout=full, stderr=subprocess.PIPE, text=True)
    expected = "p2pnet: cannot write the output: the disk is full, so free some space\n"
    assert (done.returncode, done.stderr) == (1, expected)


def test_sighup_stops_a_node_except_under_nohup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        assert stop_signals() == (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        assert stop_signals() == (signal.SIGINT, signal.SIGTERM)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_only_a_second_interrupt_exits_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[int] = []
    monkeypatch.setattr(os, "_exit", ended.append)
    stop = threading.Event()
    for number in (signal.SIGHUP, signal.SIGHUP):
        stop_requested(stop, number, as_json=True)
    assert stop.is_set()
    assert ended == []
    stop_requested(stop, signal.SIGTERM, as_json=True)
    assert ended == [128 + signal.SIGTERM]


def test_a_peers_text_adds_no_lines_or_escape_sequences(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    text = "a\nb\x1b[2J\r"
    print_result(None, False, [text, Styled(text, bold=True)])
    print_generated(text)
    print_error(text)
    out, err = capsys.readouterr()
    assert out == "a b [2J \n\x1b[1ma b [2J \x1b[0m\na\nb[2J"
    assert err == "p2pnet: a\n  b [2J\n"
