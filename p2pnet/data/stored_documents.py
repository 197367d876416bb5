"""How peers store a corpus of several documents, for any model.

It is one text, with a separator line after each document, which earlier releases can read too.
They refuse a description with new fields, so the number of documents precedes the origin in
`source`.
"""

from __future__ import annotations

import re
from collections.abc import Generator

from p2pnet.data.arrays import Samples
from p2pnet.data.corpus_files import Corpus, Document, TextInMemory
from p2pnet.data.fitting import holds_text
from p2pnet.data.text_bytes import corpus_bytes
from p2pnet.v1 import records_pb2

# The tab tells it from a document's own separator lines, before which the line break is text.
_SEPARATOR = b"\n<|endoftext|>\t\n"
_SOURCE = re.compile(r"documents/1 count=(\d+) (.*)", re.DOTALL)


def stored_corpus(corpus: Corpus, origin: str) -> tuple[Samples, str]:
    """Returns a corpus as peers store it, and the dataset's `source`."""
    text = corpus_bytes(corpus, _SEPARATOR)
    return text, origin if corpus.is_one_text else f"documents/1 count={corpus.count} {origin}"


def documents_info(about: records_pb2.Dataset) -> tuple[int, str] | None:
    """The number of a dataset's documents, and their origin; None for one text or other data."""
    x, match = about.columns[0], _SOURCE.fullmatch(about.source)
    return (int(match[1]), match[2]) if match and holds_text(x.dtype, tuple(x.shape)) else None


class StoredDocuments(TextInMemory):
    """The documents of a downloaded dataset, exactly as their files had them."""

    def __init__(self, name: str, text: Samples) -> None:
        super().__init__(name, text.x, text.y[-1:])

    def identity(self) -> str:
        return f"documents {super().identity()}"

    def documents(self) -> Generator[Document]:
        text, start = self._parts[0], 0
        # Each document is followed by a separator, and the very last byte is only a target.
        for separator in re.finditer(re.escape(_SEPARATOR[:-1]) + rb"(?:\n|\Z)", text.data):
            document, self._done = text[start : separator.start()], start
            yield from TextInMemory(self.place, document, text[:0]).documents()
            start = separator.end()
