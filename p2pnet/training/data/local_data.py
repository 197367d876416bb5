"""Opens files and a program's arrays, before it is known which network reads them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pnet.data.arrays import Samples, as_numbers
from p2pnet.data.column_selection import ALL_COLUMNS, ColumnsError
from p2pnet.data.corpus_files import Corpus, corpus_of, names_text_column
from p2pnet.data.datasets import JSON_SUFFIXES, read_reference
from p2pnet.data.downloads import URLS
from p2pnet.data.images import ImageFolder, has_images
from p2pnet.data.labels import NAMELESS, Names, labels_as_text, read_labels
from p2pnet.data.record_files import plain_suffix
from p2pnet.data.references import Reference
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import UsageError
from p2pnet.training.batches import as_array, table_of
from p2pnet.training.data.language_data import Records, is_hugging_face, is_records


def open_files(named: Reference, *, needs_labels: bool) -> Records | ImageFolder | Corpus | Samples:
    """Opens files, on this machine or elsewhere. Only `Samples` are sliced already.

    Raises:
        ColumnsError: it is a table that a network may still read, by its own columns or as text.
        UsageError: it cannot be read.
    """
    if not named.files and not named.place.startswith(URLS) and has_images(named.place):
        return ImageFolder(named.place, needs_labels=needs_labels)
    if names_text_column(named):
        return corpus_of(named)
    if records := _records(named):
        return records
    if named.choice != ALL_COLUMNS and _is_json(named):
        raise ColumnsError(f"{named.place} is not a table: leave out --label and --columns")
    try:
        return read_reference(named, needs_labels=needs_labels)
    except UsageError as error:
        if isinstance(error, ColumnsError) or not is_text_table(named):
            raise
        raise ColumnsError(str(error)) from None


def _records(named: Reference) -> Records | None:
    from p2pnet.training.data import language_samples

    choice = named.choice
    if choice == ALL_COLUMNS:
        return language_samples.open_records(named)
    if choice.is_task is not None or (_is_json(named) and choice.columns and choice.label):
        return language_samples.open_table(named, NAMELESS)
    return None


def _is_json(named: Reference) -> bool:
    return plain_suffix(Path(named.place)) in JSON_SUFFIXES


def is_text_table(named: Reference) -> bool:
    """Whether only a language model can read a table. A URL is fetched only if it names a label."""
    from p2pnet.training.data import language_samples

    if named.place.startswith(URLS) and not (named.files or named.choice.label):
        return False
    return language_samples.has_text_inputs(named)


def program_samples(inputs: Any, targets: Any) -> Samples:
    """Converts a program's arrays, tensors or data frames. Raises UsageError."""
    if isinstance(inputs, Mapping):
        raise UsageError(
            "a stored dataset has one input: train a network with several inputs by `train`, "
            "while this program runs"
        )
    if samples_of(inputs, targets) is not None:
        return Samples(inputs, targets)
    (x, columns), y = table_of(inputs), as_array(targets)
    if x.shape[:1] != y.shape[:1]:
        raise UsageError(f"there are {len(x)} samples, but {len(y)} targets")
    classes: tuple[str, ...] = ()
    if y.dtype.kind in "OUS":
        y, classes = read_labels(labels_as_text(y))
    x, y = (
        as_numbers("the data", key, array) if array.dtype.kind == "f" else array
        for key, array in (("x", x), ("y", y))
    )
    return Samples(x, y, Names(classes, columns))


async def records_in(data: Any) -> Records | None:
    """Opens the conversations or texts in a list or Hugging Face dataset; None for other data."""
    if not (is_records(data) or is_hugging_face(data)):
        return None
    from p2pnet.training.data.language_samples import program_records

    return await asyncio.to_thread(program_records, data)
