"""Tokenizes conversations and texts with a language model's own tokenizer.

This module is slow to import, so its users import it only when they have such data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

import numpy as np

from p2pnet.base.tasks import cancellable
from p2pnet.base.text import counted
from p2pnet.base.waits import working
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.fitting import check_tokens, sequence_length
from p2pnet.data.mixtures import NoSamplesError
from p2pnet.data.token_samples import TokenSamples
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.language.data import samples
from p2pnet.language.data.report import SHORTENED, SKIPPED, too_long_lines
from p2pnet.language.data.samples import Rules, check_not_empty, window_arrays
from p2pnet.language.data.sources import RecordSource
from p2pnet.language.import_export import tokenizer_of
from p2pnet.training.quality import newest_replies, question_variants
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.v1 import log_pb2
from p2pnet.v1.records_pb2 import Tokens

log = logging.getLogger(__name__)

_CHUNK_CHARS = 1 << 20


async def tokenize_records(
    session: Session,
    graph: CompiledGraph,
    source: RecordSource,
    max_length: int,
    objective: log_pb2.Objective,
    labels: tuple[str, ...],
    *,
    needs_all: bool,
) -> Samples:
    """Returns whole samples of up to `max_length` tokens; for 0, windows of the input's length.

    Logs a warning with the totals, and with whatever was skipped or shortened.

    Raises:
        UsageError: it `needs_all` records, but some are too long.
    """
    tokenizer, length = await tokenizer_of(session, graph), max_length or sequence_length(graph)
    rules = Rules(tokenizer, length, not max_length, objective.kind, objective.reward, labels)
    if rules.windows:
        x, y, lines = await asyncio.to_thread(window_arrays, source, rules)
    else:
        found = await samples.tokenize(source, rules, await samples.cache_for(session, source))
        if needs_all:
            _check_all_fit(graph, source.name, found.remarks)
        check_not_empty(source.name, len(found.samples), found.remarks)
        x, y, lines = found.samples.x, found.samples.y, found.summary(source.name)
        if objective.reward:  # its targets are the answers' bytes
            lines[0] = f"{source.name}: {counted(len(y), 'prompt')}"
    for line in lines:
        log.warning("%s", line)
    return Samples(x, y)


def _check_all_fit(graph: CompiledGraph, name: str, remarks: Sequence[str]) -> None:
    """A chat that exceeds the model's context loses its oldest turns too, so that is no error."""
    can_grow = graph.max_length < graph.context_tokens
    if lines := too_long_lines(remarks, [SKIPPED, SHORTENED] if can_grow else [SKIPPED]):
        grow = "train a new adapter by --name, which gets a higher limit, " * can_grow
        raise UsageError(
            f"{name}: training would have {', and '.join(lines)}. Shorten such rows, {grow}or "
            f"accept that by --max-length {graph.max_length}"
        )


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


async def has_conversations(session: Session, graph: CompiledGraph, samples: TokenSamples) -> bool:
    """Whether any of the samples is in the model's chat template."""
    if (chat := ChatFormat.of(await tokenizer_of(session, graph))) is None:
        return False
    return await asyncio.to_thread(any, map(chat.example_in, samples))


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
    session: Session, graph: CompiledGraph, parts: Sequence[newest_replies.Part], max_length: int
) -> list[TokenSamples]:
    """Returns each part's samples with only the newest replies, and logs what is replaced."""
    if not (tokenizer := await tokenizer_of(session, graph)).converses:
        return [part.samples for part in parts]
    with working("searching for corrected replies"):
        rules = Rules(tokenizer, max_length)
        newest, replaced = await cancellable(newest_replies.replace_older, parts, rules)
    for line in newest_replies.summary_lines(replaced):
        log.warning("%s", line)
    return newest


async def vocabulary_id(session: Session, graph: CompiledGraph) -> str:
    """Identifies what the network's tokens mean."""
    tokenizer = await tokenizer_of(session, graph)
    return await asyncio.to_thread(lambda: tokenizer.vocabulary_id)


async def check_stored(
    session: Session, graph: CompiledGraph, name: str, tokens: Tokens, objective: str
) -> None:
    """Raises UsageError unless a network can take the tokens of the stored dataset `name`."""
    if (made_for := tokens.objective) != objective:
        raise NoSamplesError(
            f"{name} was tokenized for {made_for or 'next-token prediction'}, not for "
            f"{objective or 'next-token prediction'}: name its source instead"
        )
    if tokens.tokenizer != await vocabulary_id(session, graph):
        raise UsageError(
            f"{name} was made by another tokenizer than that of {graph.name}: register its "
            f"source again, with --model {graph.name}"
        )
    check_tokens(graph, tokens.longest, tokens.top)
