"""Turns a request of any protocol into prompts, and generates its replies."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from p2pnet.errors import TooLongError
from p2pnet.http_api.openai_requests import ChatRequest, CompletionRequest
from p2pnet.language.generation import generator
from p2pnet.language.generation.generator import Piece, TextGenerator, TokenLogprob
from p2pnet.language.text.encoding import too_long
from p2pnet.language.text.reasoning import Part, Reasoning, ReplyReader
from p2pnet.vnode.inference.sampling import Sampling

COMPLETION_TOKENS = 16  # the default `max_tokens` of /v1/completions
COUNTED_TOKENS_MAX = 1 << 18  # or the context, if that is longer


@dataclass(slots=True)
class Reply:
    """The state of one reply during generation.

    Attributes:
        sampling: None if no tokens are requested.
        reader: parses reasoning and tool calls; None for plain text.
        end, stop: see `Piece`.
        logprobs: the logprobs that have not been sent yet.
    """

    index: int
    prompt: list[int]
    sampling: Sampling | None
    reader: ReplyReader | None = None
    tokens: int = 0
    reasoning_tokens: int = 0
    end: str = ""
    stop: str = ""
    logprobs: list[TokenLogprob] = field(default_factory=list)

    def add(self, piece: Piece) -> list[Part]:
        """Takes the next piece; returns the parts that are now known."""
        self.tokens, self.end, self.stop = piece.tokens, piece.end, piece.stop
        if piece.logprob:
            self.logprobs.append(piece.logprob)
        if not self.reader:
            return [piece.text] if piece.text else []
        parts = self.reader.feed(piece.text) + (self.reader.finish() if piece.end else [])
        if any(isinstance(part, Reasoning) for part in parts):
            self.reasoning_tokens = self.tokens
        return parts

    def take_logprobs(self) -> list[TokenLogprob]:
        """Removes and returns the logprobs that have not been sent yet."""
        found, self.logprobs = self.logprobs, []
        return found


class Generation:
    """The replies to one request. The constructor renders and tokenizes: call it in a thread.

    Attributes:
        dropped: the number of oldest messages that were truncated from the prompt.
        unused: the request's hints that have no effect with this model.

    Raises:
        UsageError: the request is invalid for this model.
    """

    def __init__(self, generator: TextGenerator, params: ChatRequest | CompletionRequest) -> None:
        self.generator, self.params = generator, params
        self.dropped, self.unused = 0, list(params.unused)
        self._top_logprobs = params.logprob_count
        tokenizer, context = generator.tokenizer, generator.context
        if isinstance(params, ChatRequest):
            grammar = params.grammar_with_tools(tokenizer.calls)
            prompts = [self._conversation(params, grammar)]
            tokens = params.longest(context, context)
        else:
            grammar = params.reply_grammar()
            prompts = params.texts(tokenizer, context)
            tokens = params.longest(COMPLETION_TOKENS, context)
        self.replies: list[Reply] = []
        for index, prompt in enumerate(prompt for prompt in prompts for _ in range(params.n)):
            sampling = params.sampling(index, tokens, tokenizer.advice, grammar) if tokens else None
            reader = params.reader() if isinstance(params, ChatRequest) else None
            self.replies.append(Reply(index, prompt, sampling, reader))

    async def check(self) -> None:
        """Raises the errors that are known before generation, while a status can still be sent."""
        if sampling := self.replies[0].sampling:
            await self.generator.check(sampling)

    async def write(self, reply: Reply) -> AsyncGenerator[list[Part], None]:
        """Generates a reply; yields the new parts after each token."""
        if reply.sampling is None:
            reply.end = generator.LENGTH
            yield []
            return
        params = self.params
        written = self.generator.write(
            reply.prompt,
            reply.sampling,
            begins=isinstance(params, ChatRequest),
            continues=isinstance(params, ChatRequest) and params.continue_final_message,
            top_logprobs=self._top_logprobs,
        )
        async with aclosing(written) as pieces:
            async for piece in pieces:
                yield reply.add(piece)

    def _conversation(self, params: ChatRequest, grammar: str) -> list[int]:
        tokenizer, context = self.generator.tokenizer, self.generator.context
        messages: Sequence[Mapping[str, Any]] = [message.plain() for message in params.messages]
        tools, (settings, unused) = params.offered, params.settings_for(tokenizer)
        self.unused += unused
        if params.truncation == "auto":
            messages = generator.recent(messages, tokenizer, context, tools, settings)
            self.dropped = len(params.messages) - len(messages)
        return tokenizer.converse(
            messages,
            tools,
            settings,
            limit=context,
            continues=params.continue_final_message,
            constrained=bool(grammar) and not params.constrains_only_calls,
        )


def count_tokens(generator: TextGenerator, params: ChatRequest) -> int:
    """A prompt's length, even beyond the context: agents ask in order to detect that."""
    if params.truncation == "auto":
        return len(Generation(generator, params).replies[0].prompt)
    limit = max(generator.context, COUNTED_TOKENS_MAX)
    messages = [message.plain() for message in params.messages]
    settings, _ = params.settings_for(generator.tokenizer)
    try:
        prompt = generator.tokenizer.converse(
            messages, params.offered, settings, limit=limit, continues=params.continue_final_message
        )
    except TooLongError:
        raise too_long(f"more than {limit}", generator.context) from None
    return len(prompt)
