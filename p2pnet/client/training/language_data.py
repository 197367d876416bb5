"""The interface to training data that needs a language model's own tokenizer."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from p2pnet import wiring
from p2pnet.base.keys import KeyPair
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.column_selection import Selection
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.labels import NAMELESS, Names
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
    def are_corrections(self) -> bool:
        """Whether they were saved in chats."""

    @abstractmethod
    def has_columns(self) -> bool:
        """Whether `with_remembered` could read them differently."""

    @abstractmethod
    def with_remembered(self, remembered: Names) -> Records:
        """Reads them by the columns that a model was trained on, if they have those."""

    @abstractmethod
    def stored(self) -> tuple[Samples, str]:
        """Validates all records. Returns them as peers store them, and the dataset's `source`."""

    @abstractmethod
    async def with_earlier_dates(self, session: Session, owner: KeyPair) -> Records:
        """The same records, of which those that were registered before keep their dates."""

    @abstractmethod
    def read(self, rows: slice) -> tuple[int, list[Fields]]:
        """Returns the number of records, and everything that a model would read of some of them."""


class MixedPart(NamedTuple):
    """One dataset of a mixture."""

    name: str
    records: Records
    samples: TokenSamples


class LanguageData(Protocol):
    """The language feature's module `training_data`, which documents these functions."""

    def open_records(self, named: Reference) -> Records | None: ...

    def open_table(self, named: Reference, remembered: Names) -> Records | None: ...

    def has_text_inputs(self, named: Reference) -> bool: ...

    def table_names(self, records: Sequence[Records], remembered: Names) -> list[Names]: ...

    def program_table(self, rows: Iterable[Any], choice: Selection) -> Records: ...

    def program_records(self, records: Iterable[Any]) -> Records | None: ...

    async def fetch_records(
        self, session: Session, dataset: OpenDataset, holders: Sequence[str]
    ) -> Records: ...

    async def tokenize(self, session: Session, graph: CompiledGraph, text: Array) -> Array: ...

    async def tokenize_corpus(
        self, session: Session, graph: CompiledGraph, corpus: Corpus, max_length: int
    ) -> TokenSamples: ...

    async def distinct_replies(
        self, session: Session, graph: CompiledGraph, samples: TokenSamples
    ) -> int: ...

    async def varied_copies(
        self, session: Session, graph: CompiledGraph, samples: TokenSamples, counts: Sequence[int]
    ) -> TokenSamples | None: ...

    async def with_newest_replies(
        self, session: Session, graph: CompiledGraph, parts: Sequence[MixedPart], max_length: int
    ) -> list[TokenSamples]: ...

    async def replaced_replies(
        self,
        session: Session | None,
        model: CompiledGraph | str,
        refs: Sequence[str],
        max_length: int | None,
    ) -> list[dict[str, Any]]: ...

    async def vocabulary_id(self, session: Session, graph: CompiledGraph) -> str: ...

    async def check_stored(
        self, session: Session, graph: CompiledGraph, name: str, info: TokenInfo, objective: str
    ) -> None: ...


class _Preview(Protocol):
    async def __call__(
        self,
        session: Session | None,
        model: CompiledGraph | str,
        ref: str,
        max_length: int | None,
        count: int,
        lines: Sequence[int],
        reward: str | Sequence[str] | None,
        objective: str | None,
        remembered: Names = NAMELESS,
    ) -> dict[str, Any]:
        """The result of `p2pnet data preview --json`."""


LANGUAGE_DATA: wiring.Hook[LanguageData] = wiring.Hook("language data")
DATA_PREVIEW: wiring.Hook[_Preview] = wiring.Hook("data preview")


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
    if not LANGUAGE_DATA.is_installed or not (is_records(data) or is_hugging_face(data)):
        return None
    return await asyncio.to_thread(LANGUAGE_DATA.load().program_records, data)
