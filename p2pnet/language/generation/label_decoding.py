"""Greedy decoding that is constrained to a closed set of replies, by a trie of tokens. Sans-I/O.

The model decides only where the replies branch. Tokens between two branches can be fed in one pass
(jump-forward decoding), and those after the last one are never computed.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cached_property

from p2pnet.client.inference.packs import Queries, Query
from p2pnet.language.text.encoding import too_long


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

    def choose(self, prompt: Sequence[int], context: int) -> Queries[tuple[str, float]]:
        """The greedy reply, and its probability if only these labels can be sampled.

        The host picks each branch. Raises TooLongError if a text does not fit the `context`.
        """
        labels, loss = self, 0.0
        while labels.branches:
            if len(text := [*prompt, *labels.prefix]) > context:
                raise too_long(len(text), context)
            ((share, token),) = yield Query.next_token(text, list(labels.branches))
            labels, loss = labels.branches[int(token)], loss + float(share)
        return labels.label, math.exp(-loss)
