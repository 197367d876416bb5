"""Asks two chat models the same questions, to see what the later one has learned and forgotten."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pnet.base.tasks import all_of
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.quality.chat_format import Example
from p2pnet.features.language.quality.chat_model import ChatModel, in_batches, write_answer
from p2pnet.features.language.quality.comparison_text import has_learned_little
from p2pnet.features.language.quality.ordinary_questions import Question, ordinary_questions
from p2pnet.features.language.quality.own_conversations import own_conversations
from p2pnet.features.language.quality.paired_counts import SIGNIFICANCE, PairedCounts

FULL_COMPARISON_PARAMETERS = 200e6  # a larger model gets fewer questions, in proportion
QUESTION_SHARE_MIN = 0.2
EXAMPLES_ASKED_MAX, EXAMPLE_TOKENS_ASKED_MAX = 32, 2400  # of the new ones, and of the earlier ones
EXAMPLES_ASKED_MIN = 16  # however large the model, and however long they are
EASY_QUESTIONS = 8  # if neither model knows any of them, the others are not asked
DRIFT_CONVERSATIONS = 16
DRIFT_MAX = 0.5
CHANGES_SHOWN = 2  # of each kind
_GREEDY = Sampling(tokens=24, temperature=0)
_QUESTION_CHARS_SHOWN = 200


class _Results(NamedTuple):
    """Whether each model got some questions right."""

    asked: Sequence[Example | Question]
    before: list[bool]
    after: list[bool]

    def changed(self, *, to_right: bool) -> list[Example | Question]:
        rows = zip(self.asked, self.before, self.after, strict=True)
        return [item for item, before, after in rows if before != after == to_right]


async def compare_replies(
    old: ChatModel, new: ChatModel, earlier: Sequence[Example], taught: Sequence[Example]
) -> dict[str, Any]:
    """Returns what `p2pnet evaluate --against --json` prints. Raises RemoteError.

    Args:
        earlier, taught: what `old` and `new` were trained on, in the tokens of `new`.
    """
    share = _question_share(old, new)
    has_same_tokens = old.chat.tokenizer.vocabulary_id == new.chat.tokenizer.vocabulary_id
    questions = ordinary_questions()
    results = {"ordinary": await _ask(old, new, questions[: round(share * len(questions))])}
    totals = {"ordinary": len(questions)}
    for kind, examples in _by_kind(earlier, taught).items():
        readable = [each for each in examples if old.can_read(each) and new.can_read(each)]
        chosen = _some(readable, share) if has_same_tokens else []
        known = await all_of(_knows(model, chosen, kind) for model in (old, new))
        results[kind], totals[kind] = _Results(chosen, *known), len(examples)

    counts = {kind: PairedCounts.of(found.before, found.after) for kind, found in results.items()}
    drift = await _drift(old, new, [*earlier, *taught]) if has_same_tokens else None
    ordinary = counts["ordinary"]
    is_worse = {
        "ordinary": ordinary.has_lost_many and ordinary.p_value < SIGNIFICANCE,
        "earlier": counts["earlier"].has_lost_many,
        "drift": drift is not None and drift > DRIFT_MAX,
    }
    return {
        "model": new.graph.name,
        "against": old.graph.name,
        **{kind: counts[kind].to_json() | {"total": totals[kind]} for kind in counts},
        "drift": drift,
        "shortened": share < 1,
        "worse": [reason for reason, applies in is_worse.items() if applies],
        "learned_little": has_learned_little(counts["new"].to_json()),
        "changes": await _changes(old, new, results),
    }


def _question_share(*models: ChatModel) -> float:
    parameters = max(
        sum(math.prod(shape) for node in model.graph.nodes for shape in node.param_shapes.values())
        for model in models
    )
    return min(1.0, max(QUESTION_SHARE_MIN, FULL_COMPARISON_PARAMETERS / parameters))


def _by_kind(earlier: Sequence[Example], taught: Sequence[Example]) -> dict[str, list[Example]]:
    """A question whose reply was corrected again counts as new."""
    replies = {each.key: each.reply for each in earlier}
    new = {each.key: each for each in taught if replies.get(each.key) != each.reply}
    return {"new": [*new.values()], "earlier": [each for each in earlier if each.key not in new]}


def _some(examples: Sequence[Example], share: float) -> list[Example]:
    """A random choice that is the same for every governor."""
    chosen: list[Example] = []
    tokens = 0
    for example in random.Random(0).sample(examples, len(examples)):
        spent = max(len(chosen) / EXAMPLES_ASKED_MAX, tokens / EXAMPLE_TOKENS_ASKED_MAX)
        if spent >= share and len(chosen) >= EXAMPLES_ASKED_MIN:
            break
        chosen.append(example)
        tokens += len(example.prompt) + len(example.reply)
    return chosen


async def _ask(old: ChatModel, new: ChatModel, questions: Sequence[Question]) -> _Results:
    easy, rest = questions[:EASY_QUESTIONS], questions[EASY_QUESTIONS:]
    before, after = await all_of(_answers(model, easy) for model in (old, new))
    if not any(before + after):
        return _Results(easy, before, after)
    more_before, more_after = await all_of(_answers(model, rest) for model in (old, new))
    return _Results(questions, before + more_before, after + more_after)


async def _answers(model: ChatModel, questions: Sequence[Question]) -> list[bool]:
    """Whether the start of each greedy reply is right."""
    chat = model.chat

    async def is_right(question: Question) -> bool:
        def has_answer(written: list[int]) -> bool:
            return question.accepts(chat.text(written), is_complete=False)

        _, reply = await write_answer(model, chat.prompt_for(question.text), _GREEDY, has_answer)
        return question.accepts(chat.text(reply))

    return await in_batches(f"asking {model.graph.name} ordinary questions", questions, is_right)


async def _knows(model: ChatModel, examples: Sequence[Example], kind: str) -> list[bool]:
    """Whether the model would give each example's reply. Any one token may be the fact."""
    what = f"asking {model.graph.name} the {kind} examples"
    scores = await in_batches(what, examples, model.scores, at_once=1)
    return [
        found[:, 1].tolist() == example.reply
        for example, found in zip(examples, scores, strict=True)
    ]


async def _drift(old: ChatModel, new: ChatModel, examples: Sequence[Example]) -> float | None:
    """Estimates KL(old || new) per token, from replies that `old` samples to its own questions."""
    written = await own_conversations(old, examples, DRIFT_CONVERSATIONS, "drift", temperature=1.0)
    written = [each for each in written if old.can_read(each) and new.can_read(each)]
    if not written:
        return None

    async def loss(model: ChatModel) -> float:
        scores = await in_batches("measuring the drift", written, model.scores, at_once=1)
        return math.fsum(value for each in scores for value in each[:, 0])

    before, after = await all_of(map(loss, (old, new)))
    return round(max(0.0, after - before) / sum(len(each.reply) for each in written), 3)


async def _changes(
    old: ChatModel, new: ChatModel, results: dict[str, _Results]
) -> list[dict[str, str]]:
    """Both models' replies to a few questions that only one has right."""
    kinds = {
        "learned": results["new"].changed(to_right=True),
        "forgotten": results["earlier"].changed(to_right=False),
        "lost": results["ordinary"].changed(to_right=False),
        "gained": results["ordinary"].changed(to_right=True),
    }

    async def side_by_side(change: tuple[str, Example | Question]) -> dict[str, str]:
        kind, item = change
        question = item.question if isinstance(item, Example) else item.text
        row = {"kind": kind, "question": question[:_QUESTION_CHARS_SHOWN]}
        for side, model in (("before", old), ("after", new)):
            prompt = item.prompt if isinstance(item, Example) else model.chat.prompt_for(question)
            _, reply = await write_answer(model, prompt, _GREEDY)
            is_cut_off = model.chat.tokenizer.ends.isdisjoint(reply)
            row[side] = model.chat.text(reply).strip() + "..." * is_cut_off
        return row

    shown = [(kind, item) for kind, items in kinds.items() for item in items[:CHANGES_SHOWN]]
    return await in_batches("writing the changed replies", shown, side_by_side)
