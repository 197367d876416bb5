"""Has a language model's hosts score whole samples, so that no logits cross the network.

A sample is prefilled chunk by chunk in a session, like a prompt. If the session is lost, the sample
starts again.
"""

from __future__ import annotations

import os

import numpy as np

from p2pnet.base.progress_shell import report_progress
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.routing import (
    REQUEST_ID_BYTES,
    InferenceRouter,
    TokenChunk,
    TransientError,
)
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.top_logits import TopLogits

LIMIT_S = 120.0  # for an answer from the network's hosts
_NO_LOGITS = TopLogits(top_k=1)  # the least that a host can be asked for


class SampleScorer:
    """Scores samples one at a time, with the weights after `step`.

    Args:
        reuses_prefix: keep the KV cache of the tokens with which the last sample began too. Where
            torch computes, the last bits then depend on that sample.
    """

    def __init__(self, router: InferenceRouter, step: int, *, reuses_prefix: bool = False) -> None:
        self._router, self._step = router, step
        self._session = os.urandom(REQUEST_ID_BYTES)
        graph = router.graph
        # Recurrent state cannot be rewound.
        self._reuses_prefix = reuses_prefix and not any(map(graph.fixed_bytes, graph.vnodes()))
        self._cached: Array = np.empty(0, np.int64)

    async def score(self, tokens: Array, targets: Array) -> Array:
        """Returns `token_scores` for the tokens whose target is not ignored, of which one must be.

        Raises:
            RemoteError: the hosts refuse the sample, or do not answer.
        """
        patience: RetryBudget | None = None  # from the first failure on, however long a sample is
        size = self._router.graph.part_tokens
        while True:
            start = self._shared_prefix(tokens, targets)
            self._cached = self._cached[:0]  # until the replies arrive
            try:
                scores = [
                    await self._chunk(at, tokens[at : at + size], targets[at : at + size])
                    for at in range(start, len(tokens), size)
                ]
            except TransientError as error:
                self._session = os.urandom(REQUEST_ID_BYTES)  # which may choose other replicas
                hosts = f"the hosts of {self._router.graph.name}"
                patience = patience or RetryBudget(hosts, LIMIT_S)
                await self._router.wait_to_retry(patience, error)
            else:
                if self._reuses_prefix:
                    self._cached = tokens
                return np.concatenate(scores)

    def _shared_prefix(self, tokens: Array, targets: Array) -> int:
        """How many of the tokens before the first target the hosts have cached."""
        size = min(len(self._cached), int(np.argmax(targets != IGNORED)))
        differs = np.flatnonzero(self._cached[:size] != tokens[:size])
        return int(differs[0]) if len(differs) else size

    async def _chunk(self, position: int, tokens: Array, targets: Array) -> Array:
        if (targets != IGNORED).any():
            chunk = TokenChunk(
                self._session, position, targets=tuple(targets.tolist()), background=True
            )
        else:
            chunk = TokenChunk(
                self._session, position, last=True, choice=_NO_LOGITS, background=True
            )
        inputs = {next(iter(self._router.graph.inputs)): tokens[None].astype(np.int64)}
        output = await self._router.try_once(inputs, chunk, after_step=self._step)
        report_progress()
        return output if chunk.targets else np.empty((0, 2), np.float32)
