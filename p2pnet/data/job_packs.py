"""The longest pack of a job, which decides the memory that it needs. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable

from p2pnet.data.token_shards import holds_tokens
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import PACK_TOKENS, pack_tokens
from p2pnet.log.jobs import DPO, GRPO
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.records_pb2 import Dataset


def trained_datasets(job: JobBegin) -> list[str]:
    """The ids of the datasets that a job's packs are made of."""
    return [each for each in (job.dataset, job.rehearsal.dataset) if each]


def longest_in(datasets: Iterable[Dataset]) -> int:
    """The tokens of the longest sample in a packed network's datasets."""
    return max(
        each.tokens.longest if holds_tokens(each) else math.prod(each.columns[0].shape)
        for each in datasets
    )


def job_pack_tokens(graph: CompiledGraph, job: JobBegin, longest: int, samples: int = 0) -> int:
    """The `pack_tokens` of a job's steps, which have its batch size or else more `samples`."""
    if job.objective.kind == GRPO:  # its rollouts use all the memory of the longest pack
        return graph.max_length
    samples = max(samples, job.batch_size)
    rehearsed = -(-samples * job.rehearsal.per_step // max(1, job.batch_size))
    if job.objective.kind == DPO and samples > 1:  # other pairs may follow a long prompt
        longest = min(samples * longest, longest + PACK_TOKENS // 2)
    return pack_tokens(graph, longest, samples + rehearsed)
