"""Finds phrases in many texts by binary search, however common their words are. Sans-I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

import numpy as np

from p2pnet.data.arrays import Array


class SuffixArray:
    """A suffix array over the words of some texts, which white space separates."""

    def __init__(self, texts: Iterable[str]) -> None:
        self._ids: dict[str, int] = {}
        self._words: list[int] = []
        ends = []
        for number, text in enumerate(texts):
            self._words += (self._ids.setdefault(word, len(self._ids)) for word in text.split())
            ends.append(len(self._words))
            self._words.append(-1 - number)  # a unique end, so that no match spans two texts
        self._starts = _sorted_suffixes(np.array(self._words, np.int64))
        self._texts = np.searchsorted(ends, self._starts)

    def find(self, phrase: str) -> Array:
        """The number of the text of each occurrence of a phrase. An empty one has none."""
        words = phrase.split()
        if not words or not all(word in self._ids for word in words):
            return self._texts[:0]
        wanted = [self._ids[word] for word in words]

        def words_at(start: int) -> list[int]:
            return self._words[start : start + len(wanted)]

        first = bisect_left(self._starts, wanted, key=words_at)
        return self._texts[first : bisect_right(self._starts, wanted, first, key=words_at)]


def _sorted_suffixes(words: Array) -> Array:
    """The starts of all suffixes in lexicographic order, by Manber and Myers' prefix doubling."""
    distinct, ranks = np.unique(words, return_inverse=True)
    length = 1  # of the prefixes that `ranks` orders
    while len(distinct) < len(words):
        # The last word is unique, so what wraps around decides nothing.
        pairs = ranks * len(distinct) + np.roll(ranks, -length)
        distinct, ranks = np.unique(pairs, return_inverse=True)
        length *= 2
    return np.argsort(ranks)
