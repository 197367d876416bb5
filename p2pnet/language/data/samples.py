"""Turns records and documents into a model's samples, as a stream, and reports what happened."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.text import counted
from p2pnet.client.session import Session
from p2pnet.data.arrays import Array
from p2pnet.data.corpus_files import Corpus, TextInMemory
from p2pnet.data.mixtures import NoSamplesError
from p2pnet.data.token_cache import CacheWriter, cached
from p2pnet.data.token_samples import IGNORED, TokenSamples, cut
from p2pnet.language.data.preferences import PreferenceEncoder
from p2pnet.language.data.prompts import PromptEncoder
from p2pnet.language.data.report import SHORTENED, Place, Remark
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import RecordSource, StoredRecords
from p2pnet.language.data.unread_inputs import with_all_inputs
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.data.windows import WindowEncoder
from p2pnet.language.text import documents
from p2pnet.language.text.joined_documents import SEPARATOR, DocumentSplitter
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.log.jobs import DPO, GRPO

log = logging.getLogger(__name__)

_LIBRARIES = ("tokenizers", "jinja2")  # an upgrade may change the tokens


class Encoded(NamedTuple):
    """A sample, and the record that it begins in."""

    place: Place
    tokens: list[int] | Array
    mask: list[bool] | None  # None: all tokens are trained on


class Tokenized(NamedTuple):
    """A dataset's samples, and the report on its records: as sentences, and as JSON."""

    samples: TokenSamples
    remarks: list[str]
    report: dict[str, Any]

    def summary(self, name: str) -> list[str]:
        """What `train` and `evaluate` print."""
        tokens, trained, longest = self.samples.totals
        records, count = self.report["records"], len(self.samples)
        totals = (
            f"{counted(records, 'record')} as {counted(count, 'sample')} of up to {longest:,} "
            f"tokens; the loss covers {trained:,} of {counted(tokens, 'token')}"
        )
        return [f"{name}: {line}" for line in (totals, *self.remarks)]


class Rules(NamedTuple):
    """How a model takes samples: whole ones of up to `length` tokens, or windows of that length."""

    tokenizer: Tokenizer
    length: int
    windows: bool = False
    objective: str = ""  # its kind
    reward: str = ""
    labels: tuple[str, ...] = ()  # of a task, as they are to be spelled

    def encoder(self, source: RecordSource) -> RecordEncoder:
        """A new encoder for these records."""
        if self.objective == DPO:
            return PreferenceEncoder(self.tokenizer, self.length, source.date)
        if self.objective == GRPO:
            return PromptEncoder(self.tokenizer, self.length, source.date, self.reward)
        if self.windows:
            return WindowEncoder(self.tokenizer, self.length, source.date)
        return RecordEncoder(self.tokenizer, self.length, source.date, self.labels)


async def cache_for(session: Session | None, source: RecordSource | Corpus) -> Path | None:
    """Where a source's tokens are kept. A community's data has no copy that `data drop` misses."""
    if session is None:
        return None
    may_be_withdrawn = (
        isinstance(source, StoredRecords | TextInMemory) and (await session.policy()).community_id
    )
    return None if may_be_withdrawn else session.token_cache


async def tokenize(source: RecordSource, rules: Rules, cache: Path | None) -> Tokenized:
    """Tokenizes all records to a file, unless the directory `cache` has it.

    Raises:
        UsageError: a record is invalid, or none can be trained on.
    """

    def rows(writer: CacheWriter) -> Iterator[Row]:
        for row in with_all_inputs(source.name, source.rows()):
            writer.progress(source.share_read)
            yield row

    def fill(writer: CacheWriter) -> tuple[list[str], dict[str, Any]]:
        encoder = rules.encoder(source)
        for _, tokens, mask in encode(encoder, rows(writer)):
            writer.add(tokens, mask)
        return encoder.report.lines(source.name), encoder.report.to_json()

    identity = await asyncio.to_thread(source.identity)
    key = [
        "records",
        source.name,
        identity,
        source.is_raw,
        _identity_of(rules.tokenizer),
        *rules[1:],
    ]
    found = await cached(cache, key, rules.tokenizer.size, fill, source.name)
    return Tokenized(found, *found.notes)


async def tokenize_corpus(
    corpus: Corpus, tokenizer: Tokenizer, max_length: int, cache: Path | None
) -> TokenSamples:
    """Like `tokenize`, for documents. Logs the totals, and what was skipped."""

    def fill(writer: CacheWriter) -> tuple[int, list[str]]:
        splitter = DocumentSplitter(tokenizer)
        texts = splitter.split(corpus.documents())
        documents.DocumentEncoder(tokenizer).write(
            texts, max_length, writer, lambda: writer.progress(corpus.share_read)
        )
        remarks = list(corpus.skipped())
        if splitter.has_special_tokens:
            remarks.append(
                f"{corpus.place}: special tokens in text are read as plain text: to end a "
                f"document, put {SEPARATOR} on a line of its own"
            )
        return splitter.count, remarks

    identity = await asyncio.to_thread(corpus.identity)
    key = ["corpus", identity, _identity_of(tokenizer), max_length]
    folder = cache if identity else None
    found = await cached(folder, key, tokenizer.size, fill, corpus.place)
    count, remarks = found.notes
    log.warning(
        "%s: %s with %s, in %s of up to %s", corpus.place, counted(count, "document"),
        counted(found.totals.tokens, "token"), counted(len(found), "sample"), f"{max_length:,}",
    )  # fmt: skip
    for line in remarks:
        log.warning("%s", line)
    return found


def _identity_of(tokenizer: Tokenizer) -> list[str]:
    found = (
        package.version for name in _LIBRARIES for package in metadata.distributions(name=name)
    )
    return [tokenizer.digest, *found]


def encode(encoder: RecordEncoder, rows: Iterable[Row]) -> Iterator[Encoded]:
    """Yields the samples of some records, in the order in which they are stored."""
    if isinstance(encoder, WindowEncoder):
        return _windows(encoder, rows)
    return _whole_samples(encoder, rows)


def _whole_samples(encoder: RecordEncoder, rows: Iterable[Row]) -> Iterator[Encoded]:
    """Texts wait for each other, so that they are tokenized on all cores."""
    for_texts = documents.DocumentEncoder(encoder.tokenizer)
    texts: list[tuple[Place, str]] = []
    chars = 0

    def flush() -> Iterator[Encoded]:
        encoded = for_texts.encode([text for _, text in texts])
        for (place, _), tokens in zip(texts, encoded, strict=True):
            yield from (Encoded(place, piece, None) for piece in cut(tokens, encoder.length))
        texts.clear()

    for row in rows:
        for found in encoder.encode(row):
            if texts and (chars >= documents.BATCH_CHARS or not isinstance(found, str)):
                chars = 0
                yield from flush()
            if isinstance(found, str):
                texts.append((row.place, found))
                chars += len(found)
            else:
                yield Encoded(row.place, found.tokens, found.mask)
    yield from flush()


def _windows(encoder: WindowEncoder, rows: Iterable[Row]) -> Iterator[Encoded]:
    """Texts come last, joined."""
    texts: list[Array] = []
    places: list[Place] = []
    for row in rows:
        for found in encoder.encode(row):
            if isinstance(found, str):
                texts.append(np.array(encoder.text(found), np.int64))
                places.append(row.place)
            else:
                yield Encoded(row.place, found.tokens, found.mask)
    if texts:
        tokens, ends = np.concatenate(texts), np.cumsum(list(map(len, texts)))
        count, rest = divmod(len(tokens) - 1, encoder.length)
        if rest:
            reason = f"the last {counted(rest, 'token')} of the texts do not fill a window"
            encoder.report.add(Remark(SHORTENED, reason), places[-1])
        for begin in range(0, count * encoder.length, encoder.length):
            place = places[np.searchsorted(ends, begin, side="right")]
            yield Encoded(place, tokens[begin : begin + encoder.length + 1], None)


def window_arrays(source: RecordSource, rules: Rules) -> tuple[Array, Array, list[str]]:
    """Returns windows as `x` and `y`, int64 [n, length], and what to tell the user about them.

    Raises:
        UsageError: a record is invalid, or none can be trained on.
    """
    encoder, xs, ys = rules.encoder(source), [], []
    for _, tokens, mask in encode(encoder, source.rows()):
        x, y = np.zeros(rules.length, np.int64), np.full(rules.length, IGNORED, np.int64)
        x[: len(tokens) - 1] = tokens[:-1]
        y[: len(tokens) - 1] = np.where(mask[1:] if mask else True, tokens[1:], IGNORED)
        xs.append(x)
        ys.append(y)
    remarks = encoder.report.lines(source.name)
    check_not_empty(source.name, len(xs), remarks)
    totals = (
        f"{counted(encoder.report.records, 'record')} as {counted(len(xs), 'window')} of "
        f"{rules.length:,} tokens"
    )
    return np.stack(xs), np.stack(ys), [f"{source.name}: {line}" for line in (totals, *remarks)]


def check_not_empty(name: str, samples: int, remarks: list[str]) -> None:
    """Raises NoSamplesError, with the reasons, if no record has become a sample."""
    if not samples:
        raise NoSamplesError("; ".join([f"{name} gives no samples", *remarks]))
