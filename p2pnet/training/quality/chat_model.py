"""Asks a network's hosts for the short replies and scores that rehearsal and comparisons need."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import TypeVar

from p2pnet.base.tasks import for_each
from p2pnet.base.waits import working
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.inference.scoring import SampleScorer
from p2pnet.hops.tensors import Array
from p2pnet.language.data.preferences import Completion
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.prefill_decode import TEXTS_MAX
from p2pnet.language.objectives.packs import inputs_and_targets
from p2pnet.language.text import channels
from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.vnode.inference.sampling import Sampling

T = TypeVar("T")
R = TypeVar("R")


class ChatModel:
    """A language model with a chat template, and its weights after `step`.

    Its methods raise RemoteError if the hosts do not answer.

    Attributes:
        replies: what it has answered in comparisons.
    """

    def __init__(
        self,
        router: InferenceRouter,
        chat: ChatFormat,
        step: int,
        replies: ReplyCache | None = None,
    ) -> None:
        router.require_step(step)
        self.graph, self.chat = router.graph, chat
        self.replies = replies or ReplyCache()
        self._generator = TextGenerator(router, chat.tokenizer, together=True, background=True)
        self._scorer = SampleScorer(router, step, reuses_prefix=True)

    async def write(
        self,
        prompt: Sequence[int],
        sampling: Sampling,
        is_enough: Callable[[list[int]], bool] = lambda written: False,
    ) -> list[int]:
        """Continues a prompt. Returns no tokens if that exceeds the model's context."""
        written: list[int] = []
        if len(prompt) > self._generator.context:
            return written
        async with aclosing(self._generator.sample(prompt, sampling)) as tokens:
            async for token, _ in tokens:
                written.append(token)
                if is_enough(written):
                    break
        return written

    def can_read(self, example: Example) -> bool:
        """Whether an example fits the model's context."""
        return len(example.prompt) + len(example.reply) <= self._generator.context

    async def scores(self, example: Example) -> Array:
        """For each token of a reply, its loss and the likeliest token there."""
        completion = Completion(example.prompt, example.reply)
        return await self._scorer.score(*inputs_and_targets(completion))


async def write_answer(
    model: ChatModel,
    prompt: list[int],
    sampling: Sampling,
    is_enough: Callable[[list[int]], bool] = lambda written: False,
) -> tuple[list[int], list[int]]:
    """Has a model answer at once: any reasoning that it or the prompt opens is closed for it.

    A template's switch would change the prompt from that of chats, and many templates have none.
    Returns the prompt with what was added, and the answer.
    """
    chat, tokenizer = model.chat, model.chat.tokenizer

    def empty_reasoning(written: list[int]) -> str:
        return channels.empty_reasoning(chat.spelled(written))

    if not (added := _reasoning_end(chat, prompt)):
        reply = await model.write(
            prompt, sampling, lambda written: bool(empty_reasoning(written)) or is_enough(written)
        )
        if not (added := empty_reasoning(reply)):
            return prompt, reply
    prompt = prompt + tokenizer.encode_continuation(added)
    return prompt, await model.write(prompt, sampling, is_enough)


def answer_in(chat: ChatFormat, example: Example) -> list[int]:
    """An example's reply, without the empty reasoning that `write_answer` would add."""
    reply = example.reply
    added = _reasoning_end(chat, example.prompt) or channels.empty_reasoning(chat.spelled(reply))
    start = chat.tokenizer.encode_continuation(added) if added else []
    return reply[len(start) :] if reply[: len(start)] == start else reply


def _reasoning_end(chat: ChatFormat, prompt: list[int]) -> str:
    """The text that leads from a prompt's open reasoning to the answer, if any."""
    text, delimiters = chat.spelled(prompt), chat.tokenizer.delimiters
    return channels.past_reasoning(text, delimiters, has_tools=False).removeprefix(text)


async def in_batches(
    what: str, items: Sequence[T], ask: Callable[[T], Awaitable[R]], at_once: int = TEXTS_MAX
) -> list[R]:
    """Returns each item's result, and reports the progress of `what`."""
    results: dict[int, R] = {}

    async def ask_one(number: int) -> None:
        results[number] = await ask(items[number])
        work.count(len(results), len(items))

    with working(what) as work:
        work.count(0, len(items))
        await for_each(range(len(items)), ask_one, at_once)
    return [results[number] for number in range(len(items))]
