"""Byte tokens: texts round-trip, and the decoder never emits half a character."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.data.corpora import Decoder, decode, encode


@examples(100, as_written=1000)
@given(st.text())
def test_every_text_round_trips(text: str) -> None:
    text = text.encode("utf-8", "replace").decode()
    tokens = encode(text)
    assert tokens.dtype == np.int64
    assert decode(tokens) == text
    decoder = Decoder()
    assert "".join(decoder.feed(int(token)) for token in tokens) + decoder.finish() == text


def test_incomplete_character_is_buffered() -> None:
    decoder = Decoder()
    assert [decoder.feed(int(token)) for token in encode("aß€")] == ["a", "", "ß", "", "", "€"]
    assert decoder.finish() == ""


@examples(100, as_written=1000)
@given(st.lists(st.integers(0, 255)))
def test_any_bytes_decode(tokens: list[int]) -> None:
    decoder = Decoder()
    pieces = [decoder.feed(token) for token in tokens] + [decoder.finish()]
    assert "".join(pieces) == decode(np.array(tokens, np.int64))
