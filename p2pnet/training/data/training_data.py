"""Turns opened training data into a network's samples, and stores it on peers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import cancellable
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import withdrawals
from p2pnet.data import corpora
from p2pnet.data.arrays import Samples
from p2pnet.data.class_spellings import with_merged_classes
from p2pnet.data.corpus_files import Corpus, TextInMemory
from p2pnet.data.fitting import (
    check_learnable,
    check_max_length,
    fit,
    for_evaluation,
    holds_text,
    longest_sample,
    predicts_tokens,
    reads_tokens,
    sample_limit,
    sequence_length,
    sequences,
)
from p2pnet.data.images import ImageFolder
from p2pnet.data.label_spellings import has_several_spellings
from p2pnet.data.labels import Names, remap_labels, reorder_columns
from p2pnet.data.mixtures import NoSamplesError, mix
from p2pnet.data.references import sources_of
from p2pnet.data.sorted_slices import warn_if_sorted_by_reply
from p2pnet.data.stored_documents import stored_corpus
from p2pnet.data.stored_records import holds_records
from p2pnet.data.text_bytes import corpus_bytes
from p2pnet.data.token_samples import TokenSamples, samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import can_rehearse
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.language.data.row_dates import with_earlier_dates
from p2pnet.language.data.sources import RecordSource
from p2pnet.language.feedback.contributing import are_saved
from p2pnet.records.datasets import OpenDataset
from p2pnet.training.data.opened_data import MEM_SCHEME, Mixture, OpenedData
from p2pnet.v1.records_pb2 import Dataset

__all__ = ["MEM_SCHEME", "TokenizedPart", "TrainingData"]

log = logging.getLogger(__name__)


class TokenizedPart(NamedTuple):
    """One dataset of a job, before it is mixed with the others.

    `is_no_task`: the user has said so, which makes its rows facts however many they are.
    """

    name: str
    weight: float
    samples: TokenSamples
    are_corrections: bool
    is_task: bool = False
    is_no_task: bool = False


class TrainingData(OpenedData):
    """`OpenedData` that can be converted for a network, and stored on peers."""

    async def inputs(self, session: Session, graph: CompiledGraph) -> Array:
        """Returns only the samples, before `fit_input`. Raises the same errors as `samples`."""
        return (await self._rows_for(session, graph))[0]

    def about(self) -> dict[str, Any] | None:
        """Returns the summary for `p2pnet data show`; None for a dataset stored on peers."""
        self._read_text_table()
        self.with_columns(())
        self._check_no_share()
        if isinstance(self._raw, ImageFolder):
            self._use(self._raw.samples())
        elif isinstance(self._raw, Corpus):
            self._check_whole()
            return datasets.content_json(*stored_corpus(self._raw, self.ref))
        elif isinstance(self._raw, RecordSource):
            self._check_whole()
            return datasets.content_json(*self._raw.stored())
        if self._raw is not None:
            raise _network_needed_error(self.ref)
        if self.arrays is None:
            return None
        self._check_whole()
        return datasets.content_json(Samples(*self.arrays, self.names), self.ref)

    async def samples(
        self, session: Session, graph: CompiledGraph | None = None
    ) -> tuple[Array, Array]:
        """Returns samples and targets, converted for a network if `graph` is given.

        For a language model that takes whole samples they may be `TokenView`s of a file.

        Raises:
            UsageError: they do not fit the network.
            NotFoundError: no peer stores a dataset of that name.
        """
        if graph is not None and predicts_tokens(graph):
            await self.table_names(session)  # a task's labels are respelled, and not replaced
        return await self._samples(session, graph, takes_newest=not self._held_out)

    async def tokenized_parts(self, session: Session, graph: CompiledGraph) -> list[TokenizedPart]:
        """The datasets that `samples` consists of; none if it has arrays. Raises like that."""
        await self.table_names(session)
        whole = await self.samples(session, graph)
        loaded = self._raw.loaded if isinstance(self._raw, Mixture) else {self: whole}
        found = []
        for part, weight in self.parts:
            if part in loaded and (samples := samples_of(*loaded[part])):
                raw = part._raw
                is_saved = isinstance(raw, RecordSource) and await cancellable(are_saved, raw)
                name = part._title.partition("#")[0] if part._is_task else part._title
                name = name or "the data"
                columns = raw.columns() if isinstance(raw, RecordSource) else None
                is_no_task = columns is not None and columns.is_task is False
                found.append(
                    TokenizedPart(name, weight, samples, is_saved, part._is_task, is_no_task)
                )
        return found

    async def as_written(self, session: Session, graph: CompiledGraph) -> list[TokenSamples]:
        """The samples of each dataset, before newer replies replace any. Raises like `samples`."""
        found = []
        for part, _ in self.parts:
            with suppress(NoSamplesError):
                found.append(samples_of(*await part._samples(session, graph, takes_newest=False)))
        return list(filter(None, found))

    async def _samples(
        self, session: Session, graph: CompiledGraph | None, *, takes_newest: bool
    ) -> tuple[Array, Array]:
        await self.locate(session)
        if graph is not None and (length := sample_limit(graph, self.max_length)):
            takes_newest = takes_newest and can_rehearse(graph)
            rules = graph.tokenizer, length, *(part._labels for part, _ in self.parts)
            key = *rules, takes_newest
            # A mixture replaces replies as it mixes. Other data is read once, and reported once.
            as_read = key if self._parts else (*rules, False)
            if as_read not in self._whole:
                self._whole = {as_read: await self._whole_samples(session, graph, length)}
            if key not in self._whole:
                loaded = {self: self._whole[as_read]}
                newest = await _with_newest_replies(session, graph, loaded, length)
                self._whole[key] = newest[self]
            return await asyncio.to_thread(fit, graph, *self._whole[key])
        x, y = await self._rows_for(session, graph)
        return (x, y) if graph is None else fit(graph, x, y)

    async def _whole_samples(
        self, session: Session, graph: CompiledGraph, length: int
    ) -> tuple[Array, Array]:
        """Returns the selected samples of up to `length` tokens."""
        from p2pnet.training.data import language_samples

        if self.unread is not None:
            raise self.unread
        await self._fetch_records(session)
        source: Any = self._raw or self.arrays
        if isinstance(source, ImageFolder):
            raise UsageError(f"{self.ref} has images, but {graph.name} is a language model")
        if source is None:
            stored = await self._stored(session, graph)
            source = (await datasets.download(session, *stored))[:2]
        is_tokenized = self._is_stored and isinstance(source, tuple) and samples_of(*source)
        if (kind := self.objective.kind) and not (
            is_tokenized or isinstance(source, RecordSource | Mixture)
        ):
            raise NoSamplesError(
                f"{self._title or 'the data'} has texts or arrays, but {kind} needs records: give "
                "a .jsonl file or a list of dicts"
            )
        if isinstance(source, tuple) and holds_text(str(source[0].dtype), source[0].shape[1:]):
            source = TextInMemory(self.ref, source[0], source[1][-1:])
        if isinstance(source, Corpus):
            tokens = await language_samples.tokenize_corpus(session, graph, source, length)
            source = tokens.x, tokens.y
        elif isinstance(source, Mixture):
            source = await self._mixed(session, graph, source, length)
        elif not isinstance(source, tuple):
            source = await self._tokenized(session, graph, source, length)
        x, y = source[:2]
        by_share = self._share and slice(*(int(share * len(y)) for share in self._share))
        rows = by_share or self._rows
        if rows and isinstance(self._raw, RecordSource) and (whole := samples_of(x, y)):
            await asyncio.to_thread(
                warn_if_sorted_by_reply, self.ref.partition("#")[0], whole, rows
            )
        x, y = self._select(x, y, rows or slice(None))
        if self.max_length and y.ndim == 2:
            check_max_length(self.ref, longest_sample(y), self.max_length)
        return x, y

    async def _tokenized(
        self, session: Session, graph: CompiledGraph, records: RecordSource, max_length: int
    ) -> Samples:
        from p2pnet.training.data.language_samples import tokenize_records

        objective, labels = self.objective, self._labels
        return await tokenize_records(
            session, graph, records, max_length, objective, labels, needs_all=self._needs_all_rows
        )

    async def _mixed(
        self, session: Session, graph: CompiledGraph, mixture: Mixture, max_length: int
    ) -> Samples:
        """Like `_tokenized`, but the parts know their own objective."""
        if not reads_tokens(graph):
            raise UsageError(
                f"only a language model's data can be mixed or weighted, and {graph.name} is "
                "none: give one dataset, or name several files by one pattern, 'part-*.csv'"
            )
        loaded, unfit = {}, []
        for part, _ in self.parts:
            try:
                loaded[part] = await part._samples(session, graph, takes_newest=False)
            except NoSamplesError as error:
                unfit.append(error)
        if not loaded:
            raise unfit[0]
        for why in unfit:
            log.warning("left out of the mixture: %s", why)
        if can_rehearse(graph):  # other networks keep the samples that their audits expect
            loaded = await _with_newest_replies(session, graph, loaded, max_length)
        mixture.loaded, weights = loaded, dict(self.parts)
        pair, shares = mix(
            [(part._title, weights[part], xy) for part, xy in loaded.items() if len(xy[1])]
        )
        for share in shares:
            log.warning("%s", share)
        return Samples(*pair)

    async def _stored(
        self, session: Session, graph: CompiledGraph
    ) -> tuple[OpenDataset, list[str]]:
        """Looks up the dataset and its holders. Raises as `check_stored`."""
        from p2pnet.training.data import language_samples

        dataset, holders = await datasets.existing(session, self.ref.removeprefix(MEM_SCHEME))
        if holds_tokens(dataset.about):
            tokens, objective = dataset.about.tokens, self.objective.kind
            await language_samples.check_stored(session, graph, self.ref, tokens, objective)
            check_max_length(self.ref, tokens.longest, self.max_length)
        return dataset, holders

    def _check_no_share(self) -> None:
        if self._share is not None:
            raise UsageError(
                f"{self._given}: percentages select only among the whole samples of a language "
                "model, when you train or evaluate it: give [START:STOP] as numbers of samples"
            )

    async def _rows_for(self, session: Session, graph: CompiledGraph | None) -> tuple[Array, Array]:
        """Returns the selected rows. Given a network, it cuts a text into token sequences."""
        from p2pnet.training.data import language_samples

        rows = await self._choose(session, graph)
        assert self.arrays is not None
        x, y = self.arrays
        if graph is None or not holds_text(str(x.dtype), x.shape[1:]):
            return x, y
        if not graph.tokenizer:
            return sequences(graph, x, y)
        tokens = await language_samples.tokenize(session, graph, np.append(x, y[-1:]))
        x, y = corpora.samples(tokens, sequence_length(graph))
        return self._select(x, y, rows)

    def _select(self, x: Array, y: Array, rows: slice) -> tuple[Array, Array]:
        """Raises UsageError if a slice leaves no samples."""
        if not range(len(x))[rows]:
            raise UsageError(
                f"{self._given or 'the data'} selects no samples of {len(x)}: choose another "
                "[START:STOP]"
            )
        if (tokens := samples_of(x, y)) is not None:
            return tokens[rows].x, tokens[rows].y
        return x[rows], y[rows]

    async def _choose(self, session: Session, graph: CompiledGraph | None) -> slice:
        """Loads the selected rows into `arrays`, and returns the selection that is still to apply.

        A text's samples are sequences of the network's input length, so with a tokenizer they can
        only be selected after tokenization.
        """
        await self._convert_raw(session, graph)
        rows, later = self._rows or slice(None), slice(None)
        if self._rows is not None and await self._has_text(session):
            if graph is None:
                self._check_whole()
            elif graph.tokenizer:
                rows, later = later, rows
            else:
                length = sequence_length(graph)
                ends = (rows.start, rows.stop)
                rows = slice(*(None if end is None else end * length for end in ends))
        if self.arrays is None:
            name = self.ref.removeprefix(MEM_SCHEME)
            stored, part = await datasets.fetch_rows(session, name, rows)
            self.arrays, self.names = self._select(stored.x, stored.y, part), stored.names
        elif rows != slice(None):
            self.arrays = self._select(*self.arrays, rows)
        self._rows = later if later != slice(None) else None
        return later

    async def _convert_raw(self, session: Session, graph: CompiledGraph | None) -> None:
        """Converts conversations, images or a corpus to samples of a fixed shape."""
        self.with_columns(())
        self._check_no_share()
        await self._fetch_records(session)
        raw = self._raw
        if isinstance(raw, Corpus):
            self._use(await cancellable(corpus_bytes, raw))
        elif isinstance(raw, ImageFolder):
            wanted = () if graph is None else next(iter(graph.inputs.values())).shape
            self._use(await asyncio.to_thread(raw.samples, wanted))
        elif raw is not None:
            if graph is None:
                raise _network_needed_error(self.ref)
            if isinstance(raw, Mixture):
                self._use(await self._mixed(session, graph, raw, 0))
            else:
                self._use(await self._tokenized(session, graph, raw, 0))

    async def _has_text(self, session: Session) -> bool:
        if self.arrays is not None:
            return holds_text(str(self.arrays[0].dtype), self.arrays[0].shape[1:])
        dataset, _ = await datasets.existing(session, self.ref.removeprefix(MEM_SCHEME))
        column = dataset.about.columns[0]
        return holds_text(column.dtype, tuple(column.shape))

    def _check_whole(self) -> None:
        """Raises UsageError if only some samples of a text or of conversations are selected."""
        if self._rows is not None:
            raise UsageError(
                f"a text's samples depend on the network: take all of {self.ref} here, and "
                "choose samples when you train with it"
            )

    def for_held_out(self, graph: CompiledGraph) -> CompiledGraph:
        """The network for which to convert this data, if it is only evaluated.

        A range must count what it counts in training, or the two ranges of a split would overlap.
        """
        return graph if any(part._rows for part, _ in self.parts) else for_evaluation(graph)

    async def find_names(self, session: Session) -> Names:
        """Returns `names`, fetching them if the dataset is stored on peers."""
        if self.arrays is None and self._raw is None:
            name = self.ref.removeprefix(MEM_SCHEME)
            dataset, holders = await datasets.existing(session, name)
            if not (holds_tokens(dataset.about) or holds_records(dataset.about)):
                return (await datasets.download(session, dataset, holders, range(1))).names
        return self.names

    async def respelled(self, session: Session, known: Sequence[str] = ()) -> TrainingData:
        """Returns the same data with its classes' rare spellings merged, and tells the user.

        Args:
            known: a network's classes.

        Raises:
            UnclearSpellingsError: in a file, two spellings of a label are common.
        """
        classes = (await self.find_names(session)).classes
        was_asked = self._is_stored and has_several_spellings(classes)  # when it was registered
        if self.keeps_spellings or was_asked or isinstance(self._raw, ImageFolder):
            return self
        if {*classes} <= {*known} or not has_several_spellings([*classes, *known]):
            return self
        given = Samples(*await self.samples(session), self.names)
        merges = self._named.choice.merges_spellings if self._named else None
        merged, notes = with_merged_classes(given, known, self._place, merges)
        for note in notes:
            if note not in self._notes:
                self._notes.add(note)
                log.warning("%s: %s", self._title or "the data", note)
        found = TrainingData("", merged)
        found.ref = self.ref
        return self if merged is given else found

    async def by(self, session: Session, known: Names, whose: str) -> TrainingData:
        """Returns the same data with classes and columns numbered as in `known`.

        `whose` names the owner of `known` in errors.

        Raises:
            UsageError: the data has other classes; the message names them.
        """
        names = await self.find_names(session)
        if all(given in ((), meant) for given, meant in zip(names[:2], known[:2], strict=True)):
            return self
        if isinstance(self._raw, ImageFolder):
            self._raw.number_by(known.classes, whose)
            self.names = Names(known.classes)
            return self
        x, y = await self.samples(session)
        if names.classes:
            y = remap_labels(y, names.classes, known.classes, whose)
        x = reorder_columns(x, names.columns, known.columns, whose)
        aligned = TrainingData("", Samples(x, y, known))
        aligned.ref = self.ref
        return aligned

    async def register(
        self,
        session: Session,
        owner: KeyPair,
        name: str,
        graph: CompiledGraph | None = None,
        license: str = "",
        *,
        is_from_page: bool = False,
    ) -> OpenDataset:
        """Stores the data on peers, as the samples of a language model if `graph` is given.

        `name` may be empty. Raises as `datasets.register`.
        """
        (x, y, names), facts = await self._to_store(session, owner, name, graph)
        facts.license, facts.is_from_page = license, is_from_page
        # By these ids, it is deleted when one of its sources is withdrawn.
        stored = {part.stored_name: part.stored_id for part, _ in self.parts if part.stored_id}
        for source in facts.sources:
            source.dataset_id = source.dataset_id or stored.get(source.name, "")
        dataset = await datasets.register(session, owner, name, x, y, facts, names)
        if dataset.about.has_more_sources:  # so the trusted nodes could not check them all
            for withdrawn in await withdrawals(session):
                if withdrawn.dataset_id in stored.values():
                    await datasets.drop(session, owner, dataset.dataset_id)
                    raise UsageError(f"{withdrawn.name} has just been withdrawn: start again")
        return dataset

    async def _to_store(
        self, session: Session, owner: KeyPair, name: str, graph: CompiledGraph | None
    ) -> tuple[Samples, Dataset]:
        """The samples as peers store them, and the facts for their descriptor."""
        from p2pnet.training.data import language_samples

        await self.locate(session)
        if graph is not None:
            sequence_length(graph)  # raises unless it is a language model
            await datasets.check_name_free(session, owner, name)  # before hours of tokenization
            x, y = await self.samples(session, graph)
            if name and graph.tokenizer and (await self.table_names(session)).reply:
                log.warning("tokens have no columns for a model to remember: leave out --model")
            facts = Dataset(sources=sources_of(self.ref))
            if samples_of(x, y) is not None:
                facts.tokens.tokenizer = await language_samples.vocabulary_id(session, graph)
                facts.tokens.objective, facts.tokens.originals = self.objective.kind, self.originals
            return Samples(x, y), facts
        if self.max_length:
            raise UsageError("--max-length counts the tokens of a model: name it with --model")
        if self.unread:
            await cancellable(self._read_text_table)
        if isinstance(self._raw, RecordSource | Corpus):
            self._check_no_share()
            self._check_whole()
            if isinstance(self._raw, Corpus):
                return await cancellable(stored_corpus, self._raw, self.ref)
            await self.require_clear_kind(session)
            records = await with_earlier_dates(session, owner, self._raw)
            return await asyncio.to_thread(records.stored)
        if self.arrays is not None or self._raw is not None or self.unread is not None:
            await self._convert_raw(session, None)
        if self.arrays is None:
            raise UsageError(f"{self.ref!r} is neither a file, a URL nor a text")
        self._check_whole()
        final = await self.respelled(session)
        x, y = await final.samples(session)
        return Samples(x, y, final.names), Dataset(sources=sources_of(self.ref))

    async def upload(
        self, session: Session, owner: KeyPair, graph: CompiledGraph, *, held_out: bool = False
    ) -> tuple[str, int]:
        """Ensures that peers store the data. Returns its id, and its number of samples for `graph`.

        Data that the network cannot take is refused here, instead of failing in the job.
        `held_out`: the data is not trained on, so it may have a single class.
        """
        if sample_limit(graph, self.max_length):
            is_stored = self.arrays is None and self._raw is None and self.unread is None
            dataset = (await self._stored(session, graph))[0] if is_stored else None
            if not dataset or not holds_tokens(dataset.about) or self._rows or self._share:
                dataset = await self.register(session, owner, "", graph)
            return dataset.dataset_id, int(dataset.about.samples)
        await self._convert_raw(session, graph)
        if self.arrays is None:
            await self._stored(session, graph)  # refuses whole samples before they are fetched
        if self.arrays is None and self._rows is None and not graph.tokenizer:
            dataset, holders = await datasets.existing(session, self.ref.removeprefix(MEM_SCHEME))
            first = await datasets.download(session, dataset, holders, range(1))
            _, y = fit(graph, first.x, first.y)
            if not held_out and len(dataset.about.shards) == 1:  # a first shard may have one class
                check_learnable(y)
        else:
            x, y = await self.samples(session, graph)
            if not held_out:
                check_learnable(y)
            if graph.tokenizer:  # the job's feeder has no tokenizer
                dataset = await datasets.register(session, owner, "", x, y, self.ref)
            else:
                self.keeps_spellings = True  # its classes are numbered as the network's
                dataset = await self.register(session, owner, "")
        column = dataset.about.columns[0]
        length = sequence_length(graph) if holds_text(column.dtype, tuple(column.shape)) else 1
        return dataset.dataset_id, int(dataset.about.samples) // length


async def _with_newest_replies(
    session: Session,
    graph: CompiledGraph,
    loaded: dict[TrainingData, tuple[Array, Array]],
    max_length: int,
) -> dict[TrainingData, tuple[Array, Array]]:
    """Where the records of a job's datasets answer the same question, the newest reply wins."""
    from p2pnet.training.data.language_samples import with_newest_replies
    from p2pnet.training.quality.newest_replies import Part

    parts = {}
    for data, pair in loaded.items():
        if data._held_out or data.objective.kind or not isinstance(data._raw, RecordSource):
            continue
        if not data._is_task and (samples := samples_of(*pair)):
            parts[data] = Part(data._title, data._raw, samples)
    if not parts:
        return loaded
    newest = await with_newest_replies(session, graph, list(parts.values()), max_length)
    return loaded | {data: (each.x, each.y) for data, each in zip(parts, newest, strict=True)}


def _network_needed_error(ref: str) -> UsageError:
    return UsageError(
        f"the samples of {ref} depend on the network: name the file when you train with it"
    )
