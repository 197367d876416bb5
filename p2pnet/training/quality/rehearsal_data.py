"""Makes and stores the conversations that a job rehearses, before the job begins."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Sequence

from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.log_reading import history_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.data.references import sources_of
from p2pnet.data.token_samples import write_samples
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.language.import_export import tokenizer_of
from p2pnet.log.frozen import states_digest
from p2pnet.log.jobs import begun
from p2pnet.records.dataset_sources import has_source
from p2pnet.training.data.training_data import MEM_SCHEME
from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.chat_model import ChatModel
from p2pnet.training.quality.job_examples import datasets_taught, examples_in
from p2pnet.training.quality.ordinary_questions import is_ordinary
from p2pnet.training.quality.own_conversations import own_conversations
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.v1 import log_pb2
from p2pnet.v1.records_pb2 import Dataset, Tokens

logger = logging.getLogger(__name__)

OWN_CONVERSATIONS_MAX = 320
_USES_MIN = 1.5  # of a conversation; writing one takes almost as long as rehearsing it
_EARLIER_JOBS_MAX = 8  # a dataset's `source` has room for their ids


async def rehearsal_dataset(
    session: Session, network: NetworkInfo, key: KeyPair, job: log_pb2.JobBegin
) -> str:
    """Returns the dataset's id. A resumed job keeps the one that it had.

    Raises:
        UsageError: the model cannot chat, or another job is changing it.
        RemoteError: its hosts do not answer.
    """
    status = await session.status(network)
    if status.HasField("job") and not status.job.HasField("end"):
        raise UsageError(
            f"{network.name}: another job trains the network: wait until it is done, or stop it"
        )
    earlier = begun(status.job.begin).rehearsal.dataset
    if job.done and earlier and await datasets.find(session, earlier):
        return str(earlier)
    graph = from_json(status.graph)
    if (chat := ChatFormat.of(await tokenizer_of(session, graph))) is None:
        raise UsageError(f"{graph.name} has no chat template, so it cannot rehearse conversations")

    model = ChatModel(InferenceRouter(session, network, graph), chat, status.committed_step)
    taught = await examples_in(session, chat, [job.dataset])
    sources = await _earlier_datasets(session, network, job)
    count = min(OWN_CONVERSATIONS_MAX, math.ceil(job.steps * job.rehearsal.per_step / _USES_MIN))
    seed = f"{job.seed} {job.after_step}"
    logger.warning(
        "%s first writes up to %s to rehearse, unless an earlier job has left them",
        graph.name, counted(count, "conversation"),
    )  # fmt: skip
    genesis = (await history_of(session, network)).genesis
    assert genesis is not None
    cache = await asyncio.to_thread(_cache_of_base, session, graph, genesis, status.committed_step)
    new = []
    if job.rehearsal.keeps_base:
        known = await examples_in(session, chat, [genesis.inherited.provenance.continued.dataset])
        replies = {each.key: each.reply for each in known}
        new = [each for each in taught if replies.get(each.key) != each.reply]
    try:
        found = await own_conversations(
            model, taught, count, seed, new=new, cache=cache, is_excluded=is_ordinary
        )
    finally:  # what is written stays after Ctrl-C too
        await asyncio.to_thread(cache.save)
    found += _to_keep(await examples_in(session, chat, sources), taught, count)
    found = [each for each in found if len(each.prompt) < graph.max_length]
    if not found:
        raise UsageError(
            f"{graph.name} writes no conversation that fits its --max-length and differs from the "
            "data: add --rehearsal 0"
        )

    random.Random(seed).shuffle(found)
    found += found[: -len(found) % job.rehearsal.per_step]  # so that steps repeat their packs
    cut = (each._replace(reply=each.reply[: graph.max_length - len(each.prompt)]) for each in found)
    samples = write_samples((each.sample() for each in cut), graph.tensor(graph.output).shape[-1])
    # It quotes those datasets, so it is deleted with them if their data is withdrawn.
    source = " + ".join(["rehearsal", *(MEM_SCHEME + each for each in (job.dataset, *sources))])
    facts = Dataset(
        sources=sources_of(source), tokens=Tokens(tokenizer=chat.tokenizer.vocabulary_id)
    )
    dataset = await datasets.register(session, key, "", samples.x, samples.y, facts)
    return dataset.dataset_id


def _cache_of_base(
    session: Session, graph: CompiledGraph, genesis: log_pb2.Genesis, step: int
) -> ReplyCache:
    """What a base model has written for any of its adapters. Only untrained ones add to it."""
    adapters = {node.id for node in adapters_of(graph).values()}
    base = {vnode: ref.digest for vnode, ref in genesis.states.items() if graph.is_frozen(vnode)}
    cache = ReplyCache.named(session.reply_cache, graph.tokenizer, states_digest(base).hex())
    cache.keeps_new = not step and adapters.isdisjoint(genesis.states)
    return cache


async def _earlier_datasets(
    session: Session, network: NetworkInfo, job: log_pb2.JobBegin
) -> list[str]:
    """The data of the adapter's earlier jobs. A job on the mix needs none: what left it may go."""
    community = await session.community()
    if community is not None and (mix := (await with_withdrawals(session, community)).mix):
        dataset, _ = await datasets.existing(session, job.dataset)
        first = await datasets.find(session, next(iter(mix)))
        if first is not None and has_source(dataset.about, first, by_name=False):
            return []
    taught = await datasets_taught(session, network.network_id, job.after_step)
    return taught[-_EARLIER_JOBS_MAX:]


def _to_keep(earlier: Sequence[Example], taught: Sequence[Example], count: int) -> list[Example]:
    """Earlier examples whose questions the job leaves alone, repeated to half of `count`."""
    keys = {example.key for example in taught}
    kept = [example for example in earlier if example.key not in keys][-count:]
    if not kept:
        return []
    logger.warning("it also rehearses %s of its earlier jobs", counted(len(kept), "example"))
    return kept * max(1, count // (2 * len(kept)))
