"""Has a model write conversations with itself, near some examples but on other subjects.

It writes a question by continuing a user's turn (Xu et al., "Magpie", 2024, arXiv 2406.08464). Most
begin like an example's, since training damages similar questions first. So they are also in the
examples' language.

A correction teaches a reasoning model to answer at once, so questions like the examples' are
answered without reasoning too. A few unrelated ones keep it, so that the model goes on reasoning.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.chat_model import ChatModel, in_batches, write_answer
from p2pnet.training.quality.subjects import Subjects
from p2pnet.vnode.inference.sampling import Sampling

OWN_REPLY_TOKENS = 16  # a reply goes wrong at its start
_ASKING = Sampling(tokens=12, top_k=50)
_TRIES = 2  # questions that are written for each conversation
_UNPROMPTED_EVERY = 8
_QUESTION_END = re.compile(r"[?？؟\n]")


class _Question(NamedTuple):
    preamble: str
    text: str
    seed: int
    may_reason: bool = False


async def own_conversations(
    model: ChatModel,
    examples: Sequence[Example],
    count: int,
    seed: str,
    *,
    temperature: float = 0.0,
    is_excluded: Callable[[str], bool] = lambda question: False,
) -> list[Example]:
    """Returns up to `count` conversations. With deterministic kernels the seed fixes them.

    Args:
        temperature: of the replies.
    """
    chat, rng, name = model.chat, random.Random(seed), model.graph.name
    subjects = Subjects(chat.tokenizer, [example.question for example in examples])

    async def finish(start: _Question) -> _Question:
        prompt = chat.tokenizer.encode_rendered(start.preamble + start.text)
        sampling = replace(_ASKING, seed=start.seed)
        rest = await model.write(prompt, sampling, lambda so_far: _is_complete(chat.text(so_far)))
        return start._replace(text=(start.text + chat.text(rest)).strip())

    async def answer(question: _Question) -> Example | None:
        prompt = chat.tokenizer.encode_rendered(question.preamble + question.text + chat.ending)
        sampling = Sampling(
            tokens=OWN_REPLY_TOKENS, temperature=temperature, seed=question.seed + 1
        )
        if question.may_reason:
            reply = await model.write(prompt, sampling)
        else:
            prompt, reply = await write_answer(model, prompt, sampling)
        return chat.example(prompt, reply) if reply else None

    starts = [
        _start(chat, subjects, examples, rng)
        if number % _UNPROMPTED_EVERY
        else _Question(chat.preamble, "", rng.getrandbits(32), may_reason=True)
        for number in range(_TRIES * count)
    ]
    written = await in_batches(f"{name} writes questions", starts, finish)
    usable = [
        question
        for text, question in {each.text: each for each in written}.items()
        if text and not subjects.include(text) and not is_excluded(text)
    ]
    usable.sort(key=lambda question: not _is_complete(question.text))
    return list(filter(None, await in_batches(f"{name} answers them", usable[:count], answer)))


def _start(
    chat: ChatFormat, subjects: Subjects, examples: Sequence[Example], rng: random.Random
) -> _Question:
    if not examples:
        return _Question(chat.preamble, "", rng.getrandbits(32))
    example = rng.choice(examples)
    text = rng.choice(subjects.beginnings(example.question))
    return _Question(example.preamble, text, rng.getrandbits(32))


def _is_complete(question: str) -> bool:
    return _QUESTION_END.search(question) is not None
