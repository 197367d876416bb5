"""The status line keeps a terminal alive and a log short, and never garbles other output."""

import io
import sys
import threading
from itertools import pairwise

import click
import pytest
from click.testing import CliRunner

from p2pnet.base import current_work
from p2pnet.base.current_work import WorkStatus, current_status, doing
from p2pnet.cli import cli, still_working
from p2pnet.cli.options import CommonOptions
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.cli.still_working import PROGRESS_SWITCH, WATCHDOG_TICK_S, Watchdog, watching
from p2pnet.errors import UsageError


class Screen(io.StringIO):
    """A stream with a clock, which notes when it is written to."""

    def __init__(self, *, is_terminal=False):
        super().__init__()
        self.isatty = lambda: is_terminal
        self.now, self.times, self.written = 0.0, [0.0], threading.Event()
        self.watchdog = Watchdog(self, "importing", lambda: self.now)

    def write(self, text):
        self.times.append(self.now)
        count = super().write(text)
        self.written.set()
        return count

    def wait(self, seconds):
        for _ in range(int(seconds / WATCHDOG_TICK_S)):
            self.now += WATCHDOG_TICK_S
            self.watchdog.tick()


@pytest.fixture(autouse=True)
def switched_on(monkeypatch):
    monkeypatch.delenv(PROGRESS_SWITCH)
    monkeypatch.setattr(current_work, "_sources", {})
    monkeypatch.setattr(still_working, "is_foreground", lambda _: True)


def test_terminal_has_one_line_that_keeps_changing():
    screen = Screen(is_terminal=True)
    screen.wait(130)
    assert max(late - early for early, late in pairwise([*screen.times, screen.now])) < 4
    assert "p2pnet: importing [2 min 8 s]" in screen.getvalue()
    assert "\n" not in screen.getvalue()


def test_log_backs_off_to_a_line_a_minute():
    screen = Screen()
    with doing(lambda: WorkStatus(f"step {screen.now}", 0.5)):
        screen.wait(40 * 60)
    gaps = [late - early for early, late in pairwise(screen.times)]
    assert gaps == [2, 5, 10, 20, 40] + [60] * 38


def test_other_output_neither_hides_progress_in_a_log_nor_repeats_it():
    screen = Screen()
    for _ in range(120):
        screen.wait(20)
        screen.watchdog.write(screen, "epoch\n")
    assert screen.getvalue().count("importing") == 43


def test_bar_fits_the_terminal_and_returns_after_other_output():
    screen = Screen(is_terminal=True)
    with ProgressBar("rows") as bar, doing(lambda: WorkStatus("a peer's\n\x1b[2J text " * 9)):
        bar.show(3, 10)
        screen.watchdog.write(screen, "epoch\n")
        screen.wait(WATCHDOG_TICK_S)
    _, line = screen.getvalue().split("\r")
    assert line.startswith("███░░░░░░░ rows: 3 of 10; a peer's")
    assert line.endswith("... [0 s]")
    assert line.isprintable()
    assert len(line) < 80


def test_terminal_line_is_erased_before_other_output():
    screen, line = Screen(is_terminal=True), "p2pnet: importing [2 s]"
    screen.wait(2)
    screen.watchdog.write(screen, "Done.\n")
    assert screen.getvalue() == f"\r{line}\r{' ' * len(line)}\rDone.\n"


def test_unfinished_line_is_left_alone_until_the_user_ends_it():
    screen = Screen()
    screen.watchdog.write(screen, "Sign it? ")
    screen.wait(60)
    screen.watchdog.restart()
    screen.wait(4)
    assert screen.getvalue() == "Sign it? p2pnet: importing [3 s]\n"


def test_blocked_command_speaks_only_on_standard_error(monkeypatch):
    out, err = Screen(), Screen()
    monkeypatch.setattr(sys, "stdout", out)
    monkeypatch.setattr(sys, "stderr", err)
    monkeypatch.setattr(still_working, "FIRST_OUTPUT_GAP_S", 0)
    with watching("exporting"):
        assert err.written.wait(30)
        click.echo("result")
    assert (sys.stdout, out.getvalue()) == (out, "result\n")
    assert err.getvalue().startswith("p2pnet: exporting [")


def test_bar_gives_its_count_and_a_prompt_is_quiet():
    with watching("exporting"), ProgressBar("writing tensors") as bar:
        (watchdog,) = still_working._active
        assert current_status() == WorkStatus()
        bar.show(7, 28)
        with still_working.awaiting_user():
            assert watchdog.is_paused
        assert not watchdog.is_paused
        assert current_status() == ("writing tensors: 7 of 28", 0.25)
    assert current_status() == WorkStatus()


@pytest.mark.parametrize("flags", [(), ("--json",)])
@pytest.mark.parametrize(
    "command",
    [
        "train x",
        "export x --output o.npz",
        pytest.param("chat x"),
        "propose",
    ],
)
def test_commands_are_watched_unless_they_print_json(monkeypatch, command, flags):
    def connect(_, **options):
        raise UsageError(f"no node; {len(still_working._active)} watching")

    monkeypatch.setattr(CommonOptions, "connect", connect)
    result = CliRunner().invoke(cli, [*command.split(), *flags])
    # Also for `train` without --data, which is not what it lacks.
    assert str(result.exception) == f"no node; {int(not flags)} watching"
