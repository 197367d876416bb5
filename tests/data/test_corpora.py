"""Texts as samples: each byte's target is the next byte, and only the remainder is dropped."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.data import corpora
from p2pnet.data.corpora import decode, is_text, open_text, samples
from p2pnet.errors import UsageError


@examples(100, as_written=1000)
@given(st.integers(1, 20), st.integers(0, 100))
def test_target_of_each_byte_is_the_next_byte(length: int, more: int) -> None:
    tokens = np.arange(length + 1 + more)
    x, y = samples(tokens, length)
    assert x.shape == y.shape == ((len(tokens) - 1) // length, length)
    assert np.array_equal(y, x + 1)
    assert np.array_equal(x.reshape(-1), tokens[: x.size])


def test_a_file_is_its_bytes(tmp_path: Path) -> None:
    path = tmp_path / "a text"
    path.write_bytes("naïve\n".encode())
    tokens = open_text(f"text:{path}")
    assert tokens.dtype == np.int64
    assert decode(tokens) == "naïve\n"


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_line_endings_are_normalized(tmp_path: Path, end: str) -> None:
    (tmp_path / "t").write_bytes(f"one{end}{end}two{end}".encode("utf-8-sig"))
    assert decode(open_text(f"text:{tmp_path / 't'}")) == "one\n\ntwo\n"


def test_the_reference_is_a_real_text_in_two_parts() -> None:
    train, test = open_text("python-reference:train"), open_text("python-reference:test")
    assert len(train) > 400_000
    assert len(train) / (len(train) + len(test)) == pytest.approx(0.9, abs=1e-4)
    assert "statement" in decode(train)
    assert "statement" in decode(test)


@pytest.mark.parametrize("ref", ["text:/there/is/none", "python-reference:all", "text:"])
def test_missing_text_is_refused(ref: str) -> None:
    assert is_text(ref)
    with pytest.raises(UsageError, match=r"no file|not a text|cannot be read"):
        open_text(ref)


def test_texts_that_do_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "short"
    path.write_bytes(b"12345678")
    tokens = open_text(f"text:{path}")
    assert len(samples(tokens, 7)[0]) == 1
    with pytest.raises(UsageError, match="a text of 8 bytes is too short"):
        samples(tokens, 8)
    monkeypatch.setattr(corpora, "TEXT_BYTES_MAX", 7)
    with pytest.raises(UsageError, match="has 8 bytes, the limit is 7"):
        open_text(f"text:{path}")


def test_other_references_are_not_texts() -> None:
    assert not is_text("digits:train")
    with pytest.raises(UsageError, match="is not a text"):
        open_text("digits:train")
