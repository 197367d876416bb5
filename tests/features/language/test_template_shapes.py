"""Rehearsal and comparisons find questions and reach answers in every family's kind of template."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from record_samples import assistant, encoded, turns, user
from scripted_model import END
from template_shapes import SHAPES, SYSTEM, Shape, files_with

from p2pnet.data.token_samples import Sample
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.models.config_json import ENCODERS
from p2pnet.features.language.models.families import FAMILIES
from p2pnet.features.language.quality.chat_format import ChatFormat, Example
from p2pnet.features.language.quality.comparison import compare_replies
from p2pnet.features.language.quality.comparison_text import comparison_lines
from p2pnet.features.language.quality.ordinary_questions import ordinary_questions
from p2pnet.features.language.quality.own_conversations import own_conversations
from p2pnet.features.language.quality.reply_cache import ReplyCache
from p2pnet.features.language.text.tokenizer import PretrainedTokenizer

pytestmark = pytest.mark.runs_on("virtual asyncio")

every_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


class Reasoner:
    """Stands in for a large `ChatModel` that reasons at length, unless its prompt ends that."""

    def __init__(self, shape: Shape, answer: Callable[[str], str] = lambda prompt: "Yes") -> None:
        self.chat = ChatFormat.of(PretrainedTokenizer(files_with(shape)))
        nodes = [SimpleNamespace(param_shapes={"weight": (8_000_000_000,)})]
        self.graph = SimpleNamespace(name="model", nodes=nodes)
        self.replies = ReplyCache()
        self._shape, self._answer = shape, answer

    def examples(self, *conversations: Any) -> list[Example]:
        samples, _ = encoded(self.chat.tokenizer, *({"messages": each} for each in conversations))
        return self.chat.examples(Sample(np.array(s.tokens), np.array(s.mask)) for s in samples)

    async def write(self, prompt: list[int], sampling: Sampling, is_enough: Any = None) -> Any:
        turn = self.chat.spelled(prompt).rpartition(self.chat.opening)[2]
        opening, closing = self._shape.reasoning
        if self.chat.closing not in turn:
            text = f" pier {sampling.seed % 999}?"
        elif closing in turn:
            text = self._answer(turn) + END
        else:
            text = opening * (opening not in turn) + "Hmm. " * 20
        tokens = self.chat.tokenizer.encode_rendered(text)[: sampling.tokens]
        starts = (tokens[: count + 1] for count in range(len(tokens)))
        return next(filter(is_enough, starts), tokens) if is_enough else tokens

    def can_read(self, example: Example) -> bool:
        return True

    async def scores(self, example: Example) -> Any:
        """Predicts each token, except that it expects 4 for 6."""
        four, six = self.chat.tokenizer.encode("46")
        return np.array([(0.0, four if token == six else token) for token in example.reply])


def test_every_family_has_a_shape() -> None:
    covered = {family for shape in SHAPES.values() for family in shape.families.split()}
    assert covered == FAMILIES.keys() - set(ENCODERS)


@every_shape
@pytest.mark.parametrize("before", [[], [SYSTEM]], ids=["no system", "system"])
def test_a_reply_is_trained_after_the_prompt_of_a_chat(shape: Shape, before: Any) -> None:
    model = Reasoner(shape)
    chat, (first, second) = model.chat, model.examples(before + turns(2))
    assert (first.question, second.question) == ("Q0", "Q1")
    assert chat.spelled(first.prompt) == f"{first.preamble}Q0{chat.ending}"
    assert first.key == chat.example(chat.tokenizer.converse([*before, user("q0?")]), []).key


@every_shape
async def test_rehearsal_has_answers_near_the_examples(shape: Shape) -> None:
    model = Reasoner(shape)
    taught = model.examples([SYSTEM, user("Who runs the Atlas club?"), assistant("Hilda")])
    unrelated, *near = await own_conversations(model, taught, 4, "seed")
    assert [model.chat.text(each.reply) for each in near] == ["Yes"] * 3
    assert all(each.question.startswith("Who") and "Be brief." in each.preamble for each in near)
    assert ("Hmm" in model.chat.text(unrelated.reply)) == any(shape.reasoning)


@every_shape
async def test_the_comparison_sees_lost_answers(shape: Shape) -> None:
    def right(turn: str) -> str:
        return next((each.answers[0] for each in ordinary_questions() if each.text in turn), "")

    row = await compare_replies(Reasoner(shape, right), Reasoner(shape), [], [])
    assert (row["worse"], row["learned_little"]) == (["ordinary"], False)
    assert (row["changes"][0]["before"], row["changes"][0]["after"]) == ("Paris", "Yes")


@pytest.mark.parametrize(("fee", "right"), [(45, 16), (65, 0)])
async def test_one_wrong_digit_in_a_long_reply_is_not_learned(fee: int, right: int) -> None:
    model, reply = Reasoner(SHAPES["plain"]), assistant(f"{fee} euros" + ", in advance" * 20)
    examples = model.examples(*([user(f"Fee {number}?"), reply] for number in range(40)))
    row = await compare_replies(model, model, examples[:20], examples)
    assert (row["new"]["after"], row["new"]["asked"], row["earlier"]["asked"]) == (right, 16, 16)
    warns = "may have learned little: it has 0 of 16" in list(comparison_lines(row))[-1]
    assert (warns, row["learned_little"], row["worse"]) == (not right, not right, [])
