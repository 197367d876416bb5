"""Files with a kind, a version and a checksum."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from p2pnet.base.versioned_files import HEAD_BYTES, MessageFormat, seal, unseal, unusable
from p2pnet.errors import LocalError, NewerError
from p2pnet.v1.common_pb2 import Signed


@pytest.mark.parametrize("body", [b"", b"x", bytes(100_000)], ids=["empty", "short", "long"])
def test_round_trip(body: bytes) -> None:
    assert unseal(b"test", 3, seal(b"test", 3, body)) == body


def test_every_changed_bit_is_noticed() -> None:
    data = seal(b"abc", 1, b"a body")
    for at in range(len(data)):
        for bit in range(8):
            changed = bytearray(data)
            changed[at] ^= 1 << bit
            with pytest.raises(LocalError):
                unseal(b"abc", 1, bytes(changed))


def test_every_truncation_is_noticed() -> None:
    data = seal(b"test", 1, random.Random(0).randbytes(50))
    for length in range(len(data)):
        with pytest.raises(LocalError):
            unseal(b"test", 1, data[:length])
    assert len(data) == HEAD_BYTES + 50


def test_error_names_the_problem() -> None:
    data = seal(b"one", 1, b"")
    for kind, version, what in ((b"two", 1, "another kind"), (b"one", 2, "has version 1, but")):
        with pytest.raises(LocalError, match=what):
            unseal(kind, version, data)


def test_a_file_of_a_newer_version_is_not_called_damaged() -> None:
    with pytest.raises(NewerError) as newer:
        unseal(b"one", 1, seal(b"one", 2, b"another layout"))
    message = str(unusable("the/file", newer.value, "the/file is damaged"))
    assert message == "the/file was written by a newer p2pnet: update this one to read it"
    with pytest.raises(LocalError) as damaged:
        unseal(b"one", 1, seal(b"one", 1, b"")[:-1])
    assert str(unusable("the/file", damaged.value, "it is damaged")) == "it is damaged"


def test_a_message_is_read_back_unless_its_file_is_missing_or_empty(tmp_path: Path) -> None:
    file_format, file = MessageFormat(Signed, b"test", version=1, bytes_max=99), tmp_path / "file"
    assert file_format.read(file) is file_format.read(None) is None
    file.write_bytes(file_format.seal(Signed(payload=b"text")))
    assert file.read_bytes() == seal(b"test", 1, b"\n\x04text")
    assert file_format.read(file) == Signed(payload=b"text")
    file.write_bytes(b"")
    with pytest.raises(LocalError, match="truncated"):
        file_format.read(file)
