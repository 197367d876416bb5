"""Rehearsal and comparisons find questions and reach answers in every family's kind of template."""

from __future__ import annotations

from typing import Any

import pytest
from fake_chat_models import Reasoner
from record_samples import assistant, turns, user
from template_shapes import SHAPES, SYSTEM, Shape

from p2pnet.language.models.config_json import ENCODERS
from p2pnet.language.models.families import FAMILIES
from p2pnet.training.quality.comparison import compare_replies
from p2pnet.training.quality.comparison_text import comparison_lines
from p2pnet.training.quality.ordinary_questions import ordinary_questions
from p2pnet.training.quality.own_conversations import own_conversations

pytestmark = pytest.mark.runs_on("virtual asyncio")

every_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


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
