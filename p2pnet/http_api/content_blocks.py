"""A reply as content blocks (reasoning, text, tool calls), for /v1/responses and /v1/messages."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain
from typing import Any

from p2pnet.http_api.errors import Failure
from p2pnet.http_api.inference import Generation, Reply
from p2pnet.http_api.sse import Event
from p2pnet.language.generation.generator import LENGTH
from p2pnet.language.text.reasoning import Part, Reasoning
from p2pnet.language.text.tool_calls import CallPart


@dataclass(slots=True)
class Block:
    """A content block: reasoning, text, or the arguments of a tool call."""

    index: int
    call: CallPart | None
    is_reasoning: bool
    text: str = ""
    cut_off: bool = False


class BlockEncoder(ABC):
    """Encodes one reply as stream events, and as a complete response."""

    def __init__(self) -> None:
        self.blocks: list[Block] = []
        self.prompt_tokens = 0
        self.ending: Reply | None = None  # None until the reply has ended

    async def events(self, generation: Generation) -> AsyncGenerator[Event | str, None]:
        """Generates the only reply of a request, and yields its events."""
        (reply,) = generation.replies
        self.prompt_tokens = len(reply.prompt)
        for event in self.begun():
            yield event
        async with aclosing(generation.write(reply)) as pieces:
            async for parts in pieces:
                for event in chain.from_iterable(map(self._add, parts)):
                    yield event
        for event in self._finish(reply):
            yield event

    def _add(self, part: Part) -> Iterator[Event]:
        """The events for the next part of the reply."""
        call = part if isinstance(part, CallPart) else None
        is_reasoning = isinstance(part, Reasoning)
        last = self.blocks[-1] if self.blocks else None
        kind = call and call.id, is_reasoning
        if not last or (last.call and last.call.id, last.is_reasoning) != kind:
            yield from self._close()
            self.blocks.append(Block(len(self.blocks), call, is_reasoning))
            yield from self.opened(self.blocks[-1])
        if text := _text(part):
            self.blocks[-1].text += text
            yield from self.extended(self.blocks[-1], text)

    def _finish(self, ending: Reply) -> Iterator[Event]:
        if self.blocks:
            self.blocks[-1].cut_off = ending.end == LENGTH
        yield from self._close()
        self.ending = ending
        yield from self.ended()

    def _close(self) -> Iterator[Event]:
        if self.blocks:
            yield from self.closed(self.blocks[-1])

    @abstractmethod
    def begun(self) -> Iterator[Event]:
        """The first events."""

    @abstractmethod
    def opened(self, block: Block) -> Iterator[Event]:
        """The events for the start of a block."""

    @abstractmethod
    def extended(self, block: Block, text: str) -> Iterator[Event]:
        """The events for more text in a block."""

    @abstractmethod
    def closed(self, block: Block) -> Iterator[Event]:
        """The events for the end of a block."""

    @abstractmethod
    def ended(self) -> Iterator[Event]:
        """The last events."""

    @abstractmethod
    def failed(self, failure: Failure) -> Iterator[Event]:
        """The last events after an error."""

    @abstractmethod
    def keep_alive(self) -> Event | None:
        """The event to send while the stream is idle; None: an SSE comment."""

    @abstractmethod
    def whole(self) -> dict[str, Any]:
        """The reply so far, as the response to a request without `stream`."""


def _text(part: Part) -> str:
    if isinstance(part, str):
        return part
    return part.text if isinstance(part, Reasoning) else part.arguments
