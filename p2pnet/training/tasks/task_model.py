"""Asks a network's hosts for greedy replies to many rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import UTC, datetime

from p2pnet.base.tasks import in_order
from p2pnet.client.inference.pack_sender import ASKED_ROWS, PackSender
from p2pnet.client.inference.packs import Queries, Query
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.results import Reply
from p2pnet.data.labels import Names
from p2pnet.errors import TooLongError, UsageError
from p2pnet.language.data.records import Conversation
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.label_decoding import LabelTrie
from p2pnet.language.text.reasoning import with_reasoning_apart
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.vnode.inference.sampling import Sampling

EMPTY_INPUT, LONG_INPUT, CUT_REPLY = "empty", "too_long", "cut_off"
_ANY_TEXT = "x"

Labels = tuple[str, ...]
"""The replies to choose among; () for a free one."""


class TaskModel:
    """A language model with its weights after `step`, and the columns and labels that it knows.

    Its methods raise RemoteError if the hosts do not answer.
    """

    def __init__(
        self, router: InferenceRouter, tokenizer: Tokenizer, names: Names, step: int
    ) -> None:
        self.name, self.names, self.step = router.graph.name, names, step
        self._tokenizer = tokenizer
        self._generator = TextGenerator(router, tokenizer)  # only for its checks
        self._sender = PackSender(router, step)
        self._encoder = RecordEncoder(tokenizer, self._generator.context, datetime.now(UTC))
        self._tries: dict[Labels, LabelTrie] = {}

    async def check(self, tokens: int) -> None:
        """Raises UsageError unless it can write replies of up to that many tokens."""
        await self._generator.check(Sampling(tokens=tokens))

    def replies(
        self,
        questions: Iterable[str],
        tokens: int,
        labels: Labels,
        on_reply: Callable[[str, Reply], object] = lambda question, reply: None,
    ) -> AsyncGenerator[Reply, None]:
        """Yields the replies in order, and reads up to ASKED_ROWS questions ahead.

        Args:
            on_reply: gets each reply at once, even if an earlier one is still missing.
        """

        async def ask(question: str) -> Reply:
            on_reply(question, reply := await self._answer(question, tokens, labels))
            return reply

        return in_order(map(ask, questions), ASKED_ROWS)

    async def _answer(self, question: str, tokens: int, labels: Labels) -> Reply:
        if not question:
            return Reply(text="", probability=None, problem=EMPTY_INPUT)
        if (encoded := self._encode(question, _ANY_TEXT)) is None:
            return Reply(text="", probability=None, problem=LONG_INPUT)
        return await self.reply(encoded[0], tokens, labels)

    async def reply(self, prompt: Sequence[int], tokens: int, labels: Labels) -> Reply:
        """One of the labels if there are any; otherwise up to that many tokens."""
        try:
            if labels:
                choice = self._trie(labels).choose(prompt, self._generator.context)
                label, probability = await self._sender.run(choice)
                return Reply(text=label, probability=probability, problem=None)
            reply = await self._sender.run(self._greedy(prompt, tokens))
        except TooLongError:
            return Reply(text="", probability=None, problem=LONG_INPUT)
        problem = None if reply[-1] in self._tokenizer.ends else CUT_REPLY
        return Reply(text=self.text(prompt, reply), probability=None, problem=problem)

    def _greedy(self, prompt: Sequence[int], tokens: int) -> Queries[list[int]]:
        """The likeliest tokens in turn, up to an end token, that many, or the context's end."""
        self._generator.check_length(prompt)
        reply: list[int] = []
        for _ in range(min(tokens, self._generator.context + 1 - len(prompt))):
            ((_, token),) = yield Query.next_token([*prompt, *reply])
            reply.append(int(token))
            if reply[-1] in self._tokenizer.ends:
                break
        return reply

    def text(self, prompt: Sequence[int], reply: Sequence[int]) -> str:
        """A reply without its reasoning and its end token."""
        decoder, ends = self._tokenizer.reply_decoder(prompt), self._tokenizer.ends
        pieces = [decoder.feed(token) for token in reply if token not in ends]
        message = {"role": "assistant", "content": "".join(pieces) + decoder.finish()}
        return str(with_reasoning_apart(message)["content"]).strip()

    def _trie(self, labels: Labels) -> LabelTrie:
        if labels not in self._tries:
            encoded = {label: self._encode(_ANY_TEXT, label) for label in labels}
            # Training has skipped the rows of a label that cannot be encoded.
            if not (replies := {label: both[1] for label, both in encoded.items() if both}):
                raise UsageError(f"no label fits the context of {self.name}: train shorter ones")
            self._tries[labels] = LabelTrie(replies)
        return self._tries[labels]

    def _encode(self, question: str, answer: str) -> tuple[list[int], list[int]] | None:
        """The tokens of the prompt and of the reply, as in training; None if they are too long."""
        messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        samples = self._encoder.samples_of(Conversation(messages, [1], is_instruction=True))
        if not samples:
            return None
        tokens, start = samples[0].tokens, samples[0].mask.index(True)
        return tokens[:start], tokens[start:]
