"""Chooses a new adapter's `max_length`, so that it fits the longest record."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.base.waits import working
from p2pnet.client.session import Session
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.data.report import SKIPPED, too_long_lines
from p2pnet.language.data.rows import Row
from p2pnet.language.data.samples import Rules
from p2pnet.language.data.sources import RecordSource
from p2pnet.language.import_export import tokenizer_of
from p2pnet.training.data.training_data import TrainingData

_ROUNDED_TO = 1024  # tokens; this leaves some room for later data, and for a sampled reply


class NeededLength(NamedTuple):
    """What some records need.

    Attributes:
        rows: the places of those that exceed the usual length, the longest first.
        unfit: a sentence on those that exceed even the context.
    """

    tokens: int
    rows: list[str]
    unfit: list[str]


async def length_for(session: Session, graph: CompiledGraph, data: TrainingData) -> NeededLength:
    """`needed_length` for a new adapter that would have the usual one. Raises UsageError."""
    await data.table_names(session)  # opens its records
    tokenizer, objective = await tokenizer_of(session, graph), data.objective
    rules = Rules(tokenizer, graph.max_length, False, objective.kind, objective.reward)
    with working("measuring the longest rows"):
        return await cancellable(needed_length, data.records, rules, graph.context_tokens)


def needed_length(sources: Sequence[RecordSource], rules: Rules, context: int) -> NeededLength:
    """At least `rules.length`, and at most `context`. Plain texts do not count: they are cut."""
    longer, unfit = list[tuple[int, str]](), list[str]()
    for source in sources:
        encoder = rules._replace(length=context).encoder(source)
        for row in source.rows():
            check_cancelled()
            samples = encoder.encode(row) if _may_exceed(row, rules.length) else []
            tokens = [len(each.tokens) for each in samples if not isinstance(each, str)]
            if tokens and max(tokens) - 1 > rules.length:  # the last one is only a target
                longer.append((max(tokens), str(row.place)))
        lines = too_long_lines(encoder.report.lines(source.name), [SKIPPED])
        unfit += [f"{source.name}: training would have {line}" for line in lines]
    longer.sort(key=lambda found: -found[0])
    rounded = _ROUNDED_TO * math.ceil(longer[0][0] / _ROUNDED_TO) if longer else rules.length
    return NeededLength(min(rounded, context), [place for _, place in longer], unfit)


def _may_exceed(row: Row, length: int) -> bool:
    """Avoids tokenizing most rows twice. A token has at least one byte, but templates add some."""
    return 2 * len(row.text.encode(errors="replace")) > length
