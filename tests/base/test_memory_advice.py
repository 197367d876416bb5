"""A refusal's command keeps the user's other flags, and never asks for too little memory."""

import pytest

from p2pnet.base.memory_advice import FitsWithError, join_advice, refusal_text


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ("import m --name a", "import m --name a --weights int4"),
        ("import m --weights int8 --json", "import m --json --weights int4"),
        ("import --weights=int8 -- -m", "import --weights int4 -- -m"),
    ],
)
def test_settings_replace_their_flags(given: str, wanted: str) -> None:
    assert FitsWithError({"weights": "int4"}, "").corrected(given.split()) == wanted.split()


@pytest.mark.parametrize(("size_bytes", "size"), [(1, "1MiB"), ((4 << 30) + 1, "4.1GiB")])
def test_memory_is_rounded_up(size_bytes: int, size: str) -> None:
    text = refusal_text("lm", join_advice("lm", "", size_bytes))
    assert text.startswith(f"`p2pnet join --memory {size}`")


def test_a_reason_without_a_command_is_introduced() -> None:
    assert refusal_text("lm", "it is too small") == "lm cannot be placed: it is too small"
