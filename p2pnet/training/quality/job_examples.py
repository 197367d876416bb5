"""Reads the examples that jobs have taught a model, as far as peers still store them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.client.session import Session
from p2pnet.data.token_samples import samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import RefusedError
from p2pnet.log.scores import jobs_before
from p2pnet.training.quality.chat_format import ChatFormat, Example

logger = logging.getLogger(__name__)

JOBS_READ_MAX = 16


async def datasets_taught(session: Session, network_id: str, step: int) -> list[str]:
    """The training data of a network's jobs up to a step, the oldest first."""
    if not step or (network := await session.look_up(network_id, ended=True)) is None:
        return []
    return [job.dataset for job in jobs_before(await history_of(session, network), step)]


async def examples_in(session: Session, chat: ChatFormat, taught: Sequence[str]) -> list[Example]:
    """The conversations in some datasets, with only the last reply to each question.

    Of a large dataset it reads one shard. It skips those of another vocabulary or objective,
    and those that this user may not read.
    """
    found: dict[str, Example] = {}
    for dataset_id in taught[-JOBS_READ_MAX:]:
        dataset, holders = await datasets.look_up(session, dataset_id)
        if dataset is None or not holds_tokens(dataset.about):
            continue
        tokens = dataset.about.tokens
        if tokens.tokenizer == chat.tokenizer.vocabulary_id and not tokens.objective:
            try:
                x, y, _ = await datasets.download(session, dataset, holders, range(1))
            except RefusedError as error:
                logger.warning("the examples of a job are left out: %s", error)
                continue
            as_written = (samples_of(x, y) or ())[: tokens.originals or None]
            examples = await asyncio.to_thread(chat.examples, as_written)
            found |= {example.key: example for example in examples}
    return list(found.values())
