"""Tokenizes documents of any size for training, in bounded memory and on all cores.

A long document is tokenized in chunks. A chunk ends at a word boundary where a test shows that no
token spans it. The next chunk is tokenized behind the end of the previous one, whose tokens are
then dropped, because some tokenizers treat the start of a text specially. The result is that of
tokenizing the document whole, unless it has CHUNK_CHARS_MAX characters without such a boundary.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from itertools import islice
from typing import NamedTuple

import numpy as np

from p2pnet.data.token_samples import Array, TokenWriter, cut
from p2pnet.language.text.tokenizer import Tokenizer

CHUNK_CHARS = 1 << 14
CHUNK_CHARS_MAX = 1 << 20
BATCH_CHARS = 8 * CHUNK_CHARS * min(os.cpu_count() or 1, 64)
_CONTEXT_CHARS = 128
_TRIES = 4  # boundaries per chunk's length of text
_WORD_END = re.compile(r"(?<=\w)\W")


class _Chunk(NamedTuple):
    """A part of a document. The first `context` tokens of `text` belong to the previous one."""

    text: str
    context: int
    is_first: bool
    is_last: bool


class DocumentEncoder:
    """Tokenizes documents. Each ends with the end token, and special tokens in it stay text."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._encode = tokenizer.encode_plain
        self._begin = tokenizer.text_prefix
        self._end = sorted(tokenizer.ends)[:1] or self._encode(["\n"])[0]

    def encode(self, texts: Sequence[str]) -> list[Array]:
        """Returns the tokens of each text."""
        found, parts = [], []
        for batch in self._batches([text] for text in texts):
            for tokens, is_last in batch:
                parts.append(tokens)
                if is_last:
                    found.append(np.concatenate(parts))
                    parts = []
        return found

    def write(
        self,
        documents: Iterable[Iterable[str]],
        max_length: int,
        writer: TokenWriter,
        on_batch: Callable[[], object] = lambda: None,
    ) -> None:
        """Adds documents, each given in pieces, as samples of up to `max_length` tokens.

        `on_batch` is called whenever all that was read is tokenized, and nothing is being read.
        """
        next_batch = partial(copy_context().run, next, self._batches(documents), [])
        rest = none = np.empty(0, np.int64)
        with ThreadPoolExecutor(1, "tokenizer") as thread:  # works while samples are written
            coming = thread.submit(next_batch)
            while batch := coming.result():
                on_batch()
                coming = thread.submit(next_batch)
                for tokens, is_last in batch:
                    samples = cut(np.concatenate([rest, tokens]), max_length)
                    rest = samples.pop() if samples and not is_last else none
                    for sample in samples:
                        writer.add(sample)

    def _batches(self, documents: Iterable[Iterable[str]]) -> Iterator[list[tuple[Array, bool]]]:
        """Yields the tokens of consecutive chunks, and whether each ends its document."""
        batch: list[_Chunk] = []
        size = 0
        for document in documents:
            for chunk in self._chunks(document):
                batch.append(chunk)
                if (size := size + len(chunk.text) + _CONTEXT_CHARS) >= BATCH_CHARS:
                    yield self._tokenize(batch)
                    batch, size = [], 0
        if batch:
            yield self._tokenize(batch)

    def _tokenize(self, batch: Sequence[_Chunk]) -> list[tuple[Array, bool]]:
        found = []
        for chunk, ids in zip(batch, self._encode([chunk.text for chunk in batch]), strict=True):
            begin, end = self._begin * chunk.is_first, self._end * chunk.is_last
            found.append((np.array(begin + ids[chunk.context :] + end, np.int64), chunk.is_last))
        return found

    def _chunks(self, document: Iterable[str]) -> Iterator[_Chunk]:
        text, context, is_first, searched = "", 0, True, CHUNK_CHARS
        for piece in document:
            text, start = text + piece, 0
            while len(text) > start + searched + CHUNK_CHARS + _CONTEXT_CHARS:
                at, kept = self._boundary(text, start + searched)
                if not kept and searched < CHUNK_CHARS_MAX:
                    searched += CHUNK_CHARS
                    continue
                yield _Chunk(text[start:at], context, is_first, is_last=False)
                start = at - _CONTEXT_CHARS if kept else at
                context, is_first, searched = kept, False, CHUNK_CHARS
            text = text[start:]
        yield _Chunk(text, context, is_first, is_last=True)

    def _boundary(self, text: str, start: int) -> tuple[int, int]:
        """Finds a place soon after `start` that no token spans.

        Returns it, and the number of tokens in the context before it; 0 if there is no such place.
        """
        for match in islice(_WORD_END.finditer(text, start, start + CHUNK_CHARS), _TRIES):
            at = match.start()
            before, after = text[at - _CONTEXT_CHARS : at], text[at : at + _CONTEXT_CHARS]
            alone, joined = self._encode([before, before + after])
            if joined[: len(alone)] == alone:
                return at, len(alone)
        return start, 0
