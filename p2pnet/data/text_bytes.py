"""Reads texts as bytes and their successors, which is how peers store them for any model."""

from __future__ import annotations

import logging
from contextlib import nullcontext

import numpy as np

from p2pnet.data.arrays import Array, Samples
from p2pnet.data.corpora import TEXT_BYTES_MAX, TEXT_PREFIX, open_text
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.downloads import URLS, downloaded, name_in
from p2pnet.data.record_files import JSON_SUFFIXES, plain_suffix
from p2pnet.errors import UsageError

log = logging.getLogger(__name__)


def corpus_bytes(corpus: Corpus, separator: bytes = b"") -> Samples:
    """Like `text_samples`, for any corpus. Documents end with `separator`, or else a line break."""
    if corpus.is_one_text:
        if plain_suffix(name_in(corpus.place)) in JSON_SUFFIXES:
            log.warning(
                "%s is read as plain text, with its JSON syntax: to read its records, leave out %s",
                corpus.place, TEXT_PREFIX,
            )  # fmt: skip
        return Samples(*text_samples(f"{TEXT_PREFIX}{corpus.place}"))
    text = bytearray()
    for document in corpus.documents():
        for piece in document:
            text += piece.encode("utf-8", "replace")
            if len(text) > TEXT_BYTES_MAX:
                raise UsageError(
                    f"{corpus.place} has over {TEXT_BYTES_MAX >> 30} GiB, which only a network "
                    "with a max_length takes: to register it, name one with --model"
                )
        text += separator or (b"" if text.endswith(b"\n") else b"\n")
    for line in corpus.skipped():
        log.warning("%s", line)
    tokens = np.frombuffer(text, np.uint8)
    return Samples(tokens[:-1], tokens[1:])


def text_samples(ref: str) -> tuple[Array, Array]:
    """Returns a text's bytes and each byte's successor; see `p2pnet.data.corpora.open_text`.

    `text:` may also be followed by a URL.
    """
    url = ref.removeprefix(TEXT_PREFIX)
    with downloaded(url) if url.startswith(URLS) else nullcontext() as path:
        tokens = open_text(f"{TEXT_PREFIX}{path}" if path else ref, np.uint8)
    return tokens[:-1], tokens[1:]
