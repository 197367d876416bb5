"""Which outputs get live status rows, and which get plain lines."""

from __future__ import annotations

import io

import pytest

from p2pnet.cli.node import live_view


class Terminal(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        """See `io`."""
        return True


@pytest.mark.parametrize(
    ("variables", "seen"),
    [
        ({"TERM": "xterm"}, True),
        ({"TERM": "xterm", "NO_COLOR": "1"}, True),
        ({"TERM": "dumb"}, False),
        ({}, False),
        ({"TERM": "xterm", "CI": "true"}, False),
    ],
)
def test_only_an_interactive_foreground_terminal_gets_live_rows(
    variables: dict[str, str], seen: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TERM", "CI"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    in_front = True
    monkeypatch.setattr(live_view, "is_foreground", lambda out: in_front)
    assert live_view.is_interactive(Terminal()) == seen
    assert not live_view.is_interactive(io.StringIO())  # a pipe
    in_front = False  # after `p2pnet join &`
    assert not live_view.is_interactive(Terminal())
