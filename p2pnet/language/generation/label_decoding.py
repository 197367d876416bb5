"""Greedy decoding that is constrained to a closed set of replies, by a trie of tokens. Sans-I/O.

The model decides only where the replies branch. Tokens between two branches can be fed in one pass
(jump-forward decoding), and those after the last one are never computed.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cached_property

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.top_logits import MASKED_LOGIT

MASKED_SHARE_MAX = 1e-3  # the error of a branch's probability from having only the top logits


class LabelTrie:
    """Some labels, each with the tokens of its reply, including the end token.

    Attributes:
        prefix: the tokens with which they all begin.
        label: the first one, which in a leaf is the result.
    """

    def __init__(self, replies: Mapping[str, Sequence[int]]) -> None:
        self._replies = replies
        self.label = next(iter(replies))
        self.prefix: list[int] = []
        for tokens in zip(*replies.values(), strict=False):
            if len(set(tokens)) > 1:
                break
            self.prefix.append(tokens[0])

    @cached_property
    def branches(self) -> dict[int, LabelTrie]:
        """By the token after `prefix`; none in a leaf."""
        groups, depth = defaultdict[int, dict[str, Sequence[int]]](dict), len(self.prefix)
        for label, tokens in self._replies.items():
            if len(tokens) > depth:
                groups[tokens[depth]][label] = tokens
        return {token: LabelTrie(group) for token, group in groups.items()}

    def is_decided_by(self, logits: Array) -> bool:
        """Whether the branches that a host has masked are too unlikely to matter."""
        own = logits[list(self.branches)]
        if not (masked := int((own <= MASKED_LOGIT).sum())):
            return True
        bound = logits[logits > MASKED_LOGIT].min(initial=np.inf)
        return bool(bound - own.max() < math.log(MASKED_SHARE_MAX / masked))

    def follow(self, logits: Array) -> tuple[LabelTrie, float]:
        """The likeliest branch after `prefix`, and its probability among the branches."""
        tokens = list(self.branches)
        own = logits[tokens].astype(np.float64)
        return self.branches[tokens[own.argmax()]], float(1 / np.exp(own - own.max()).sum())
