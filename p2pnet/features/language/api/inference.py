"""Turns a request into prompts and generates its answers, whatever protocol it came in."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from p2pnet.errors import TooLongError
from p2pnet.features.language.api.openai import ChatAsked, TextAsked
from p2pnet.features.language.generation.generator import LENGTH, Chance, Piece, Writer, recent
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.text.encoding import too_long
from p2pnet.features.language.text.reasoning import Part, Reasoning, ReplyReader

USUAL = 16  # tokens of a text's continuation, as the protocol has it
COUNTED_TOKENS_MAX = 1 << 18  # or the context, if that is longer


@dataclass(slots=True)
class Answer:
    """An answer while it is written.

    Attributes:
        sampling: None if no token is asked for.
        reader: finds its reasoning and tool calls; None: it is only text.
        end, stop: see `Piece`.
        chances: those of its tokens that were not sent yet.
    """

    index: int
    prompt: list[int]
    sampling: Sampling | None
    reader: ReplyReader | None = None
    tokens: int = 0
    reasoning_tokens: int = 0
    end: str = ""
    stop: str = ""
    chances: list[Chance] = field(default_factory=list)

    def add(self, piece: Piece) -> list[Part]:
        """The parts that the next piece completes."""
        self.tokens, self.end, self.stop = piece.tokens, piece.end, piece.stop
        if piece.chance:
            self.chances.append(piece.chance)
        if not self.reader:
            return [piece.text] if piece.text else []
        parts = self.reader.feed(piece.text) + (self.reader.finish() if piece.end else [])
        if any(isinstance(part, Reasoning) for part in parts):
            self.reasoning_tokens = self.tokens
        return parts

    def take_chances(self) -> list[Chance]:
        """Each token's, once."""
        found, self.chances = self.chances, []
        return found


class Generation:
    """The answers to one request. Making it renders and tokenizes: do that off the event loop.

    Attributes:
        dropped: how many of the oldest messages had no room in the prompt.
        unused: the request's hints that have no effect with this model.

    Raises:
        UsageError: the model cannot take the request.
    """

    def __init__(self, writer: Writer, asked: ChatAsked | TextAsked) -> None:
        self.writer, self.asked = writer, asked
        self.dropped, self.unused = 0, list(asked.unused)
        self._chances = asked.chances
        tokenizer, context = writer.tokenizer, writer.context
        if isinstance(asked, ChatAsked):
            form = asked.form_with(tokenizer.calls)
            prompts, tokens = [self._conversation(asked, form)], asked.longest(context, context)
        else:
            form = asked.form()
            prompts, tokens = asked.texts(tokenizer, context), asked.longest(USUAL, context)
        self.answers = [
            Answer(
                index,
                prompt,
                asked.sampling(index, tokens, tokenizer.advice, form) if tokens else None,
                asked.reader() if isinstance(asked, ChatAsked) else None,
            )
            for index, prompt in enumerate(prompt for prompt in prompts for _ in range(asked.n))
        ]

    async def check(self) -> None:
        """Raises what can be known before a token is computed, while it can have a status."""
        if sampling := self.answers[0].sampling:
            await self.writer.check(sampling)

    async def write(self, answer: Answer) -> AsyncGenerator[list[Part], None]:
        """Writes an answer, and yields what each token completes."""
        if answer.sampling is None:
            answer.end = LENGTH
            yield []
            return
        asked = self.asked
        written = self.writer.write(
            answer.prompt,
            answer.sampling,
            begins=isinstance(asked, ChatAsked),
            continues=isinstance(asked, ChatAsked) and asked.continue_final_message,
            chances=self._chances,
        )
        async with aclosing(written) as pieces:
            async for piece in pieces:
                yield answer.add(piece)

    def _conversation(self, asked: ChatAsked, form: str) -> list[int]:
        tokenizer, context = self.writer.tokenizer, self.writer.context
        messages: Sequence[Mapping[str, Any]] = [message.plain() for message in asked.messages]
        tools, (settings, unused) = asked.offered, asked.settings_for(tokenizer)
        self.unused += unused
        if asked.truncation == "auto":
            messages = recent(messages, tokenizer, context, tools, settings)
            self.dropped = len(asked.messages) - len(messages)
        return tokenizer.converse(
            messages,
            tools,
            settings,
            limit=context,
            continues=asked.continue_final_message,
            constrained=bool(form) and not asked.constrains_only_calls,
        )


def count_tokens(writer: Writer, asked: ChatAsked) -> int:
    """The length of a request's prompt, also if it does not fit: agents ask to find that out."""
    limit = max(writer.context, COUNTED_TOKENS_MAX)
    messages = [message.plain() for message in asked.messages]
    settings, _ = asked.settings_for(writer.tokenizer)
    try:
        prompt = writer.tokenizer.converse(
            messages, asked.offered, settings, limit=limit, continues=asked.continue_final_message
        )
    except TooLongError:
        raise too_long(f"more than {limit}", writer.context) from None
    return len(prompt)
