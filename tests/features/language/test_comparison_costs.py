"""A comparison asks one model after the other, and no more than it must."""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby
from typing import Any

import pytest
from record_samples import assistant, user
from template_shapes import SHAPES, Shape
from test_template_shapes import Reasoner

from p2pnet.features.language.quality.chat_format import Example
from p2pnet.features.language.quality.comparison import EASY_QUESTIONS, compare_replies
from p2pnet.features.language.quality.ordinary_questions import ordinary_questions

pytestmark = pytest.mark.runs_on("virtual asyncio")

# The template of "channel" puts its role's name into a trained reply.
REASONING = {name: each for name, each in SHAPES.items() if any(each.reasoning)}
del REASONING["channel"]


def right(turn: str) -> str:
    return next((each.answers[0] for each in ordinary_questions() if each.text in turn), "No")


def wrong(turn: str) -> str:
    return "Pass"


class Watched(Reasoner):
    """Logs itself and the prompt of each request. It knows the examples that ask `known`."""

    def __init__(
        self,
        log: list[Any],
        answer: Callable[[str], str],
        known: str = "",
        shape: Shape = SHAPES["plain"],
    ) -> None:
        super().__init__(shape, answer)
        self._log, self._known = log, known

    async def write(self, prompt: list[int], *how: Any) -> Any:
        self._log.append((self, self.chat.spelled(prompt)))
        return await super().write(prompt, *how)

    async def scores(self, example: Example) -> Any:
        self._log.append((self, self.chat.spelled(example.prompt)))
        return await super().scores(example) * (example.question == self._known)


def turns_in(log: list[Any]) -> list[Watched]:
    return [model for model, _ in groupby(model for model, _ in log)]


def two_examples(model: Watched) -> list[Example]:
    return model.examples([user("Chair?"), assistant("Ann")], [user("Cook?"), assistant("Bob")])


@pytest.mark.medium
@pytest.mark.parametrize("shape", REASONING.values(), ids=REASONING)
async def test_changes_are_shown_without_asking_the_old_model_again(shape: Shape) -> None:
    log: list[Any] = []
    old, new = Watched(log, right, "Chair?", shape), Watched(log, wrong, "Cook?", shape)
    examples = two_examples(new)
    row = await compare_replies(old, new, examples[:1], examples)
    assert turns_in(log) == [old, new]
    assert [tuple(change.values()) for change in row["changes"][:3]] == [
        ("learned", "Cook?", "No", "Bob"),
        ("forgotten", "Chair?", "Ann", "Pass"),
        ("lost", "What is the capital of France?", "Paris", "Pass"),
    ]


async def test_hard_questions_are_skipped_only_if_both_fail_the_easy_ones() -> None:
    log: list[Any] = []
    old, new = Watched(log, wrong), Watched(log, right)
    assert (await compare_replies(old, new, [], []))["ordinary"]["asked"] == 48
    assert turns_in(log) == [old, new, old]
    assert (await compare_replies(old, old, [], []))["ordinary"]["asked"] == EASY_QUESTIONS
