"""Reads training data with a language model's own tokenizer: conversations and texts."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Iterable, Sequence
from typing import Any, cast

import numpy as np

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.base.tasks import cancellable
from p2pnet.base.text import counted
from p2pnet.base.waits import working
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.column_selection import Selection
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.fitting import check_tokens, sequence_length
from p2pnet.data.labels import Names
from p2pnet.data.mixtures import NoSamplesError
from p2pnet.data.references import Reference
from p2pnet.data.stored_records import Fields
from p2pnet.data.token_samples import TokenSamples
from p2pnet.data.token_shards import TokenInfo
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.language.data import row_dates, samples, sources, table_records
from p2pnet.language.data.records import fields_of
from p2pnet.language.data.samples import Rules, check_not_empty, window_arrays
from p2pnet.language.feedback.contributing import are_saved
from p2pnet.language.import_export import tokenizer_of
from p2pnet.records.datasets import OpenDataset
from p2pnet.training.data.language_data import MixedPart, Records
from p2pnet.training.quality import newest_replies, question_variants
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.v1 import log_pb2

log = logging.getLogger(__name__)

_CHUNK_CHARS = 1 << 20


class _Records(Records):
    def __init__(self, source: sources.RecordSource) -> None:
        self.source = source

    async def samples(
        self, session: Session, graph: CompiledGraph, max_length: int, objective: log_pb2.Objective
    ) -> Samples:
        source, length = self.source, max_length or sequence_length(graph)
        tokenizer = await tokenizer_of(session, graph)
        rules = Rules(tokenizer, length, not max_length, objective.kind, objective.reward)
        if rules.windows:
            x, y, lines = await asyncio.to_thread(window_arrays, source, rules)
        else:
            found = await samples.tokenize(source, rules, await samples.cache_for(session, source))
            check_not_empty(source.name, len(found.samples), found.remarks)
            x, y, lines = found.samples.x, found.samples.y, found.summary(source.name)
            if objective.reward:  # its targets are the answers' bytes
                lines[0] = f"{source.name}: {counted(len(y), 'prompt')}"
        for line in lines:
            log.warning("%s", line)
        return Samples(x, y)

    def are_corrections(self) -> bool:
        return are_saved(self.source)

    def has_columns(self) -> bool:
        return table_records.has_columns(self.source)

    def with_remembered(self, remembered: Names) -> Records:
        source = table_records.with_remembered(self.source, remembered)
        return self if source is self.source else _Records(source)

    def stored(self) -> tuple[Samples, str]:
        return self.source.stored()

    async def with_earlier_dates(self, session: Session, owner: KeyPair) -> Records:
        return _Records(await row_dates.with_earlier_dates(session, owner, self.source))

    def read(self, rows: slice) -> tuple[int, list[Fields]]:
        wanted, total, shown = range(sys.maxsize)[rows], 0, []
        for total, row in enumerate(self.source.rows(), start=1):
            if total - 1 in wanted:
                shown.append(fields_of(row.text))
        return total, shown


def open_records(named: Reference) -> Records | None:
    """Opens the records in a file, folder, pattern, URL or split; None if it has other data."""
    source = sources.open_records(named)
    return None if source is None else _Records(source)


def open_table(named: Reference, remembered: Names) -> Records | None:
    """Opens the chosen or remembered columns of some files; None if they are not tables."""
    source = table_records.open_table(named, remembered)
    return None if source is None else _Records(source)


def has_text_inputs(named: Reference) -> bool:
    """See `table_records.has_text_inputs`."""
    return table_records.has_text_inputs(named)


def table_names(records: Sequence[Records], remembered: Names) -> list[Names]:
    """See `table_records.table_names`."""
    opened = [cast("_Records", each).source for each in records]
    return table_records.table_names(opened, remembered)


def program_table(rows: Iterable[Any], choice: Selection) -> Records:
    """Opens some columns of a list of dicts, or of a Hugging Face dataset."""
    return _Records(table_records.TableRecords(sources.program_rows(rows), choice))


def program_records(records: Iterable[Any]) -> Records | None:
    """Opens a list of records or a Hugging Face dataset; None if it has other data."""
    source = sources.program_records(records)
    return None if source is None else _Records(source)


async def fetch_records(session: Session, dataset: OpenDataset, holders: Sequence[str]) -> Records:
    """Downloads a dataset that `holds_records`."""
    return _Records(await sources.fetch_records(session, dataset, holders))


async def tokenize(session: Session, graph: CompiledGraph, text: Array) -> Array:
    """Converts the UTF-8 bytes of a text to the network's tokens."""
    tokenizer = await tokenizer_of(session, graph)

    def encode() -> Array:
        chars = text.tobytes().decode("utf-8", "replace")
        chunks = (chars[at : at + _CHUNK_CHARS] for at in range(0, len(chars), _CHUNK_CHARS))
        return np.concatenate([np.array(tokenizer.encode(chunk), np.int64) for chunk in chunks])

    return await asyncio.to_thread(encode)


async def tokenize_corpus(
    session: Session, graph: CompiledGraph, corpus: Corpus, max_length: int
) -> TokenSamples:
    """Cuts documents into samples of up to `max_length` tokens, or finds them in the cache."""
    tokenizer = await tokenizer_of(session, graph)
    return await samples.tokenize_corpus(
        corpus, tokenizer, max_length, await samples.cache_for(session, corpus)
    )


async def distinct_replies(session: Session, graph: CompiledGraph, samples: TokenSamples) -> int:
    """Counts the replies of those samples that are in the model's chat template."""
    if (chat := ChatFormat.of(await tokenizer_of(session, graph))) is None:
        return 0
    replies = (
        sha256(each.tokens[each.mask].tobytes()) for each in samples if chat.example_in(each)
    )
    return len(await asyncio.to_thread(set, replies))


async def varied_copies(
    session: Session, graph: CompiledGraph, samples: TokenSamples, counts: Sequence[int]
) -> TokenSamples | None:
    """See `question_variants.varied_copies`."""
    if (chat := ChatFormat.of(await tokenizer_of(session, graph))) is None:
        return None
    with working("making variants of the questions"):
        return await cancellable(
            question_variants.varied_copies, chat, samples, counts, graph.max_length
        )


async def with_newest_replies(
    session: Session, graph: CompiledGraph, parts: Sequence[MixedPart], max_length: int
) -> list[TokenSamples]:
    """Returns each part's samples with only the newest replies, and logs what is replaced."""
    if not (tokenizer := await tokenizer_of(session, graph)).converses:
        return [part.samples for part in parts]
    opened = [
        newest_replies.Part(part.name, cast("_Records", part.records).source, part.samples)
        for part in parts
    ]
    with working("searching for corrected replies"):
        rules = Rules(tokenizer, max_length)
        newest, replaced = await cancellable(newest_replies.replace_older, opened, rules)
    for line in newest_replies.summary_lines(replaced):
        log.warning("%s", line)
    return newest


async def vocabulary_id(session: Session, graph: CompiledGraph) -> str:
    """Identifies what the network's tokens mean."""
    tokenizer = await tokenizer_of(session, graph)
    return await asyncio.to_thread(lambda: tokenizer.vocabulary_id)


async def check_stored(
    session: Session, graph: CompiledGraph, name: str, info: TokenInfo, objective: str
) -> None:
    """Raises UsageError unless a network can take the tokens of the stored dataset `name`."""
    tokenizer, _, made_for = info.tokenizer.partition("_")
    if made_for != objective:
        raise NoSamplesError(
            f"{name} was tokenized for {made_for or 'next-token prediction'}, not for "
            f"{objective or 'next-token prediction'}: name its source instead"
        )
    if tokenizer != await vocabulary_id(session, graph):
        raise UsageError(
            f"{name} was made by another tokenizer than that of {graph.name}: register its "
            f"source again, with --model {graph.name}"
        )
    check_tokens(graph, info.totals.longest, info.top)
