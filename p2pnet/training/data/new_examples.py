"""Divides a job's conversations into those that an earlier job has taught, and the new ones."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data.token_samples import Sample, TokenSamples, concatenate, samples_of
from p2pnet.errors import NotFoundError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.training.data.training_data import TokenizedPart, TrainingData

if TYPE_CHECKING:
    from p2pnet.training.quality.chat_format import ChatFormat

COMPARED_BYTES_MAX = 64 << 20

_Identity = tuple[tuple[str, tuple[int, ...]], ...]  # a sample's questions and replies


class Changes(NamedTuple):
    """How some data differs from that of an earlier job.

    Attributes:
        new: of each dataset that has any. A reply that replaces another is new.
        earlier: the other samples.
        new_count, taught_count: the distinct samples in `new`, and in the earlier job.
        has_lost_any: it no longer has all that the job trained on, not even as a replaced reply.
    """

    new: list[TokenizedPart]
    earlier: TokenSamples
    new_count: int
    taught_count: int
    has_lost_any: bool


async def changes_since(
    session: Session, graph: CompiledGraph, data: TrainingData, dataset_id: str
) -> Changes:
    """Compares conversations with a job's dataset. Raises NotFoundError or RemoteError."""
    from p2pnet.language.import_export import tokenizer_of
    from p2pnet.training.quality.chat_format import ChatFormat

    dataset, holders = await datasets.existing(session, dataset_id)
    if dataset.about.size_bytes > COMPARED_BYTES_MAX:
        raise NotFoundError(f"the dataset {dataset_id} is too large to be compared")
    x, y, _ = await datasets.download(session, dataset, holders)
    chat, trained = ChatFormat.of(await tokenizer_of(session, graph)), samples_of(x, y)
    if chat is None or trained is None:
        raise NotFoundError(f"the dataset {dataset_id} has no conversations")
    parts = await data.tokenized_parts(session, graph)
    as_written = await data.as_written(session, graph)
    originals = trained[: dataset.about.tokens.originals or None]
    return await asyncio.to_thread(_changes, chat, parts, as_written, trained, originals)


def _changes(
    chat: ChatFormat,
    parts: Sequence[TokenizedPart],
    as_written: Sequence[TokenSamples],
    trained: TokenSamples,
    originals: TokenSamples,
) -> Changes:
    def identity(sample: Sample) -> _Identity:
        """Unlike the tokens, it does not depend on the date that a template writes."""
        return tuple((each.key, tuple(each.reply)) for each in chat.examples([sample]))

    taught, new, earlier, added = set(map(identity, originals)), [], [], set[_Identity]()
    for part in parts:
        identities = list(map(identity, part.samples))
        is_new = np.array([each not in taught for each in identities], bool)
        added.update(each for each in identities if each not in taught)
        earlier.append(part.samples[np.flatnonzero(~is_new)])
        if is_new.any():
            new.append(part._replace(samples=part.samples[np.flatnonzero(is_new)]))

    present = list(chain(*as_written, *(part.samples for part in parts)))
    # The job's other samples are variants of the originals, unless it had other kinds of data too.
    has_replies = set(map(_targets, trained)) <= set(map(_targets, present))
    has_all = has_replies and taught <= set(map(identity, present))
    return Changes(new, concatenate(earlier), len(added), len(taught), has_lost_any=not has_all)


def _targets(sample: Sample) -> bytes:
    return sample.tokens[sample.mask].astype(np.uint32).tobytes()
