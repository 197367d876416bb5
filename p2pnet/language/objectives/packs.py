"""Packs prompts with their replies, for an objective. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from p2pnet.data.token_samples import IGNORED, Array
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import PACK_TOKENS, POSITIONS
from p2pnet.graph.settings import TARGET
from p2pnet.language.data.preferences import Completion
from p2pnet.language.generation.rollouts import common_prefix


class Pack(NamedTuple):
    """A micro-batch, the indexes of the items in it, and the lengths of their replies."""

    arrays: dict[str, Array]
    items: list[int]
    reply_lengths: list[int]


def inputs_and_targets(completion: Completion) -> tuple[Array, Array]:
    """The tokens that the model reads, and those of the reply as its targets."""
    prompt, reply = completion
    return np.array(prompt + reply[:-1]), np.array([IGNORED] * (len(prompt) - 1) + reply)


def pack_items(graph: CompiledGraph, items: Sequence[Sequence[Completion]]) -> list[Pack]:
    """Packs items in order, and keeps the completions of each together.

    A completion leaves out the start of its prompt, as far as the one before it has the same
    (`SharedPrefixes`). So a prompt is computed once for all its replies in a pack. Besides its
    first prompt a pack computes at most half of `PACK_TOKENS`, which halves its activations.
    """
    bins: list[list[int]] = []
    tokens = computed = 0
    for row, item in enumerate(items):
        size = sum(len(prompt) + len(reply) - 1 for prompt, reply in item)
        tokens += size
        computed += size - sum(_shared(item, items[row - 1][-1].prompt))
        if not bins or tokens > graph.max_length or computed > PACK_TOKENS // 2:
            bins.append([])
            tokens, computed = size, size - sum(_shared(item, item[0].prompt))
        bins[-1].append(row)
    return [_pack(graph, [each for row in rows for each in items[row]], rows) for rows in bins]


def _shared(completions: Sequence[Completion], before: Sequence[int] = ()) -> list[int]:
    """How many tokens each shares with the last prompt. A prompt's last token has a target."""
    prompts = [before, *(each.prompt for each in completions)]
    return [len(common_prefix([last, prompt[:-1]])) for last, prompt in pairwise(prompts)]


def _pack(graph: CompiledGraph, completions: Sequence[Completion], rows: list[int]) -> Pack:
    complete = map(inputs_and_targets, completions)
    samples = [
        (x[shared:], y[shared:], np.arange(shared, len(x)))
        for (x, y), shared in zip(complete, _shared(completions), strict=True)
    ]
    arrays = [np.concatenate(side, dtype=np.int64)[None] for side in zip(*samples, strict=True)]
    names, lengths = (*graph.inputs, TARGET, POSITIONS), [len(each.reply) for each in completions]
    return Pack(dict(zip(names, arrays, strict=True)), rows, lengths)
