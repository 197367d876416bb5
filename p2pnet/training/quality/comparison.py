"""Asks two chat models the same questions, to see what the later one has learned and forgotten.

The earlier model is asked everything first, so that their hosts need memory for only one of them.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.chat_model import (
    ChatModel,
    answer_in,
    in_batches,
    write_answer,
)
from p2pnet.training.quality.comparison_text import has_learned_little
from p2pnet.training.quality.ordinary_questions import Question, ordinary_questions
from p2pnet.training.quality.own_conversations import own_conversations
from p2pnet.training.quality.paired_counts import SIGNIFICANCE, PairedCounts
from p2pnet.vnode.inference.sampling import Sampling

FULL_COMPARISON_PARAMETERS = 200e6  # a larger model gets fewer questions, in proportion
QUESTION_SHARE_MIN = 0.2
EXAMPLES_ASKED_MAX, EXAMPLE_TOKENS_ASKED_MAX = 32, 2400  # of the new ones, and of the earlier ones
EXAMPLES_ASKED_MIN = 16  # however large the model, and however long they are
EASY_QUESTIONS = 8  # if neither model knows any of them, the others are not asked
DRIFT_CONVERSATIONS = 16
DRIFT_MAX = 0.5
CHANGES_SHOWN = 2  # of each kind
NEW_EXAMPLES_ANSWERED = 6  # by the earlier model, before it is known which ones were learned
_GREEDY = Sampling(tokens=24, temperature=0)
_QUESTION_CHARS_SHOWN = 200


class _Result(NamedTuple):
    """Whether a model got a question right, and its reply if that is known."""

    is_right: bool
    reply: list[int] | None = None


_Results = dict[str, list[_Result]]  # of one model, by the kind of question


async def compare_replies(
    old: ChatModel, new: ChatModel, earlier: Sequence[Example], taught: Sequence[Example]
) -> dict[str, Any]:
    """Returns what `p2pnet evaluate --against --json` prints. Raises RemoteError.

    Args:
        earlier, taught: what `old` and `new` were trained on, in the tokens of `new`. Each
            model is asked their text, in its own vocabulary and chat template.
    """
    share = _question_share(old, new)
    has_same_tokens = old.chat.tokenizer.vocabulary_id == new.chat.tokenizer.vocabulary_id
    questions = ordinary_questions()
    totals, examples, for_old = {"ordinary": len(questions)}, {}, {}
    questions = questions[: round(share * len(questions))]
    for kind, known in _by_kind(earlier, taught, new.chat).items():
        pairs = await asyncio.to_thread(_some, known, old, new, share)
        for_old[kind], examples[kind] = [each for each, _ in pairs], [each for _, each in pairs]
        totals[kind] = len(known)

    before = await _ask(old, questions, for_old, may_give_up=True)
    await _add_wrong_replies(old, for_old["new"], before["new"])
    written = await _conversations(old, [*earlier, *taught]) if has_same_tokens else []
    written = _readable(written, old, new)
    old_loss = await _loss(old, written)

    skipped = questions[len(before["ordinary"]) :]
    after = await _ask(new, questions, examples, may_give_up=bool(skipped))
    new_loss = await _loss(new, written)
    changes = [row async for row in _changed_examples(old, new, examples, before, after)]
    if skipped and len(after["ordinary"]) == len(questions):  # rare, so it may be loaded again
        before["ordinary"] += await _answers(old, skipped)
    changes += _changed_answers(old, new, questions, before["ordinary"], after["ordinary"])

    counts = {kind: _counts(before[kind], after[kind]) for kind in before}
    # An estimate of KL(old || new) per token, since `old` has sampled these replies.
    drift = round(max(0.0, new_loss - old_loss), 3) if written else None
    ordinary = counts["ordinary"]
    is_worse = {
        "ordinary": ordinary.has_lost_many and ordinary.p_value < SIGNIFICANCE,
        "earlier": counts["earlier"].has_lost_many,
        "new": counts["new"].has_lost_many,  # `old` may know them from data that has expired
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
        "changes": changes,
    }


def _question_share(*models: ChatModel) -> float:
    parameters = max(
        sum(math.prod(shape) for node in model.graph.nodes for shape in node.param_shapes.values())
        for model in models
    )
    return min(1.0, max(QUESTION_SHARE_MIN, FULL_COMPARISON_PARAMETERS / parameters))


def _by_kind(
    earlier: Sequence[Example], taught: Sequence[Example], chat: ChatFormat
) -> dict[str, list[Example]]:
    """A question whose reply was corrected again counts as new."""
    replies = {each.key: chat.text(each.reply).strip() for each in earlier}
    new = {
        each.key: each for each in taught if replies.get(each.key) != chat.text(each.reply).strip()
    }
    return {"new": [*new.values()], "earlier": [each for each in earlier if each.key not in new]}


def _some(
    examples: Sequence[Example], old: ChatModel, new: ChatModel, share: float
) -> list[tuple[Example, Example]]:
    """A random choice that is the same for every governor, in the tokens of each model."""
    chosen: list[tuple[Example, Example]] = []
    tokens = 0
    for example in random.Random(0).sample(examples, len(examples)):
        spent = max(len(chosen) / EXAMPLES_ASKED_MAX, tokens / EXAMPLE_TOKENS_ASKED_MAX)
        if spent >= share and len(chosen) >= EXAMPLES_ASKED_MIN:
            break
        for_old = old.chat.converted(example, new.chat)
        if for_old and (old.can_read(for_old) or new.can_read(example)):
            chosen.append((for_old, example))
            tokens += len(example.prompt) + len(example.reply)
    return chosen


def _readable(examples: Sequence[Example], *models: ChatModel) -> list[Example]:
    return [each for each in examples if all(model.can_read(each) for model in models)]


def _counts(before: Sequence[_Result], after: Sequence[_Result]) -> PairedCounts:
    return PairedCounts.of([each.is_right for each in before], [each.is_right for each in after])


# Asking one model


async def _ask(
    model: ChatModel,
    questions: Sequence[Question],
    examples: Mapping[str, Sequence[Example]],
    *,
    may_give_up: bool,
) -> _Results:
    """With `may_give_up`, a model that knows no easy question is asked no other ordinary ones."""
    answers = await _answers(model, questions[:EASY_QUESTIONS] if may_give_up else questions)
    if any(answer.is_right for answer in answers):
        answers += await _answers(model, questions[len(answers) :])
    known = {kind: await _knows(model, examples[kind], kind) for kind in examples}
    await asyncio.to_thread(model.replies.save)
    return {"ordinary": answers, **known}


async def _answers(model: ChatModel, questions: Sequence[Question]) -> list[_Result]:
    """Whether the start of each greedy reply is right."""
    chat = model.chat

    async def write(question: Question, prompt: list[int]) -> list[int]:
        def has_answer(written: list[int]) -> bool:
            return question.accepts(chat.text(written), is_complete=False)

        _, reply = await write_answer(model, prompt, _GREEDY, has_answer)
        return reply

    async def answer(question: Question) -> _Result:
        prompt = chat.prompt_for(question.text)  # it may have today's date
        request = "answer", question, prompt
        reply = await model.replies.get(request, partial(write, question, prompt))
        return _Result(question.accepts(chat.text(reply)), reply)

    return await in_batches(f"asking {model.graph.name} ordinary questions", questions, answer)


async def _knows(model: ChatModel, examples: Sequence[Example], kind: str) -> list[_Result]:
    """Whether the model would give each example's reply. Any one token may be the fact."""

    async def mistakes(example: Example) -> list[int]:
        """Positions rather than tokens, since the cache must not quote an example."""
        predicted = (await model.scores(example))[:, 1].tolist()
        return [at for at, token in enumerate(example.reply) if token != predicted[at]]

    async def knows(example: Example) -> _Result:
        request = "mistakes", example.prompt, example.reply
        is_right = model.can_read(example) and not await model.replies.get(
            request, partial(mistakes, example)
        )
        return _Result(is_right, answer_in(model.chat, example) if is_right else None)

    return await in_batches(f"asking {model.graph.name} the {kind} examples", examples, knows)


async def _add_wrong_replies(
    model: ChatModel, examples: Sequence[Example], results: list[_Result]
) -> None:
    """Has the model answer the first few examples that it does not know."""

    async def answer(number: int) -> None:
        _, reply = await write_answer(model, examples[number].prompt, _GREEDY)
        results[number] = results[number]._replace(reply=reply)

    wrong = [number for number, result in enumerate(results) if not result.is_right]
    what = f"{model.graph.name} answers new examples"
    await in_batches(what, wrong[:NEW_EXAMPLES_ANSWERED], answer)


async def _conversations(model: ChatModel, examples: Sequence[Example]) -> list[Example]:
    """Those on which the drift is measured."""
    return await own_conversations(model, examples, DRIFT_CONVERSATIONS, "drift", temperature=1.0)


async def _loss(model: ChatModel, conversations: Sequence[Example]) -> float:
    """The mean over the tokens of their replies."""
    scores = await in_batches("measuring the drift", conversations, model.scores)
    losses = [loss for each in scores for loss in each[:, 0]]
    return math.fsum(losses) / max(1, len(losses))


# Both models' replies to a few questions that only one has right


async def _changed_examples(
    old: ChatModel,
    new: ChatModel,
    examples: Mapping[str, Sequence[Example]],
    before: _Results,
    after: _Results,
) -> AsyncIterator[dict[str, str]]:
    for change, kind in (("learned", "new"), ("forgotten", "earlier")):
        for number in _changed(before[kind], after[kind], to_right=change == "learned"):
            example, reply = examples[kind][number], after[kind][number].reply
            if reply is None:
                _, reply = await write_answer(new, example.prompt, _GREEDY)
            yield {
                "kind": change,
                "question": example.question[:_QUESTION_CHARS_SHOWN],
                "before": _shown(old.chat, before[kind][number].reply),
                "after": _shown(new.chat, reply),
            }


def _changed_answers(
    old: ChatModel,
    new: ChatModel,
    questions: Sequence[Question],
    before: Sequence[_Result],
    after: Sequence[_Result],
) -> Iterator[dict[str, str]]:
    for change in ("lost", "gained"):
        for number in _changed(before, after, to_right=change == "gained"):
            yield {
                "kind": change,
                "question": questions[number].text,
                "before": _shown(old.chat, before[number].reply),
                "after": _shown(new.chat, after[number].reply),
            }


def _changed(before: Sequence[_Result], after: Sequence[_Result], *, to_right: bool) -> list[int]:
    """The numbers of the first few such questions, of those whose earlier reply is known."""
    numbers = [
        number
        for number, (old, new) in enumerate(zip(before, after, strict=True))
        if old.is_right != new.is_right == to_right and old.reply is not None
    ]
    return numbers[:CHANGES_SHOWN]


def _shown(chat: ChatFormat, reply: list[int] | None) -> str:
    assert reply is not None
    start = reply[: _GREEDY.tokens]
    is_cut_off = chat.tokenizer.ends.isdisjoint(start)
    return chat.text(start).strip() + "..." * is_cut_off
