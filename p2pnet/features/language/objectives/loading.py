"""Creates a job's objective, for a peer that trains or replays it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from p2pnet.errors import UsageError
from p2pnet.features.language.import_export import FILES_BYTES_MAX, parse_files
from p2pnet.features.language.objectives.dpo import Dpo
from p2pnet.features.language.objectives.grpo import Grpo
from p2pnet.features.language.objectives.terms import check_network
from p2pnet.features.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import GRPO
from p2pnet.v1 import log_pb2
from p2pnet.vnode.training.objective import Objective


async def load_objective(
    graph: CompiledGraph,
    terms: log_pb2.Objective,
    reference: Mapping[str, bytes] | None,
    fetch_tokenizer: Callable[[int], Awaitable[bytes]],
) -> Objective:
    """Raises UsageError if the network cannot train it.

    Args:
        reference: the trained states of `Job.reference`.
        fetch_tokenizer: downloads the network's `tokenizer` dataset, of at most so many bytes.
    """
    check_network(graph, terms)
    if terms.kind == GRPO:
        if not graph.tokenizer:
            return await asyncio.to_thread(Grpo, terms, ByteTokenizer())
        files = parse_files(
            await fetch_tokenizer(FILES_BYTES_MAX), f"the tokenizer of {graph.name}"
        )
        return await asyncio.to_thread(lambda: Grpo(terms, PretrainedTokenizer(files)))
    if reference is None:
        raise UsageError(
            "the weights from the job's start, which dpo compares with, are no longer kept: start "
            "a new job with --again"
        )
    return Dpo(terms.beta, reference)
