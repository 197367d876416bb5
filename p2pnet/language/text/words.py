"""Compares texts without regard to case, spacing, punctuation and Unicode normalization."""

from __future__ import annotations

import unicodedata

_OPERATORS = "-+*/="


def spaced_words(text: str) -> str:
    """A text without punctuation, and with a space around each word, so only whole ones match."""
    text = folded(text)
    spaced = text.translate({ord(char): _spaced(char) for char in set(text)})
    return f" {' '.join(spaced.split())} "


def _spaced(char: str) -> str:
    """A character as a part of a word, as a word of its own, or as a space."""
    # Chinese and Japanese have no spaces between words.
    if char in _OPERATORS or (char.isalnum() and unicodedata.east_asian_width(char) == "W"):
        return f" {char} "
    is_mark = unicodedata.category(char).startswith("M")  # such as the vowel signs of Hindi
    return char if char.isalnum() or is_mark or char == "_" else " "


def folded(text: str) -> str:
    """A text in lower case and one normal form."""
    return unicodedata.normalize("NFC", text.casefold())
