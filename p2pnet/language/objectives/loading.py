"""Creates a job's objective, for a peer that trains or replays it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from fractions import Fraction

import numpy as np

from p2pnet.data.fitting import fit
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import adapters_of, check_rehearsal
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.adapters import adapter_states
from p2pnet.language.import_export import FILES_BYTES_MAX, parse_files
from p2pnet.language.objectives.dpo import Dpo
from p2pnet.language.objectives.grpo import Grpo
from p2pnet.language.objectives.rehearsal import Rehearsal
from p2pnet.language.objectives.terms import check_network
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer
from p2pnet.log.jobs import DPO
from p2pnet.v1 import log_pb2
from p2pnet.vnode.training.objective import Download, Objective

REHEARSAL_BYTES_MAX = 16 << 20


async def load_objective(
    graph: CompiledGraph,
    job: log_pb2.JobBegin,
    reference: Mapping[str, bytes] | None,
    download: Download,
) -> Objective:
    """Raises UsageError if the network cannot train it.

    Args:
        reference: the trained states of `Job.reference`.
    """
    if job.HasField("rehearsal"):
        check_rehearsal(graph, job)
        x, y, _ = await download(job.rehearsal.dataset, REHEARSAL_BYTES_MAX)
        conversations = await asyncio.to_thread(fit, graph, x, y)
        share = Fraction(job.rehearsal.per_step, job.batch_size)
        reference = _kept(reference, "rehearsal")
        if job.rehearsal.keeps_base:
            reference = {**reference, **await asyncio.to_thread(_without_effect, graph)}
        return Rehearsal(conversations, share, reference)
    check_network(graph, terms := job.objective)
    if terms.kind == DPO:
        return Dpo(terms.beta, _kept(reference, DPO))
    if not graph.tokenizer:
        return await asyncio.to_thread(Grpo, terms, ByteTokenizer())
    content, *_ = await download(graph.tokenizer, FILES_BYTES_MAX)
    files = parse_files(content.tobytes(), f"the tokenizer of {graph.name}")
    return await asyncio.to_thread(lambda: Grpo(terms, PretrainedTokenizer(files)))


def _without_effect(graph: CompiledGraph) -> dict[str, bytes]:
    """The states with which an adapter predicts what its base model does."""
    zeros = {
        f"{node.id}.{name}": np.zeros(shape, np.float32)
        for node in adapters_of(graph).values()
        for name, shape in node.param_shapes.items()
    }
    return adapter_states(graph, zeros)


def _kept(reference: Mapping[str, bytes] | None, user: str) -> Mapping[str, bytes]:
    if reference is None:
        raise UsageError(
            f"the weights from the job's start, which {user} compares with, are no longer kept: "
            "start a new job with --again"
        )
    return reference
