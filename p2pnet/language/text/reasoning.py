"""Separates a model's reasoning, `<think>…</think>` at the start of a reply, from its answer."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from p2pnet.language.text.tool_calls import TAG, CallPart, CallReader, before_partial

THINK, THINK_END = "<think>", "</think>"
OPENING, CLOSING = f"{THINK}\n", f"\n{THINK_END}\n\n"  # with the usual whitespace
_INLINE = re.compile(rf"\s*{THINK}\n?(.*?)\n?(?:{THINK_END}\s*|\Z)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Reasoning:
    """A piece of the reasoning that precedes a model's answer."""

    text: str


Part = str | Reasoning | CallPart


class _Phase(Enum):
    START = auto()
    REASONING = auto()
    ANSWER = auto()


class ReplyReader:
    """Splits a streamed reply into reasoning, text and tool calls.

    A tool call inside the reasoning is not executed, unless the model never closes its reasoning.

    Args:
        calls: the parser for tool calls; None if there are no tools.
        separate: return reasoning as `Reasoning`, instead of as text with its tags.
    """

    def __init__(self, calls: CallReader | None, *, separate: bool) -> None:
        self._calls, self._separate = calls, separate
        self._phase, self._text = _Phase.START, ""
        self._strips = False  # whether to drop whitespace, after a tag

    def feed(self, text: str) -> list[Part]:
        """Takes the next piece of the reply; returns the parts that are now known."""
        self._text += text
        return self._advance(ended=False)

    def finish(self) -> list[Part]:
        """Returns the remaining parts at the end of the reply."""
        return [*self._advance(ended=True), *(self._calls.finish() if self._calls else ())]

    def _advance(self, *, ended: bool) -> list[Part]:
        found: list[Part] = []
        if self._phase is _Phase.START:
            start = self._text.lstrip()
            if start.startswith(THINK):
                self._phase, self._strips = _Phase.REASONING, self._separate
                self._text = start.removeprefix(THINK) if self._separate else self._text
            elif ended or not THINK.startswith(start):
                self._phase = _Phase.ANSWER
        if self._phase is _Phase.REASONING and (reasoning := self._reasoning(ended)):
            found.append(Reasoning(reasoning) if self._separate else reasoning)
        if self._phase is _Phase.ANSWER:
            text, self._text = self._stripped(self._text), ""
            found += self._calls.feed(text) if self._calls else [text] if text else []
        return found

    def _reasoning(self, ended: bool) -> str:
        """Removes and returns the buffered text that is certainly reasoning."""
        text, closed, rest = self._text.partition(THINK_END)
        if not closed:
            text = text.partition(TAG)[0] if self._calls else text
            text = (text if ended else before_partial(text, THINK_END, TAG)).rstrip()
            rest = self._text[len(text) :]
        text, self._text = self._stripped(text), rest
        if closed or ended:
            self._phase, self._strips = _Phase.ANSWER, self._separate
        return text.rstrip() if self._separate else text + closed

    def _stripped(self, text: str) -> str:
        text = text.lstrip() if self._strips else text
        self._strips = self._strips and not text
        return text


def with_reasoning_apart(message: Mapping[str, Any]) -> Mapping[str, Any]:
    """Moves the reasoning in an assistant message's content to `reasoning_content`."""
    content = message.get("content")
    inline = _INLINE.match(content) if isinstance(content, str) else None
    if not inline or message.get("role") != "assistant":
        return message
    return {**message, "content": inline.string[inline.end() :], "reasoning_content": inline[1]}
