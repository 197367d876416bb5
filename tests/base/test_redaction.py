"""Texts for peers lose their paths and URLs' secrets, and nothing else."""

from __future__ import annotations

import pytest

from p2pnet.base.redaction import public_place, redacted


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot write /home/ann/.p2pnet/blobs/0a: full", "cannot write <path>: full"),
        ("[Errno 13] denied: '/mnt/Ann's disk/x'", "[Errno 13] denied: '<path>'"),
        ("/srv/ann is on /dev/sda1.", "<path> is on <path>."),
        ("/home/Ann Lee is full", "<path> is full"),
        ("no ~/ann/a.so (file:///home/ann/b)", "no <path> (<path>)"),
        ("https://ann:pw@host/a.csv?key=1/2: 404", "https://host/a.csv: 404"),
        ("by socks5://ann:pw@proxy:1080", "by socks5://proxy:1080"),
        ("at:/home/ann/a: {../ann/b", "at:<path>: {<path>"),
        ("no ./ann/a.csv", "no <path>"),
        (r"cannot write C:\Users\Zoë Lee\.p2pnet\0a: full", "cannot write <path>: full"),
        (r"denied: 'C:\\Users\\ann\\x' -> 'd:/ann'", "denied: '<path>' -> '<path>'"),
        (r"no \\nas\ann\a.csv, \\?\C:\ann\b: (..\ann\c)", "no <path>, <path>: (<path>)"),
        ("one\n\x1b[2Jtwo\u202e", "one  [2Jtwo "),
    ],
)  # fmt: skip
def test_private_parts_are_removed(
    text: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/Ann Lee")
    assert redacted(text) == expected == redacted(expected)


@pytest.mark.parametrize(
    "text",
    [
        "cannot dial /ip4/192.0.2.1/tcp/4001 or /dnsaddr/example.org for /p2pnet/kad/1.0.0",
        "step 3/4 of user/model at 5 MiB/s, and 1 / 2",
        r"the token b'\x00\\' is not in 1:2/3",
        "not started with --state s3://bucket/states",
    ],
)
def test_other_text_stays(text: str) -> None:
    assert redacted(text) == text


def test_a_place_keeps_its_name() -> None:
    assert public_place("https://ann:p@w@host:1/a.csv?key=1#token") == "https://host:1/a.csv"
    assert public_place("ann/photos/") == "photos"
