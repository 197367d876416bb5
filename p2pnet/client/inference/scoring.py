"""Has a language model's hosts score whole samples, so that no logits cross the network."""

from __future__ import annotations

import numpy as np

from p2pnet.client.inference.pack_sender import ASKED_ROWS, PackSender
from p2pnet.client.inference.packs import Queries, Query
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.hops.tensors import Array


class SampleScorer:
    """Scores samples with the weights after `step`.

    Args:
        reuses_prefix: see `together` of `PackSender`; otherwise each sample is computed alone.

    Attributes:
        at_once: how many concurrent calls it can use.
    """

    def __init__(self, router: InferenceRouter, step: int, *, reuses_prefix: bool = False) -> None:
        self._sender = PackSender(router, step, together=reuses_prefix)
        self.at_once = ASKED_ROWS if reuses_prefix else 1

    async def score(self, tokens: Array, targets: Array) -> Array:
        """Returns the `token_score` of each target that is not ignored, of which one must be.

        Raises:
            RemoteError: the hosts refuse the sample, or do not answer.
        """
        return await self._sender.run(_only(Query(tokens.astype(np.int64), targets)))


def _only(query: Query) -> Queries[Array]:
    return (yield query)
