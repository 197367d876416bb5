"""Decodes replies whose reasoning and tool calls are delimited by special tokens.

Those of gpt-oss, Gemma 4, Ministral 3 and LFM2 are normalized to the format of other models:
`<think>`, and `<tool_call>` with JSON.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.language.text import pythonic_tool_calls
from p2pnet.language.text.detokenizer import Decoder
from p2pnet.language.text.reasoning import CLOSING, OPENING, THINK, with_reasoning_apart
from p2pnet.language.text.tool_calls import TAGGED

MESSAGE = "<|message|>"  # separates a message's header from its text
_HEADS = ("<|start|>", "<|channel|>", "<|constrain|>")
_ENDS = ("<|end|>", "<|call|>", "<|return|>")
HARMONY_TOKENS = (MESSAGE, *_HEADS, *_ENDS)
_CALLS = re.compile(r"to=functions\.([\w.-]+)")
_FINAL = f"<|channel|>final{MESSAGE}"

_CHANNEL, _CHANNEL_END = "<|channel>", "<channel|>"
_CALL, _CALL_END, _QUOTE = "<|tool_call>", "<tool_call|>", '<|"|>'
GEMMA_TOKENS = (_CHANNEL, _CHANNEL_END, _CALL, _CALL_END, _QUOTE)
_GEMMA_THINK = f"{_CHANNEL}thought"
_GEMMA_CALL = re.compile(r"\s*call:([^{\s]+)\s*(\{.*)", re.DOTALL)
_BARE_KEY = re.compile(r"(?<=[{,])\s*([^\s{}\[\],:][^{}\[\],:]*):")

MISTRAL_THINK, _MISTRAL_THINK_END = "[THINK]", "[/THINK]"
_TOOL_CALLS, _CALL_ID, _ARGS = "[TOOL_CALLS]", "[CALL_ID]", "[ARGS]"
MISTRAL_TOKENS = (MISTRAL_THINK, _MISTRAL_THINK_END, _TOOL_CALLS, _CALL_ID, _ARGS)
PYTHONIC_TOKENS = (pythonic_tool_calls.START, pythonic_tool_calls.END)

_EMPTY_REASONING = {
    THINK: OPENING + CLOSING,
    _CHANNEL: f"{_GEMMA_THINK}\n{_CHANNEL_END}",
    MISTRAL_THINK: MISTRAL_THINK + _MISTRAL_THINK_END,
}

# Each format's delimiters, by the token that identifies it.
_DELIMITERS = {
    MESSAGE: HARMONY_TOKENS,
    _CHANNEL_END: GEMMA_TOKENS,
    _ARGS: MISTRAL_TOKENS,
    pythonic_tool_calls.START: PYTHONIC_TOKENS,
}


def reply_decoder(
    plain: Decoder, delimiters: Mapping[int, str], prompt_end: str, *, continues: bool
) -> Decoder:
    """A decoder for a reply. Reasoning gets both tags, even if the prompt has opened it.

    Args:
        plain: decodes text and skips special tokens.
        delimiters: see `delimiters_of`.
        continues: the prompt ends inside the reply's text.
    """
    if MESSAGE in delimiters.values():
        return Channels(plain, delimiters, in_text=continues or prompt_end.endswith(MESSAGE))
    reasons = not continues and prompt_end.rstrip().endswith((THINK, _GEMMA_THINK))
    decoder = plain
    if _CHANNEL_END in delimiters.values():
        decoder = GemmaChannels(plain, delimiters, reasons=reasons)
    elif _ARGS in delimiters.values():
        decoder = MistralChannels(plain, delimiters)
    elif pythonic_tool_calls.START in delimiters.values():
        decoder = PythonicCalls(plain, delimiters)
    return _Prefixed(OPENING, decoder) if reasons else decoder


def past_reasoning(prompt: str, delimiters: Mapping[int, str], *, has_tools: bool) -> str:
    """Extends a prompt past the reasoning, so that a grammar can apply from the first token."""
    if MESSAGE in delimiters.values():  # a tool call's header differs from an answer's
        return prompt if has_tools else prompt + _FINAL
    return prompt + reasoning_end(prompt)


def reasoning_end(prompt: str) -> str:
    """The text that closes the reasoning which a prompt has just opened; "" if it has not."""
    if prompt.rstrip().endswith(_GEMMA_THINK):
        return _CHANNEL_END
    return CLOSING if prompt.rstrip().endswith(THINK) else ""


def empty_reasoning(reply: str) -> str:
    """A closed, empty reasoning in the format in which a reply opens one; "" if it does not."""
    start = reply.lstrip()
    return next((empty for tag, empty in _EMPTY_REASONING.items() if start.startswith(tag)), "")


class _Prefixed:
    def __init__(self, prefix: str, decoder: Decoder) -> None:
        self._prefix, self._decoder = prefix, decoder

    def feed(self, token: int) -> str:
        prefix, self._prefix = self._prefix, ""
        return prefix + self._decoder.feed(token)

    def finish(self) -> str:
        return self._decoder.finish()


class Channels:
    """Decodes gpt-oss's harmony format; see `reply_decoder`.

    Args:
        in_text: the prompt ends in a message's text rather than in its header.
    """

    def __init__(self, plain: Decoder, delimiters: Mapping[int, str], *, in_text: bool) -> None:
        self._plain, self._delimiters = plain, delimiters
        self._head: str | None = None if in_text else ""  # the header so far; None inside a text
        self._delimited = False  # whether any delimiter token has appeared
        self._after = ""  # emitted at the end of the message's text

    def feed(self, token: int) -> str:
        delimiter, text = self._delimiters.get(token, ""), self._plain.feed(token)
        if delimiter:
            return self._delimiter(delimiter)
        if self._head is None:
            return text
        self._head += text
        # A reply under constrained decoding has no delimiters.
        if self._delimited or " to=".startswith(self._head[:4]):
            return ""
        return self.finish()

    def finish(self) -> str:
        head, self._head = self._head, None
        return ("" if self._delimited else head or "") + self._plain.finish()

    def _delimiter(self, delimiter: str) -> str:
        self._delimited = True
        if delimiter != MESSAGE:
            after, self._after = self._after, ""
            self._head = f"{self._head or ''} "
            return after
        head, self._head = self._head or "", None
        if called := _CALLS.search(head):
            self._after = f"}}{TAGGED.after}"
            return _call_prefix(called[1])
        if "analysis" in head:
            self._after = CLOSING
            return OPENING
        return ""


class GemmaChannels:
    """Decodes Gemma 4's replies; see `reply_decoder`.

    Args:
        reasons: the prompt has opened the reasoning channel.
    """

    def __init__(self, plain: Decoder, delimiters: Mapping[int, str], *, reasons: bool) -> None:
        self._plain, self._delimiters, self._reasons = plain, delimiters, reasons
        self._in_label = False  # inside the line that names a channel
        self._call: list[str] | None = None  # the call so far; odd items are strings

    def feed(self, token: int) -> str:
        delimiter, text = self._delimiters.get(token, ""), self._plain.feed(token)
        if self._call is not None:
            if delimiter == _CALL_END:
                return self._end_call(f"}}{TAGGED.after}")
            self._call[-1] += text
            if delimiter == _QUOTE:
                self._call.append("")
            return ""
        if delimiter == _CALL:
            self._call = [""]
        elif delimiter == _CHANNEL:
            self._reasons = self._in_label = True
            return OPENING
        elif delimiter == _CHANNEL_END and self._reasons:
            self._reasons = self._in_label = False
            return CLOSING
        elif self._in_label:
            _, line_break, text = text.partition("\n")
            self._in_label = not line_break
        return text

    def finish(self) -> str:
        return self._end_call("") + self._plain.finish()

    def _end_call(self, end: str) -> str:
        parts, self._call = self._call or [""], None
        if not (call := _GEMMA_CALL.match(parts[0])):
            return '"'.join(parts)
        return _call_prefix(call[1]) + _gemma_json([call[2], *parts[1:]]) + end


def _gemma_json(parts: Sequence[str]) -> str:
    """Converts arguments to JSON from Gemma's `{key:<|"|>text<|"|>}`, split at its quotes."""
    if len(parts) == 1 and parts[0].startswith('{"'):  # already JSON, from constrained decoding
        return parts[0]
    return "".join(
        json.dumps(part, ensure_ascii=False)
        if number % 2
        else _BARE_KEY.sub(lambda key: f"{json.dumps(key[1], ensure_ascii=False)}:", part)
        for number, part in enumerate(parts)
    )


class MistralChannels:
    """Decodes `[THINK]…[/THINK]` and `[TOOL_CALLS]name[ARGS]{…}`; see `reply_decoder`."""

    def __init__(self, plain: Decoder, delimiters: Mapping[int, str]) -> None:
        self._plain, self._delimiters = plain, delimiters
        self._head: str | None = None  # a call's name and id so far; None outside of them
        self._in_arguments = False

    def feed(self, token: int) -> str:
        delimiter, text = self._delimiters.get(token, ""), self._plain.feed(token)
        if delimiter == _TOOL_CALLS:
            before = f"}}{TAGGED.after}" if self._in_arguments else self._head or ""
            self._head, self._in_arguments = "", False
            return before
        if self._head is None:
            return {MISTRAL_THINK: OPENING, _MISTRAL_THINK_END: CLOSING}.get(delimiter, text)
        if delimiter != _ARGS:
            self._head += delimiter or text
            return ""
        name = self._head.partition(_CALL_ID)[0].strip()
        self._head, self._in_arguments = None, True
        return _call_prefix(name)

    def finish(self) -> str:
        """Leaves the last call open, since its arguments may have been cut off."""
        head, self._head = self._head, None
        return (head or "") + self._plain.finish()


class PythonicCalls:
    """Decodes LFM2's replies; see `reply_decoder`. What is not a valid call stays text."""

    def __init__(self, plain: Decoder, delimiters: Mapping[int, str]) -> None:
        self._plain, self._delimiters = plain, delimiters
        self._calls: str | None = None  # their text so far; None outside of calls

    def feed(self, token: int) -> str:
        delimiter, text = self._delimiters.get(token, ""), self._plain.feed(token)
        if delimiter:
            ended = self._end_calls()
            if delimiter == pythonic_tool_calls.START:
                self._calls = ""
            return ended
        if self._calls is None:
            return text
        self._calls += text
        return ""

    def finish(self) -> str:
        return self._end_calls() + self._plain.finish()

    def _end_calls(self) -> str:
        text, self._calls = self._calls or "", None
        calls = pythonic_tool_calls.as_json(text)
        return TAGGED.before + calls + TAGGED.after if calls else text


def _call_prefix(name: str) -> str:
    return f'{TAGGED.before}{{"name": {json.dumps(name)}, "arguments": '


def for_template(message: Mapping[str, Any], delimiters: Mapping[int, str]) -> Mapping[str, Any]:
    """Moves an earlier message's reasoning to where gpt-oss's or Gemma's template expects it."""
    if {MESSAGE, _CHANNEL_END}.isdisjoint(delimiters.values()):
        return message
    message = with_reasoning_apart(message)
    reasoning = message.get("reasoning_content")
    if MESSAGE in delimiters.values() and reasoning and message.get("tool_calls"):
        return {**message, "content": f"{reasoning}\n{message.get('content') or ''}".rstrip()}
    return message


def with_mistral_reasoning(message: Mapping[str, Any]) -> Mapping[str, Any]:
    """Writes an earlier message's reasoning into its content, as Ministral 3 Reasoning did."""
    message = with_reasoning_apart(message)
    reasoning, content = message.get("reasoning_content"), message.get("content") or ""
    if not reasoning or not isinstance(content, str):
        return message
    content = f"{MISTRAL_THINK}{reasoning}{_MISTRAL_THINK_END}{content}"
    return {**message, "content": content, "reasoning_content": ""}


def delimiters_of(added: Mapping[int, str]) -> Mapping[int, str]:
    """The added tokens that delimit channels, by id; empty for models without channels."""
    for sign, delimiters in _DELIMITERS.items():
        if sign in added.values():
            return {number: text for number, text in added.items() if text in delimiters}
    return {}
