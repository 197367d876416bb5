"""Counts the held-out rows whose whole reply a model has right, and its commonest mistakes.

Scoring has already shown in which replies every token is the likeliest one. Greedy decoding would
write just those, so only the others are generated.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pnet.client.inference.pack_sender import ASKED_ROWS
from p2pnet.data.label_spellings import Merging, merge_spellings
from p2pnet.data.labels import Names
from p2pnet.data.learned_tables import all_labels
from p2pnet.data.token_samples import TokenSamples
from p2pnet.training.quality.chat_model import in_batches
from p2pnet.training.tasks.exact_match import differences, is_match, wilson_interval
from p2pnet.training.tasks.task_model import Labels, TaskModel

log = logging.getLogger(__name__)

# A model without a task rarely has a reply word for word, so only a few short ones are generated.
CHAT_MISTAKES_MAX, CHAT_MISTAKE_TOKENS_MAX = 16, 32
_SPARE_TOKENS = 16  # beyond the right reply's length


class _Tasks:
    """A model's tasks. Samples have no columns, so a row's task is known by its right reply."""

    def __init__(self, names: Names) -> None:
        self._closed = [each.classes for each in names.tables if each.classes]
        self._otherwise = names.classes if all(each.classes for each in names.tables) else ()

    def find(self, replies: Mapping[str, int]) -> dict[str, tuple[str, Labels]]:
        """For each right reply, how the model spells it, and the labels that it chooses among."""
        found: dict[str, tuple[str, Labels]] = {}
        for labels in self._closed:
            found = {label: (label, labels) for label in labels} | found
        for labels in self._closed:
            rows = {each: replies[each] for each in replies if each in labels or each not in found}
            merging = merge_spellings(rows, labels)
            usual = {reply: label for reply, label in merging.usual.items() if label in labels}
            found |= {reply: (label, labels) for reply, label in usual.items()}
            for note in Merging(usual, []).notes(replies):
                log.warning("%s", note)
        return {reply: found.get(reply, (reply, self._otherwise)) for reply in replies}


async def score_whole_replies(
    model: TaskModel, samples: TokenSamples, verbatim: Mapping[int, bool], mistakes: int
) -> dict[str, Any]:
    """Returns the key `replies` of `p2pnet evaluate --json`, and for labels also `confusion`.

    Args:
        verbatim: by row, whether each token of its last reply is the likeliest.
        mistakes: how many to list.
    """
    labels = all_labels(model.names)
    texts = {row: model.text(*_last_reply(samples, row)) for row in verbatim} if labels else {}
    tasks = _Tasks(model.names).find(Counter(texts.values()))
    expected, choices = dict[int, str](), dict[int, Labels]()
    for row, text in texts.items():
        expected[row], choices[row] = tasks[text]
    unknown = {row for row, among in choices.items() if among and expected[row] not in among}
    wrong = unknown | {row for row, is_right in verbatim.items() if not is_right}
    asked, is_task = sorted(wrong), model.names.is_task
    if not is_task:
        asked = _some_short(samples, asked) if mistakes else []
    written, counts = dict(expected), Counter[tuple[str, str]]()

    async def ask(row: int) -> None:
        prompt, tokens = _last_reply(samples, row)
        reply = await model.reply(prompt, len(tokens) + _SPARE_TOKENS, choices.get(row, ()))
        right = expected.get(row) or model.text(prompt, tokens)
        text = reply["text"] + "..." * bool(reply["problem"])
        written[row] = text
        if not is_match(right, text):
            counts.update([(right, text)] if choices.get(row) else differences(right, text))
        elif is_task:  # otherwise the score would depend on which rows were asked
            wrong.remove(row)

    await in_batches(f"{model.name} answers the rows that it missed", asked, ask, ASKED_ROWS)
    rows, right = len(verbatim), len(verbatim) - len(wrong)
    low, high = wilson_interval(right, rows)
    commonest = sorted(counts, key=lambda pair: (-counts[pair], pair))[:mistakes]
    replies = {
        "rows": rows,
        "right": right,
        "share": right / rows,
        "low": low,
        "high": high,
        "wrong": sorted(wrong),
        "unknown_labels": len(unknown),
        "examined": len(wrong.intersection(asked)),
        "mistakes": [
            {"expected": pair[0], "reply": pair[1], "count": counts[pair]} for pair in commonest
        ],
    }
    if not labels:
        return {"replies": replies}
    pairs = Counter((label, written[row]) for row, label in expected.items())
    confusion = [[pairs[actual, given] for given in labels] for actual in labels]
    return {"replies": replies, "confusion": confusion}


def _last_reply(samples: TokenSamples, row: int) -> tuple[list[int], list[int]]:
    """The tokens before a sample's last reply, and those of that reply."""
    ((tokens, mask),) = samples.read(np.array([row]))
    start, end = np.flatnonzero(np.diff(mask, prepend=False, append=False))[-2:]
    return tokens[:start].tolist(), tokens[start:end].tolist()


def _some_short(samples: TokenSamples, rows: Sequence[int]) -> list[int]:
    short = [row for row in rows if len(_last_reply(samples, row)[1]) <= CHAT_MISTAKE_TOKENS_MAX]
    return random.Random(0).sample(short, min(len(short), CHAT_MISTAKES_MAX))
