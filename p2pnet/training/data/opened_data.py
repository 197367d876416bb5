"""Opens training data for any network: arrays, files, URLs, or datasets on the hub or on peers."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

from p2pnet.base.command_advice import UnclearTaskError
from p2pnet.base.tasks import cancellable
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data import hub
from p2pnet.data.arrays import Samples, as_numbers
from p2pnet.data.column_selection import ALL_COLUMNS, ColumnsError
from p2pnet.data.corpora import TEXT_PREFIX, is_text
from p2pnet.data.corpus_files import Corpus, corpus_of, names_text_column, open_corpus
from p2pnet.data.datasets import is_local, read_reference
from p2pnet.data.downloads import URLS
from p2pnet.data.images import ImageFolder, has_images
from p2pnet.data.labels import NAMELESS, Names, labels_as_text, read_labels
from p2pnet.data.learned_tables import joined_tables
from p2pnet.data.mixtures import split_weight
from p2pnet.data.record_files import JSON_SUFFIXES, plain_suffix
from p2pnet.data.references import Reference, parse_reference, rows_of, share_of, with_choice
from p2pnet.data.split_files import with_files
from p2pnet.data.stored_documents import StoredDocuments
from p2pnet.data.stored_records import holds_records
from p2pnet.data.text_bytes import text_samples
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.data import table_records
from p2pnet.language.data.sources import RecordSource, fetch_records, open_records
from p2pnet.training.batches import as_array, table_of
from p2pnet.v1 import log_pb2

MEM_SCHEME = "mem://"  # optional prefix of a stored dataset's id


class Mixture:
    """Stands for several datasets of a language model. `loaded` has the samples that were mixed."""

    def __init__(self) -> None:
        self.loaded: Mapping[Any, tuple[Array, Array]] = {}


class OpenedData:
    """The data that `ref` names. Local data is opened immediately; a text is only looked for.

    A bare `owner/name` is taken for a stored dataset, until `locate` finds that it is the hub's.
    Several references are mixed, each by its `#weight=W`: see `p2pnet.data.mixtures`.

    Attributes:
        arrays: samples and targets. None if they are not fetched yet, or if their size depends on
            the network.
        names: the class and column names.
        unread: why a table could not be read without a selection of columns, which the network's
            own column names may supply.
        files: the file of each sample, for images.
        objective: see `read_for`.
        stored_id: the id of its dataset on peers, once that has been looked up.
        originals: if later samples may be variants, how many first ones are as written; else 0.
        keeps_spellings: its classes have been told apart on purpose.

    Args:
        needs_labels: False if only the samples are needed.
        max_length: the most tokens in a language model's sample: by default, and at most, the
            network's.
        held_out: of a dataset with splits, the default is the one for validation.

    Raises:
        UsageError: the data does not exist, or has an unsupported form.
    """

    def __init__(
        self,
        ref: str | Sequence[str],
        samples: Samples | RecordSource | None = None,
        *,
        needs_labels: bool = True,
        max_length: int | None = None,
        held_out: bool = False,
    ) -> None:
        refs = [ref] if isinstance(ref, str) else list(ref)
        ref, parts = " + ".join(refs), list(map(split_weight, refs))
        is_mixture = len(parts) != 1 or parts[0][1] is not None
        self._given, self._needs_labels, self.max_length = ref, needs_labels, max_length
        ref, self._share = (ref, None) if is_mixture else share_of(ref)
        self.ref, self._rows = (ref, None) if is_mixture else rows_of(ref)
        self.arrays: tuple[Array, Array] | None = None
        self.names = NAMELESS
        self.unread: ColumnsError | None = None
        self.files: tuple[str, ...] = ()
        self.objective = log_pb2.Objective()
        self.originals = 0
        self.keeps_spellings = False
        self._needs_all_rows = False
        self.stored_id = ""
        self._title = self._given  # for messages
        self._held_out, self._may_be_on_hub = held_out, False
        self._raw: RecordSource | Mixture | ImageFolder | Corpus | None = None
        self._whole: dict[tuple[Any, ...], tuple[Array, Array]] = {}  # see `samples`
        self._parts: list[tuple[Self, float]] | None = None
        self._named: Reference | None = None  # if it is in files
        self._remembered: Names | None = None  # see `as_records`
        self._table: Names | None = None  # see `table_names`
        self._notes: set[str] = set()  # that the user has been told
        if isinstance(samples, RecordSource):
            self._raw = samples
        elif samples is not None:
            self._use(samples)
        elif is_mixture:
            if not parts:
                raise UsageError("there is no data: name at least one dataset")
            open_part: Callable[[str], Any] = partial(
                type(self), max_length=max_length, held_out=held_out
            )
            self._parts = [(open_part(each), weight or 1.0) for each, weight in parts]
            self._raw = Mixture()
        elif self.ref.startswith(TEXT_PREFIX):
            self._raw = open_corpus(self.ref.removeprefix(TEXT_PREFIX), held_out=held_out)
        elif is_text(self.ref):
            self.arrays = text_samples(self.ref)
        elif is_local(ref):
            self._open(ref)
        elif hub.is_name(self.ref):
            self._may_be_on_hub = True
        elif (parsed := parse_reference(ref)).choice != ALL_COLUMNS:
            raise UsageError(
                f"{parsed.place} is not a file, so its columns are already chosen: leave out "
                "--label and --columns, and select another file's columns after its name: "
                "'new.csv#label=price'"
            )
        elif parsed.choice.merges_spellings is not None:
            raise UsageError(f"{parsed.place} is not a file: give spellings= when you register it")
        elif parsed.is_raw:
            raise UsageError(
                f"{parsed.place} is not a file: give chat_template=no when you register it"
            )
        self._is_stored = self.arrays is None and self._raw is None and self.unread is None

    @classmethod
    def of_arrays(cls, inputs: Any, targets: Any) -> Self:
        """Converts a program's arrays, tensors or data frames. Raises UsageError."""
        if isinstance(inputs, Mapping):
            raise UsageError(
                "a stored dataset has one input: train a network with several inputs by `train`, "
                "while this program runs"
            )
        if samples_of(inputs, targets) is not None:
            return cls("", Samples(inputs, targets))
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
        return cls("", Samples(x, y, Names(classes, columns)))

    def _open(self, ref: str) -> None:
        """Opens files, on this machine or elsewhere."""
        self._named = with_files(parse_reference(ref), held_out=self._held_out)
        try:
            found = _open_files(self._named, needs_labels=self._needs_labels)
        except ColumnsError as error:
            self.unread = error
            return
        if isinstance(found, Samples):
            self._rows = None
            self._use(found)
        else:
            self._raw = found
        if isinstance(found, ImageFolder):
            self.names = Names(found.classes)
            self.files = tuple(map(str, found.files[self._rows or slice(None)]))

    async def locate(self, session: Session) -> None:
        """Downloads `owner/name` from the hub, unless peers store a dataset of that name."""
        for part, _ in self._parts or ():
            await part.locate(session)
        if self._may_be_on_hub and (await datasets.look_up(session, self.ref))[0] is None:
            try:
                await cancellable(self._open, share_of(self._given)[0])
            except NotFoundError as error:
                raise NotFoundError(f"no peer stores {self.ref}, and {error}") from None
            self._given, self.ref = hub.PREFIX + self._given, hub.PREFIX + self.ref
            self._is_stored = False
        self._may_be_on_hub = False

    def read_for(self, objective: log_pb2.Objective) -> None:
        """Makes its records the samples of this objective, from now on."""
        if objective != self.objective:
            self.objective, self._whole = objective, {}
        for part, _ in self._parts or ():
            part.read_for(objective)

    def require_all_rows(self) -> None:
        """Makes a record that is too long an error from now on, unless `max_length` was given."""
        for part, _ in self.parts:
            part._needs_all_rows = self.max_length is None

    @property
    def parts(self) -> Sequence[tuple[Self, float]]:
        """The datasets of a mixture with their weights; otherwise just this one."""
        return self._parts or [(self, 1.0)]

    @property
    def given_ref(self) -> str:
        """The reference with any range."""
        return self._given

    @property
    def stored_name(self) -> str | None:
        """The name or id of its dataset on peers; None for local data or a mixture."""
        return self.ref.removeprefix(MEM_SCHEME) if self._is_stored else None

    @property
    def is_loaded(self) -> bool:
        """Whether `samples` has read it already."""
        return bool(self._whole) or self.arrays is not None

    @property
    def is_sliced(self) -> bool:
        """Whether the reference selects a range of samples."""
        return self._given != self.ref

    def with_columns(self, columns: Sequence[str]) -> Self:
        """Reopens an unread table with these columns. Raises `unread` if there are none."""
        if self.unread is None:
            return self
        if not columns or parse_reference(self._given).choice.columns:
            raise self.unread
        ref = with_choice(self._given, columns=columns)
        return type(self)(ref, needs_labels=self._needs_labels, held_out=self._held_out)

    def may_use_remembered(self) -> bool:
        """Whether `as_records` still needs the columns that a language model remembers."""
        return self._remembered is None and any(
            table_records.has_columns(part._raw)
            if isinstance(part._raw, RecordSource)
            else part._is_table()
            for part, _ in self.parts
        )

    def _is_table(self) -> bool:
        if self._named is None or isinstance(self._raw, RecordSource):
            return False
        if self.arrays is not None and self.arrays[1].ndim > 1:  # lists of tokens
            return False
        return bool(self.unread or self.names.columns or self._named.choice != ALL_COLUMNS)

    def as_records(self, remembered: Names | None = None) -> None:
        """Reads its tables as a language model's conversations, by chosen or remembered columns.

        Raises:
            UsageError: the columns are unclear; the message suggests some.
        """
        known = remembered if remembered and remembered.reply else NAMELESS
        for part, _ in self.parts:
            if (records := part._records_by(known)) not in (None, part._raw):
                part._raw, part.arrays, part.unread, part.names = records, None, None, NAMELESS
                part._rows = part._named.rows if part._named else None
                part._table, part._whole, self._whole = None, {}, {}
            if known.reply and known != self._remembered:
                part._table = None
        self._remembered = remembered or self._remembered

    def _records_by(self, known: Names) -> RecordSource | None:
        if isinstance(self._raw, RecordSource):
            return table_records.with_remembered(self._raw, known) if known.reply else None
        if isinstance(self._raw, Corpus) and not known.reply:
            return None
        if self._named and self._is_table():
            return table_records.open_table(self._named, known)
        return None

    def _read_text_table(self) -> None:
        """Without a network, a table becomes records only if nothing else could read it."""
        if self.unread and self._named and _is_text_table(self._named):
            self.as_records()

    async def table_names(self, session: Session) -> Names:
        """The columns and labels that a language model learns, and whether it is all tasks.

        Raises:
            UnclearSpellingsError: in a file, two spellings of a label are common.
        """
        parts = [part for part, _ in self.parts]
        if any(part._table is None for part in parts):
            await self._locate_records(session)
            for part in parts:
                await part._fetch_records(session, documents=False)
            records = {part: part._raw for part in parts if isinstance(part._raw, RecordSource)}
            count, known = table_records.table_names, self._remembered or NAMELESS
            found = iter(await cancellable(count, list(records.values()), known))
            for part in parts:
                part._table = next(found) if part in records else NAMELESS
        return joined_tables([part._table or NAMELESS for part in parts])

    async def require_clear_kind(self, session: Session) -> None:
        """Raises UnclearTaskError if one of its tables could be facts or a task."""
        await self.table_names(session)
        known = self._remembered or NAMELESS
        unclear = await cancellable(table_records.unclear_tables, self.records, known)
        for part, _ in self.parts:
            if part._raw in unclear:
                raise UnclearTaskError(part._place)

    @property
    def _place(self) -> str:
        """Its file as the user has named it; "" for other data."""
        return re.split(r"[#\[]", self._given)[0] if self._named else ""

    @property
    def _is_task(self) -> bool:
        return self._table is not None and self._table.is_task

    @property
    def _labels(self) -> tuple[str, ...]:
        return self._table.classes if self._table else ()

    @property
    def records(self) -> list[RecordSource]:
        """Those of its parts that have been opened as conversations."""
        return [part._raw for part, _ in self.parts if isinstance(part._raw, RecordSource)]

    async def _locate_records(self, session: Session) -> None:
        await self.locate(session)
        if any(part._is_table() for part, _ in self.parts):
            await cancellable(self.as_records)

    async def _fetch_records(self, session: Session, *, documents: bool = True) -> None:
        """Downloads the dataset, if the reference names stored conversations or documents."""
        if self.arrays is None and self._raw is None and self.unread is None:
            dataset, holders = await datasets.existing(session, self.ref.removeprefix(MEM_SCHEME))
            self.stored_id = dataset.dataset_id
            self._title = self._given.replace(self.ref, dataset.about.name or self.ref, 1)
            if holds_records(dataset.about):
                self._raw = await fetch_records(session, dataset, holders)
            elif documents and dataset.about.documents:
                text = await datasets.download(session, dataset, holders)
                self._raw = StoredDocuments(dataset.about.name or self.ref, text)

    def _use(self, samples: Samples) -> None:
        self.arrays, self.names, self._raw = (samples.x, samples.y), samples.names, None


def _open_files(
    named: Reference, *, needs_labels: bool
) -> RecordSource | ImageFolder | Corpus | Samples:
    """Opens files, on this machine or elsewhere. Only `Samples` are sliced already.

    Raises:
        ColumnsError: it is a table that a network may still read, by its own columns or as text.
        UsageError: it cannot be read.
    """
    if not named.files and not named.place.startswith(URLS) and has_images(named.place):
        return ImageFolder(named.place, needs_labels=needs_labels)
    if names_text_column(named):
        return corpus_of(named)
    choice, is_json = named.choice, plain_suffix(Path(named.place)) in JSON_SUFFIXES
    if choice == ALL_COLUMNS and (records := open_records(named)):
        return records
    is_for_text = choice.is_task is not None or (is_json and choice.columns and choice.label)
    if is_for_text and (records := table_records.open_table(named)):
        return records
    if choice != ALL_COLUMNS and is_json:
        raise ColumnsError(f"{named.place} is not a table: leave out --label and --columns")
    try:
        return read_reference(named, needs_labels=needs_labels)
    except UsageError as error:
        if isinstance(error, ColumnsError) or not _is_text_table(named):
            raise
        raise ColumnsError(str(error)) from None


def _is_text_table(named: Reference) -> bool:
    """Whether only a language model can read a table. A URL is fetched only if it names a label."""
    if named.place.startswith(URLS) and not (named.files or named.choice.label):
        return False
    return table_records.has_text_inputs(named)
