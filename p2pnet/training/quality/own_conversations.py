"""Has a model write conversations with itself, near some examples but on other subjects.

It writes a question by continuing a user's turn (Xu et al., "Magpie", 2024, arXiv 2406.08464). Most
begin like an example's, since training damages similar questions first. So they are also in the
examples' language.

A correction teaches a reasoning model to answer at once, so questions like the examples' are
answered without reasoning too. A few unrelated ones keep it, so that the model goes on reasoning.

How a question begins follows from its example and the seed alone. So with a few more examples most
beginnings stay the same, and a cache has what the model made of them.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count as count_up
from itertools import islice
from typing import NamedTuple

from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.chat_model import ChatModel, in_batches, write_answer
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.training.quality.subjects import Subjects
from p2pnet.vnode.inference.sampling import Sampling

OWN_REPLY_TOKENS = 16  # a reply goes wrong at its start
_ASKING = Sampling(tokens=12, top_k=50)
_TRIES = 2  # questions that are written for each conversation
_UNPROMPTED_EVERY = 8
_NEAR_NEW_EVERY = 4
_DRAWN_FROM = 320  # questions; even the shortest job from the base model has written so many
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
    new: Sequence[Example] = (),
    cache: ReplyCache | None = None,
    temperature: float = 0.0,
    is_excluded: Callable[[str], bool] = lambda question: False,
) -> list[Example]:
    """Returns up to `count` conversations. With deterministic kernels the seed fixes them.

    Args:
        new: those of `examples` that a continued adapter has yet to learn. Some conversations are
            near them, and the others are drawn from many, so that each week has other ones.
        temperature: of the replies.
    """
    chat, name, cache = model.chat, model.graph.name, cache or ReplyCache()
    subjects = Subjects(chat.tokenizer, [example.question for example in examples])

    def request(kind: str, question: _Question) -> tuple[object, ...]:
        return kind, temperature, chat.without_own_dates(question.preamble), *question[1:]

    async def finish(start: _Question) -> _Question:
        prompt = chat.tokenizer.encode_rendered(start.preamble + start.text)
        sampling = replace(_ASKING, seed=start.seed)
        write = partial(model.write, prompt, sampling, lambda rest: _is_complete(chat.text(rest)))
        rest = await cache.get(request("question", start), write)
        return start._replace(text=(start.text + chat.text(rest)).strip())

    async def answer(question: _Question) -> Example | None:
        prompt = chat.tokenizer.encode_rendered(question.preamble + question.text + chat.ending)
        write = partial(_reply, model, question, prompt, temperature)
        added, *tokens = await cache.get(request("reply", question), write)
        return chat.example(prompt + tokens[:added], tokens[added:]) if tokens[added:] else None

    starts_near, tries = partial(_starts, chat, subjects, seed), _TRIES * count
    if new:
        known = list(islice(starts_near(examples), max(tries, _DRAWN_FROM)))
        starts = random.Random(f"{seed} {new[-1].key}").sample(known, tries)
        near_new = slice(0, tries, _NEAR_NEW_EVERY)
        starts[near_new] = islice(starts_near(new), len(starts[near_new]))
    else:
        starts = list(islice(starts_near(examples), tries))
    written = await in_batches(f"{name} writes questions", starts, finish)
    usable = [
        question
        for text, question in {each.text: each for each in written}.items()
        if text and not subjects.include(text) and not is_excluded(text)
    ]
    usable.sort(key=lambda question: not _is_complete(question.text))
    return list(filter(None, await in_batches(f"{name} answers them", usable[:count], answer)))


def _starts(
    chat: ChatFormat, subjects: Subjects, seed: str, examples: Sequence[Example]
) -> Iterator[_Question]:
    """An endless series, in which the examples take turns."""
    near = _starts_like(subjects, seed, examples)
    for number in count_up():
        if examples and number % _UNPROMPTED_EVERY:
            yield next(near)
        else:
            own_seed = random.Random(f"{seed} {number}").getrandbits(32)
            yield _Question(chat.preamble, "", own_seed, may_reason=not number % _UNPROMPTED_EVERY)


def _starts_like(subjects: Subjects, seed: str, examples: Sequence[Example]) -> Iterator[_Question]:
    for turn in count_up():
        seeds = (random.Random(f"{seed} {turn} {each.key}").getrandbits(32) for each in examples)
        for own_seed, example in sorted(
            zip(seeds, examples, strict=True), key=lambda pair: pair[0]
        ):
            text = random.Random(own_seed).choice(subjects.beginnings(example.question))
            yield _Question(example.preamble, text, own_seed)


async def _reply(
    model: ChatModel, question: _Question, prompt: list[int], temperature: float
) -> list[int]:
    """For the cache: the number of tokens that were added to the prompt, those, and the reply."""
    sampling = Sampling(tokens=OWN_REPLY_TOKENS, temperature=temperature, seed=question.seed + 1)
    if question.may_reason:
        return [0, *await model.write(prompt, sampling)]
    longer, reply = await write_answer(model, prompt, sampling)
    return [len(longer) - len(prompt), *longer[len(prompt) :], *reply]


def _is_complete(question: str) -> bool:
    return _QUESTION_END.search(question) is not None
