"""The interface to training data that needs a language model's own tokenizer."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet import wiring
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.fitting import check_tokens
from p2pnet.data.references import Reference
from p2pnet.data.token_samples import TokenSamples
from p2pnet.data.token_shards import TokenInfo
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.platforms.paths import has_separator
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1 import log_pb2

Fields = list[tuple[str, str]]
"""A sample for people to read: pairs of a label, such as a message's role, and a text."""


class Records(ABC):
    """Conversations and texts, which become samples only for a given model."""

    @abstractmethod
    async def samples(
        self, session: Session, graph: CompiledGraph, max_length: int, objective: log_pb2.Objective
    ) -> Samples:
        """Returns whole samples of up to `max_length` tokens; for 0, windows of the input's length.

        Logs a warning with the totals, and with whatever was skipped or shortened.
        """

    @abstractmethod
    def stored(self) -> tuple[Samples, str]:
        """Validates all records. Returns them as peers store them, and the dataset's `source`."""

    @abstractmethod
    def read(self, rows: slice) -> tuple[int, list[Fields]]:
        """Returns the number of records, and everything that a model would read of some of them."""


class LanguageData(ABC):
    """Reads the data that needs a model's own tokenizer. The language feature implements it."""

    @abstractmethod
    def open_records(self, named: Reference) -> Records | None:
        """Opens the records in a file, folder, pattern, URL or split; None if it has other data."""

    @abstractmethod
    def program_records(self, records: Iterable[Any]) -> Records | None:
        """Opens a list of records or a Hugging Face dataset; None if it has other data."""

    @abstractmethod
    async def fetch_records(
        self, session: Session, dataset: OpenDataset, holders: Sequence[str]
    ) -> Records:
        """Downloads a dataset that `holds_records`."""

    @abstractmethod
    async def tokenize(self, session: Session, graph: CompiledGraph, text: Array) -> Array:
        """Converts the UTF-8 bytes of a text to the network's tokens."""

    @abstractmethod
    async def tokenize_corpus(
        self, session: Session, graph: CompiledGraph, corpus: Corpus, max_length: int
    ) -> TokenSamples:
        """Cuts documents into samples of up to `max_length` tokens, or finds them in the cache."""

    @abstractmethod
    async def vocabulary_id(self, session: Session, graph: CompiledGraph) -> str:
        """Identifies what the network's tokens mean."""

    async def check_stored(
        self, session: Session, graph: CompiledGraph, name: str, info: TokenInfo, objective: str
    ) -> None:
        """Raises UsageError unless a network can take the tokens of the stored dataset `name`."""
        tokenizer, _, made_for = info.tokenizer.partition("_")
        if made_for != objective:
            raise UsageError(
                f"{name} was tokenized for {made_for or 'next-token prediction'}, not for "
                f"{objective or 'next-token prediction'}: name its source instead"
            )
        if tokenizer != await self.vocabulary_id(session, graph):
            raise UsageError(
                f"{name} was made by another tokenizer than that of {graph.name}: register its "
                f"source again, with --model {graph.name}"
            )
        check_tokens(graph, info.totals.longest, info.top)


def language_data() -> LanguageData:
    """Raises UsageError if the language feature is not installed."""
    data: LanguageData = wiring.load("language data")()
    return data


def is_checkpoint(model: str) -> bool:
    """Whether a model is named by a path or a hub id, rather than by its network."""
    return has_separator(model) or model.endswith(".gguf") or Path(model, "config.json").exists()


def is_records(data: object) -> bool:
    """Whether `data` is a list of records, each a dict or a conversation's list of messages."""

    def is_record(row: object) -> bool:
        parts = row if isinstance(row, list) and row else [row]
        return all(isinstance(part, Mapping) for part in parts)

    return isinstance(data, tuple | list) and bool(data) and all(map(is_record, data))


def is_hugging_face(data: object) -> bool:
    """Whether `data` is an object of Hugging Face's `datasets`. Raises UsageError for splits."""
    if (kind := type(data)).__module__.partition(".")[0] != "datasets":
        return False
    if isinstance(data, Mapping):
        raise UsageError(f"this is a {kind.__name__}: choose one of {', '.join(map(str, data))}")
    return True


async def records_in(data: Any) -> Records | None:
    """Opens the conversations or texts in a list or Hugging Face dataset; None for other data."""
    if not wiring.has("language data") or not (is_records(data) or is_hugging_face(data)):
        return None
    return await asyncio.to_thread(language_data().program_records, data)
