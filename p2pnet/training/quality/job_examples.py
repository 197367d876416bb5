"""Reads the examples that jobs have taught a model, as far as peers still store them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence

from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.client.session import Session
from p2pnet.data.token_samples import Sample, samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import NotFoundError, RefusedError
from p2pnet.graph.compiler import from_json
from p2pnet.language.export.base_model import base_model_of
from p2pnet.language.import_export import config_file_of
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.log.scores import jobs_before
from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

JOBS_READ_MAX = 16


async def datasets_taught(session: Session, network_id: str, step: int) -> list[str]:
    """The training data of a network's jobs up to a step, the oldest first."""
    if not step or (network := await session.look_up(network_id, ended=True)) is None:
        return []
    return [job.dataset for job in jobs_before(await history_of(session, network), step)]


async def datasets_inherited(
    session: Session, release: Release, earlier: Sequence[Release]
) -> list[str]:
    """The training data of the `earlier` releases that one was trained from, the oldest first."""
    by_name, taught = {each.name: each for each in earlier}, list[str]()
    for _ in range(JOBS_READ_MAX):
        if not release.step or (network := await session.look_up(release.of, ended=True)) is None:
            break
        if (genesis := (await history_of(session, network)).genesis) is None:
            break  # its record has outlived its former trusted nodes
        graph = from_json(genesis.graph)
        try:
            files = await config_file_of(session, graph) if graph.tokenizer else {}
        except NotFoundError:
            break
        base, _ = base_model_of(network.name, parse_object(CONFIG, files.get(CONFIG, "{}")))
        if base not in by_name:
            break
        release = by_name.pop(base)
        taught[:0] = await datasets_taught(session, release.of, release.step)
    return taught


async def examples_in(
    session: Session, chat: ChatFormat, taught: Sequence[str], learner: ChatFormat | None = None
) -> list[Example]:
    """The conversations in some datasets, in `chat`'s tokens, with the last reply to each question.

    Of a large dataset it reads one shard. It skips those of another objective or an unknown
    vocabulary, and those that this user may not read.

    Args:
        learner: the format of the model that was trained on them, if that is another one.
    """
    formats = {each.tokenizer.vocabulary_id: each for each in (chat, learner or chat)}
    found: dict[str, Example] = {}
    for dataset_id in taught[-JOBS_READ_MAX:]:
        dataset, holders = await datasets.look_up(session, dataset_id)
        if dataset is None or not holds_tokens(dataset.about):
            continue
        tokens = dataset.about.tokens
        if (source := formats.get(tokens.tokenizer)) and not tokens.objective:
            try:
                x, y, _ = await datasets.download(session, dataset, holders, range(1))
            except RefusedError as error:
                logger.warning("the examples of a job are left out: %s", error)
                continue
            as_written = (samples_of(x, y) or ())[: tokens.originals or None]
            examples = await asyncio.to_thread(_examples, as_written, source, chat)
            found |= {example.key: example for example in examples}
    return list(found.values())


def _examples(samples: Iterable[Sample], source: ChatFormat, chat: ChatFormat) -> list[Example]:
    return list(filter(None, (chat.converted(each, source) for each in source.examples(samples))))
