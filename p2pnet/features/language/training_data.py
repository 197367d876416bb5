"""Reads training data with a language model's own tokenizer: conversations and texts."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import numpy as np

from p2pnet.client.session import Session
from p2pnet.client.training.data_sources import LanguageData, SampleMaker
from p2pnet.data.arrays import Samples
from p2pnet.data.downloads import URLS, downloaded, name_in
from p2pnet.data.fitting import sequence_length
from p2pnet.data.references import files_of, is_pattern
from p2pnet.errors import UsageError
from p2pnet.features.language.import_export import tokenizer_of
from p2pnet.features.language.text.conversations import LINES, Conversations, has_conversations
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array

_CHUNK_CHARS = 1 << 20


class TokenizedData(LanguageData):
    """Uses the tokenizer that was imported with the model."""

    def open_conversations(self, place: str) -> SampleMaker | None:
        """See `LanguageData`."""
        if place.startswith(URLS) and not is_pattern(place):
            if name_in(place).suffix.lower() not in LINES:
                return None
            with downloaded(place) as path:
                return partial(_samples, Conversations([path]))
        if is_pattern(place) and Path(place).suffix.lower() in LINES:
            if place.startswith("s3://"):
                raise UsageError(f"{place}: name one file of conversations, or download them first")
            return partial(_samples, Conversations(list(map(Path, files_of(place, LINES)))))
        path = Path(place).expanduser()
        return partial(_samples, Conversations([path])) if has_conversations(path) else None

    async def tokenize(self, session: Session, graph: CompiledGraph, text: Array) -> Array:
        """See `LanguageData`."""
        tokenizer = await tokenizer_of(session, graph)

        def encode() -> Array:
            chars = text.tobytes().decode("utf-8", "replace")
            chunks = (chars[at : at + _CHUNK_CHARS] for at in range(0, len(chars), _CHUNK_CHARS))
            return np.concatenate([np.array(tokenizer.encode(chunk), np.int64) for chunk in chunks])

        return await asyncio.to_thread(encode)


async def _samples(conversations: Conversations, session: Session, graph: CompiledGraph) -> Samples:
    length, tokenizer = sequence_length(graph), await tokenizer_of(session, graph)
    return Samples(*await asyncio.to_thread(conversations.samples, tokenizer, length))
