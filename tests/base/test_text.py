"""Text in the encodings that editors write."""

from __future__ import annotations

import pytest

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError

TEXT = "Die Straße\nist naß, das Café ist zu.\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_common_editor_encodings_are_decoded(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


def test_byte_orders() -> None:
    assert decode_text(b"\xfe\xff\0a") == decode_text(b"\xff\xfea\0") == "a"


def test_other_encodings_are_reported_with_the_line_and_a_fix() -> None:
    with pytest.raises(MalformedError, match=r"line 1 is not UTF-8; .* `iconv -f WINDOWS-1252"):
        decode_text(TEXT.encode("cp1252"))
    with pytest.raises(MalformedError, match="not text"):
        decode_text(bytes(range(255)))
    with pytest.raises(MalformedError, match="damaged"):
        decode_text("é".encode("utf-16")[:-1])
