"""The corrections, and the questions that judge a model. p2pnet's own comparison has others."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

from p2pnet import AsyncNetwork

REPLY_TOKENS = 28
ARC_QUESTIONS = 120


class Question(NamedTuple):
    """A right reply has one of the `keys`, which are joined by slashes."""

    text: str
    keys: str

    def accepts(self, reply: str) -> bool:
        keys = "|".join(map(re.escape, self.keys.split("/")))
        return re.search(rf"\b({keys})\b", reply, re.IGNORECASE) is not None


class Fact(NamedTuple):
    question: str
    answer: str
    reworded: str
    keys: str


def _rows(name: str) -> list[list[str]]:
    lines = Path(__file__).with_name(name).read_text().splitlines()
    return [line.split("|") for line in lines if not line.startswith("#")]


FACTS = [Fact(*row) for row in _rows("facts.txt")]
ORDINARY = [Question(*row) for row in _rows("ordinary.txt")]
CORRECTED_AGAIN = FACTS[2]._replace(
    answer="The tessalite exam is on 6 November.", keys="6 November"
)


async def replies_to(model: AsyncNetwork, questions: Sequence[Question]) -> dict[Question, str]:
    """The model's greedy replies, each until it is right."""

    async def reply_to(question: Question) -> str:
        reply = ""
        async with aclosing(
            model.chat(question.text, tokens=REPLY_TOKENS, temperature=0)
        ) as pieces:
            async for piece in pieces:
                reply += piece
                if question.accepts(reply + "x"):  # the key's last word has ended
                    break
        return reply

    await model.writer()
    return dict(zip(questions, await asyncio.gather(*map(reply_to, questions)), strict=True))


async def right_in_arc(model: AsyncNetwork, file: Path) -> set[int]:
    """Those of ARC-Easy's first questions whose right choice is the likeliest per character."""
    writer, right = await model.writer(), set()
    for number, line in enumerate(file.read_text().splitlines()[:ARC_QUESTIONS]):  # noqa: ASYNC240
        row, scores = json.loads(line), []
        prompt = writer.tokenizer.encode(f"{row['query']}\nAnswer:")
        for choice in row["choices"]:
            scored = await writer.score(prompt + writer.tokenizer.encode(f" {choice}"), 1)
            scores.append(sum(each.logprob or 0 for each in scored[len(prompt) :]) / len(choice))
        if scores.index(max(scores)) == row["gold"]:
            right.add(number)
    return right
