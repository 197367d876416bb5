"""Only a terminal counts as one."""

import os
import sys

import pytest

from p2pnet.platforms.terminal import can_quote, is_terminal


def test_the_null_device_is_no_terminal() -> None:
    with open(os.devnull) as null:
        assert not is_terminal(null)


@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
def test_a_pseudo_terminal_is_one() -> None:
    controller, device = os.openpty()
    with open(controller, "rb"), open(device) as stream:
        assert is_terminal(stream)


@pytest.mark.parametrize("word", ['a" & b', "$(b)", "$HOME", "%PATH%", "a`nb"])
def test_windows_cannot_quote_what_one_of_its_shells_expands(
    word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert can_quote(word) == (sys.platform != "win32")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        found = can_quote(word), can_quote("price ($),share %")
    assert found == (False, True)
