"""The interface to training data that needs a language model's own tokenizer."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from p2pnet.base.keys import KeyPair
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.labels import Names
from p2pnet.data.stored_records import Fields
from p2pnet.data.token_samples import TokenSamples
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.platforms.paths import has_separator
from p2pnet.v1 import log_pb2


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
