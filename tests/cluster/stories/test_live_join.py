"""`p2pnet join` in an emulated terminal: the live status rows, resizing, and shutdown."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from swarm import COMMAND, LOOPBACK, STOP_S, environment, run
from terminal import Terminal


def joining(home: Path, *options: str, **variables: str) -> Terminal:
    """Starts a node in its own terminal."""
    join = ("join", "--data-dir", str(home / "node"), "--listen", LOOPBACK, "--no-lan")
    return Terminal(home, *join, *options, **variables)


@pytest.fixture
def first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    terminal = joining(tmp_path_factory.mktemp("first"))
    yield terminal
    terminal.close()


@pytest.mark.more
def test_live_rows_show_the_nodes_work(
    first: Terminal, tmp_path_factory: pytest.TempPathFactory
) -> None:
    first.shows("no other peers yet")
    addr = next(line for line in b"".join([first.raw]).decode().split() if "/p2p/" in line)
    assert not first.echoes
    assert first.colours == {"default"}
    first.type("some keys\n\n")

    home = tmp_path_factory.mktemp("second")
    second = joining(home, "--bootstrap", addr, TERM="dumb")
    try:
        second.shows("Others reach this machine directly.")
        first.shows("1 other: …")
        first.shows(" has joined")
        second.process.send_signal(signal.SIGTERM)
        assert second.process.wait(STOP_S) == 0
        second.shows("Left.")
        assert b"\x1b" not in second.raw
    finally:
        second.close()
    first.shows(" has left")

    for columns, lines in ((60, 30), (100, 24)):
        first.is_redrawn(columns, lines)
        shown = "\n".join(first.lines)
        assert shown.count("no other peers yet") == 1
        assert shown.count("Others can join with:") == 1
        assert "some keys" not in shown

    first.type("\x03")
    assert first.process.wait(STOP_S) == 0
    first.shows("Left.")
    end = [line for line in first.lines if line]
    assert end[-2:] == ["Leaving… (press Ctrl-C again to exit immediately)", "Left."]
    assert end[-3].endswith(" has left")  # the status rows remain
    assert first.echoes


@pytest.mark.more
def test_a_held_terminal_stops_neither_the_node_nor_its_shutdown(tmp_path: Path) -> None:
    def command(name: str) -> None:
        done = run([*COMMAND, name, "--data-dir", str(tmp_path / "node")], environment(tmp_path))
        assert done.rc == 0, done.err

    terminal = joining(tmp_path, "--no-port-mapping", PYTHONUNBUFFERED="")
    try:
        terminal.shows("no other peers yet")
        terminal.hold_output(True)
        command("pause")
        command("members")
        terminal.hold_output(False)
        terminal.shows("Paused: its owner has paused it")

        terminal.hold_output(True)
        command("resume")
        terminal.process.send_signal(signal.SIGTERM)
        assert terminal.process.wait(STOP_S) == 0
        assert terminal.echoes
    finally:
        terminal.close()
