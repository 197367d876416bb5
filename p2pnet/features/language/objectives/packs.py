"""Packs prompts with their replies, for an objective. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pnet.data.packing import first_fit_decreasing
from p2pnet.data.token_samples import IGNORED, Array
from p2pnet.features.language.data.preferences import Completion
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET
from p2pnet.graph.packed import PACK_TOKENS, POSITIONS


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
    """Like `pack`, but keeps the completions of each item together, in order."""
    lengths = [sum(len(prompt) + len(reply) - 1 for prompt, reply in item) for item in items]
    names, packs = (next(iter(graph.inputs)), TARGET, POSITIONS), []
    for rows in first_fit_decreasing(lengths, min(PACK_TOKENS, graph.max_length)):
        completions = [each for row in rows for each in items[row]]
        samples = [(x, y, np.arange(len(x))) for x, y in map(inputs_and_targets, completions)]
        arrays = [np.concatenate(side, dtype=np.int64)[None] for side in zip(*samples, strict=True)]
        reply_lengths = [len(each.reply) for each in completions]
        packs.append(Pack(dict(zip(names, arrays, strict=True)), rows, reply_lengths))
    return packs
