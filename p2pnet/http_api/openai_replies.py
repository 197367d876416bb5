"""The responses of /v1/chat/completions and /v1/completions, complete or streamed."""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any

from p2pnet.base.tasks import all_of
from p2pnet.http_api.inference import Generation, Reply
from p2pnet.http_api.openai_requests import CompletionRequest
from p2pnet.language.generation.generator import STOP, TokenLogprob
from p2pnet.language.text.reasoning import Part, Reasoning
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.language.text.tool_calls import CallPart

Choice = dict[str, Any]


class Completion(ABC):
    """The response to one request, with all its choices.

    Args:
        kind, chunk_kind: the `object` field of a complete response, and of a chunk.
        prefix: the prefix of its id.
    """

    def __init__(self, generation: Generation, kind: str, chunk_kind: str, prefix: str) -> None:
        self._generation, self._tokenizer = generation, generation.generator.tokenizer
        params = generation.params
        self.streams = params.stream
        self._head: dict[str, Any] = {
            "id": f"{prefix}-{os.urandom(12).hex()}",
            "object": chunk_kind if params.stream else kind,
            "created": int(time.time()),
            "model": params.model,
        }
        if generation.dropped:
            self._head["dropped"] = generation.dropped

    async def whole(self) -> dict[str, Any]:
        """The response to a request without `stream`."""
        choices = await all_of(map(self._choice, self._generation.replies))
        return self._head | {"choices": choices, "usage": self._usage()}

    async def chunks(self) -> AsyncGenerator[dict[str, Any] | str, None]:
        """The events of a stream."""
        for reply in self._generation.replies:
            async with aclosing(self._deltas(reply)) as choices:
                async for choice in choices:
                    yield self._head | {"choices": [choice]}
        if self._generation.params.stream_options.include_usage:
            yield self._head | {"choices": [], "usage": self._usage()}
        yield "[DONE]"

    @abstractmethod
    async def _choice(self, reply: Reply) -> Choice:
        """Generates a complete choice."""

    @abstractmethod
    def _deltas(self, reply: Reply) -> AsyncGenerator[Choice, None]:
        """Generates a choice, and yields the delta of each chunk."""

    async def _parts(self, reply: Reply) -> list[Part]:
        async with aclosing(self._generation.write(reply)) as pieces:
            return [part async for parts in pieces for part in parts]

    def _usage(self) -> dict[str, int]:
        replies = self._generation.replies
        read = sum({id(reply.prompt): len(reply.prompt) for reply in replies}.values())
        written = sum(reply.tokens for reply in replies)
        return {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written}


class ChatCompletion(Completion):
    """A response of /v1/chat/completions."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation, "chat.completion", "chat.completion.chunk", "chatcmpl")

    async def _choice(self, reply: Reply) -> Choice:
        text, reasoning = "", ""
        calls: list[dict[str, Any]] = []
        for part in await self._parts(reply):
            if isinstance(part, str):
                text += part
            elif isinstance(part, Reasoning):
                reasoning += part.text
            elif part.name:
                calls.append(_call(part))
            else:
                calls[part.index]["function"]["arguments"] += part.arguments
        message: dict[str, Any] = {"role": "assistant", "content": text}
        if reasoning:
            message["reasoning_content"] = reasoning
        if calls:
            message |= {"content": text.strip() or None, "tool_calls": calls}
        asked_for_logprobs = self._generation.params.logprob_count is not None
        return {
            "index": reply.index,
            "message": message,
            "finish_reason": _finish_reason(reply, called=bool(calls)),
            "logprobs": self._logprobs(reply) if asked_for_logprobs else None,
        }

    async def _deltas(self, reply: Reply) -> AsyncGenerator[Choice, None]:
        def choice(delta: dict[str, Any], end: str | None = None) -> Choice:
            logprobs = {"logprobs": self._logprobs(reply)} if reply.logprobs else {}
            return {"index": reply.index, "delta": delta, "finish_reason": end, **logprobs}

        called = False
        yield choice({"role": "assistant", "content": ""})
        async with aclosing(self._generation.write(reply)) as pieces:
            async for parts in pieces:
                for part in parts:
                    called = called or isinstance(part, CallPart)
                    yield choice(_delta(part))
        yield choice({}, _finish_reason(reply, called=called))

    def _logprobs(self, reply: Reply) -> dict[str, Any]:
        """The logprobs of the tokens that have not been reported yet."""

        def shown(token: int, logprob: float | None) -> dict[str, Any]:
            spelled = self._tokenizer.spell(token)
            return {"token": _readable(spelled), "logprob": logprob, "bytes": list(spelled)}

        content = [
            shown(entry.token, entry.logprob) | {"top_logprobs": [shown(*top) for top in entry.top]}
            for entry in reply.take_logprobs()
            if entry.token not in self._tokenizer.ends
        ]
        return {"content": content, "refusal": None}


class TextCompletion(Completion):
    """A response of /v1/completions."""

    def __init__(self, generation: Generation, params: CompletionRequest) -> None:
        super().__init__(generation, "text_completion", "text_completion", "cmpl")
        self._params = params
        self._logprobs = [
            _TextLogprobs(self._tokenizer, begins=params.echo) for _ in generation.replies
        ]

    async def _choice(self, reply: Reply) -> Choice:
        text = await self._echo(reply) + "".join(map(str, await self._parts(reply)))
        return self._with_text(reply, text)

    async def _deltas(self, reply: Reply) -> AsyncGenerator[Choice, None]:
        if prompt := await self._echo(reply):
            yield self._with_text(reply, prompt)
        async with aclosing(self._generation.write(reply)) as pieces:
            async for texts in pieces:
                if texts or reply.end:
                    yield self._with_text(reply, "".join(map(str, texts)))

    async def _echo(self, reply: Reply) -> str:
        """The prompt's text if `echo` is set; also computes its logprobs if requested."""
        if not self._params.echo:
            return ""
        if (count := self._params.logprobs) is not None:
            reply.logprobs += await self._generation.generator.score(reply.prompt, count)
        decoder = self._tokenizer.decoder(begins=True)
        return "".join(map(decoder.feed, reply.prompt)) + decoder.finish()

    def _with_text(self, reply: Reply, text: str) -> Choice:
        logprobs = reply.take_logprobs()
        return {
            "index": reply.index,
            "text": text,
            "finish_reason": reply.end or None,
            "logprobs": self._logprobs[reply.index].of(logprobs) if logprobs else None,
        }


class _TextLogprobs:
    """Formats logprobs for /v1/completions, which includes each token's text offset."""

    def __init__(self, tokenizer: Tokenizer, *, begins: bool) -> None:
        self._tokenizer, self._decoder = tokenizer, tokenizer.decoder(begins=begins)
        self._length = 0  # of the text so far

    def of(self, logprobs: Iterable[TokenLogprob]) -> dict[str, Any]:
        """The `logprobs` object for the next tokens."""
        found: dict[str, list[Any]] = {
            "tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": [],
        }  # fmt: skip
        for chosen in logprobs:
            text = self._show(chosen.token)
            top: dict[str, float] | None = None
            if chosen.logprob is not None:  # the first token has no logprob
                top = {}
                for token, logprob in (*chosen.top, (chosen.token, chosen.logprob)):
                    top.setdefault(self._show(token), logprob)
            row = (text, chosen.logprob, top, self._length)
            for column, value in zip(found.values(), row, strict=True):
                column.append(value)
            self._length += len(self._decoder.feed(chosen.token))
        return found

    def _show(self, token: int) -> str:
        return _readable(self._tokenizer.spell(token), "bytes:")


def _readable(token: bytes, mark: str = "") -> str:
    """A token's text, or its escaped bytes if they are not valid UTF-8."""
    try:
        return token.decode()
    except UnicodeDecodeError:
        return mark + "".join(f"\\x{byte:02x}" for byte in token)


def _finish_reason(reply: Reply, *, called: bool) -> str:
    return "tool_calls" if called and reply.end == STOP else reply.end


def _call(part: CallPart) -> dict[str, Any]:
    """A tool call in a message's format."""
    function = {"name": part.name, "arguments": part.arguments}
    return {"id": part.id, "type": "function", "function": function}


def _delta(part: Part) -> dict[str, Any]:
    """The stream delta for a part of a reply."""
    if isinstance(part, str):
        return {"content": part}
    if isinstance(part, Reasoning):
        return {"reasoning_content": part.text}
    if part.name:
        return {"tool_calls": [{"index": part.index, **_call(part)}]}
    return {"tool_calls": [{"index": part.index, "function": {"arguments": part.arguments}}]}
