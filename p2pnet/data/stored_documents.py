"""How peers store a corpus of several documents, for any model.

It is one text, with a separator line after each document.
"""

from __future__ import annotations

import re
from collections.abc import Generator

from p2pnet.data.arrays import Samples
from p2pnet.data.corpus_files import Corpus, Document, TextInMemory
from p2pnet.data.references import public_source
from p2pnet.data.text_bytes import corpus_bytes
from p2pnet.v1 import records_pb2

# The tab tells it from a document's own separator lines, before which the line break is text.
_SEPARATOR = b"\n<|endoftext|>\t\n"


def stored_corpus(corpus: Corpus, origin: str) -> tuple[Samples, records_pb2.Dataset]:
    """Returns a corpus as peers store it, and the facts for its descriptor."""
    text = corpus_bytes(corpus, _SEPARATOR)
    facts = records_pb2.Dataset(documents=None if corpus.is_one_text else corpus.count)
    facts.sources.add(reference=public_source(origin))
    return text, facts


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
