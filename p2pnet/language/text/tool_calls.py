"""The tool-call formats of chat templates, and a streaming parser for them.

Text that looks like the start of a call but is not one stays in the reply.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from p2pnet.language.text import pythonic_tool_calls, xml_tool_calls

Message = Mapping[str, Any]

TOOL_CALLS_MAX = 32  # per reply; further calls are dropped
_TOOLS_PROMPT = """You can call functions. These are there:
<tools>
{tools}
</tools>
To call one, answer with its name and arguments:
<tool_call>
{{"name": "...", "arguments": {{...}}}}
</tool_call>
If no function helps, answer in words."""

TAG, TAG_END = "<tool_call>", "</tool_call>"
_GRANITE_MARKER = "<|tool_call|>"
# These precede untagged calls, and often decode to nothing.
_MARKERS = ("<|python_tag|>", "[TOOL_CALLS]", _GRANITE_MARKER)
_UNTAGGED = re.compile(rf"\s*(?:{'|'.join(map(re.escape, _MARKERS))})?\s*(?=[\[{{])")
_HEAD = re.compile(
    r'\{\s*"name"\s*:\s*("(?:[^"\\]|\\.)*")\s*,\s*"(?:arguments|parameters)"\s*:\s*(?=\{)'
)
_XML_HEAD = re.compile(rf"{xml_tool_calls.FUNCTION}([^>\n]*)(>|\Z)")
_XML_NEXT = re.compile(
    rf"{xml_tool_calls.PARAMETER}([^>\n]+)>(?:\n|(?=.))|{xml_tool_calls.FUNCTION_END}|(?={TAG_END})"
)


@dataclass(frozen=True, slots=True)
class CallFormat:
    """How a model family formats tool calls, with the text before, between and after them.

    Attributes:
        arguments: the JSON key of the arguments.
        several: whether the model can make parallel calls and stop by itself.
        syntax: the syntax of one call.
    """

    before: str
    between: str
    after: str
    arguments: str = "arguments"
    several: bool = True
    syntax: Literal["json", "xml", "harmony", "gemma", "mistral", "pythonic"] = "json"


TAGGED = CallFormat(f"{TAG}\n", f"\n{TAG_END}\n{TAG}\n", f"\n{TAG_END}")  # Hermes, Qwen, SmolLM
PROMPTED = replace(TAGGED, several=False)  # models whose template does not support tools
LISTED = CallFormat("[", ", ", "]")  # earlier Mistral models, Granite 3
BARE = CallFormat("", "; ", "", "parameters")  # Llama 3
XML = replace(TAGGED, syntax="xml")  # Qwen 3.5 and later, Qwen3-Coder
# These use special tokens; their decoders (`channels.py`) convert calls to TAGGED.
HARMONY = CallFormat("", "", "", several=False, syntax="harmony")  # gpt-oss
GEMMA = CallFormat("", "", "", syntax="gemma")  # Gemma 4
MISTRAL = CallFormat("", "", "", syntax="mistral")  # Ministral 3
PYTHONIC = CallFormat("", "", "", syntax="pythonic")  # LFM2


def format_of(template: str) -> CallFormat:
    """Detects the format from a chat template's source."""
    signs = {
        "[ARGS]": MISTRAL,
        "[TOOL_CALLS]": LISTED,
        xml_tool_calls.PARAMETER: XML,
        "<|channel|>": HARMONY,
        "<|tool_call>": GEMMA,
        _GRANITE_MARKER: LISTED,
        "<|tool_list_start|>": PYTHONIC,
        "List of tools: [": PYTHONIC,
    }
    for sign, found in signs.items():
        if sign in template:
            return found
    if TAG not in template and re.search(r"""["']parameters\\?["']\s*:""", template):
        return BARE
    return TAGGED


def with_tools(messages: Sequence[Message], tools: Sequence[Message]) -> Sequence[Message]:
    """Renders tools, calls and results as plain text, for a template without tool support.

    As with Hermes, the system prompt lists the tools and explains how to call them.
    """
    found: list[dict[str, Any]] = []
    for message in messages:
        role, content = message["role"], message.get("content") or ""
        if calls := message.get("tool_calls"):
            made = [_call_json(call["function"]) for call in calls]
            written = TAGGED.before + TAGGED.between.join(made) + TAGGED.after
            content = f"{content}\n{written}".lstrip()
        elif role == "tool":
            role, content = "user", f"<tool_response>\n{content}\n</tool_response>"
            if found and found[-1]["role"] == "user":  # many templates require alternating roles
                found[-1]["content"] += f"\n{content}"
                continue
        found.append({"role": role, "content": content})
    if tools:
        listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
        prompt = _TOOLS_PROMPT.format(tools=listed)
        if found and found[0]["role"] == "system":
            found[0]["content"] += f"\n\n{prompt}"
        else:
            found.insert(0, {"role": "system", "content": prompt})
    return found


def with_calls_in_content(message: Message, call_format: CallFormat) -> Message:
    """For the templates of LFM2 and Granite 3, which list tools but would drop `tool_calls`."""
    texts = [_call_json(call["function"]) for call in message.get("tool_calls") or ()]
    content = message.get("content") or ""
    if not texts or not isinstance(content, str):
        return message
    if call_format == PYTHONIC:
        written = pythonic_tool_calls.written([json.loads(text) for text in texts])
    elif call_format == LISTED:
        written = f"{_GRANITE_MARKER}[{', '.join(texts)}]"
    else:
        return message
    return {**message, "content": content + written}


def _call_json(function: Message) -> str:
    arguments = function.get("arguments") or {}
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    return json.dumps({"name": function["name"], "arguments": arguments}, ensure_ascii=False)


def before_partial(text: str, *markers: str) -> str:
    """Cuts off a text's end if it could be the start of one of these markers."""
    for size in range(min(max(map(len, markers)) - 1, len(text)), 0, -1):
        if any(marker.startswith(text[-size:]) for marker in markers):
            return text[:-size]
    return text


@dataclass(frozen=True, slots=True)
class CallPart:
    """A streamed part of a tool call: first its name, then pieces of its JSON arguments."""

    index: int
    id: str
    name: str = ""
    arguments: str = ""


class CallReader:
    """Splits a streamed reply into text and tool calls.

    Args:
        offered: the parameter schemas by tool name. Untagged JSON counts as a call only if it names
            one of these tools.
        most: the maximum number of calls; further ones are dropped.
    """

    def __init__(
        self, offered: Mapping[str, xml_tool_calls.Schema], most: int = TOOL_CALLS_MAX
    ) -> None:
        self._offered, self._most = offered, most
        self._text, self._ended = "", False  # the text that is not parsed yet
        self._found: list[str | CallPart] = []
        self._calls = 0
        self._steps = self._read()

    def feed(self, text: str) -> list[str | CallPart]:
        """Takes the next piece of the reply; returns the parts that are now known."""
        self._text += text
        return self._resume()

    def finish(self) -> list[str | CallPart]:
        """Returns the remaining parts at the end of the reply."""
        self._ended = True
        return self._resume()

    def _resume(self) -> list[str | CallPart]:
        next(self._steps, None)
        found, self._found = self._found, []
        return [part for part in found if isinstance(part, str) or part.index < self._most]

    # These generators yield when they need more text.

    def _read(self) -> Iterator[None]:
        while not self._ended and _may_be_marker(self._text):
            yield
        if begin := _UNTAGGED.match(self._text):
            yield from self._read_calls(begin.end(), tagged=False)
        while True:
            before, tag, _ = self._text.partition(TAG)
            shown = before.rstrip()
            if tag:
                self._emit_text(len(shown))
                yield from self._read_calls(len(before) - len(shown) + len(tag), tagged=True)
                continue
            if self._ended:
                self._emit_text(len(self._text))
                return
            self._emit_text(len(before_partial(before, TAG).rstrip()))
            yield

    def _read_calls(self, begin: int, *, tagged: bool) -> Iterator[None]:
        """Parses calls from `begin` on. If there is none, the text before `begin` is emitted."""
        called, place = False, begin
        while True:
            while (rest := self._text[place:].lstrip(" \t\r\n,;[]")) != TAG_END:
                incomplete = tagged and not before_partial(rest, TAG_END, xml_tool_calls.FUNCTION)
                if self._ended or (rest and not incomplete):
                    break
                yield
            place = len(self._text) - len(rest)
            xml = tagged and rest.startswith(xml_tool_calls.FUNCTION)
            read_head = self._read_xml_head if xml else self._read_head
            name, arguments, end = yield from read_head(place)
            if not name or not (tagged or name in self._offered):
                if called:
                    self._text = rest.removeprefix(TAG_END) if tagged else rest
                else:
                    self._emit_text(begin)
                return
            called, id = True, os.urandom(5).hex()[:9]
            self._found.append(CallPart(self._calls, id, name, arguments))
            self._text, place = self._text[end:], 0
            if xml:
                yield from self._read_xml_arguments(id, self._offered.get(name, {}))
            elif not arguments:
                yield from self._read_arguments(id)
            self._calls += 1

    def _read_head(self, place: int) -> Generator[None, None, tuple[str, str, int]]:
        """Parses the start of a call at `place`; returns its name, its arguments and the end.

        The arguments are "" and follow, unless the keys come in another order.
        """
        nesting, known = _Nesting(), place
        while self._text.startswith("{", place):
            if head := _HEAD.match(self._text, place):
                return json.loads(head[1]), "", head.end()
            if end := nesting.end(self._text[known:]):
                return *_call(self._text[place : known + end]), known + end
            if self._ended:
                break
            known = len(self._text)
            yield
        return "", "", place

    def _read_arguments(self, id: str) -> Iterator[None]:
        nesting = _Nesting()
        for depth in (0, -1):  # the arguments, then the rest of the call
            while True:
                end = nesting.end(self._text, depth)
                part, self._text = self._text[: end or None], self._text[end:] if end else ""
                if depth == 0:
                    self._add_arguments(id, part)
                if end or self._ended:
                    break
                yield

    def _read_xml_head(self, place: int) -> Generator[None, None, tuple[str, str, int]]:
        """Like `_read_head`, for XML."""
        while (head := _XML_HEAD.match(self._text, place)) and not head[2] and not self._ended:
            yield
        return (head[1].strip(), "", head.end()) if head and head[2] else ("", "", place)

    def _read_xml_arguments(self, id: str, parameters: xml_tool_calls.Schema) -> Iterator[None]:
        """Converts XML parameters to JSON, which stays incomplete if the call is truncated."""
        separator = ""
        self._add_arguments(id, "{")
        while True:
            while not (tag := _XML_NEXT.search(self._text)):
                if self._ended:
                    self._text = ""
                    return
                yield
            self._text = self._text[tag.end() :]
            if not tag[1]:
                self._add_arguments(id, "}")
                return
            self._add_arguments(id, f"{separator}{json.dumps(tag[1], ensure_ascii=False)}: ")
            yield from self._read_xml_value(id, xml_tool_calls.parameter_types(parameters, tag[1]))
            separator = ", "

    def _read_xml_value(self, id: str, types: set[str]) -> Iterator[None]:
        """Converts one value. Strings are streamed, since they can be whole files."""
        end, streams = xml_tool_calls.PARAMETER_END, types == {"string"}
        self._add_arguments(id, '"' if streams else "")
        while end not in self._text:
            if streams:
                known = before_partial(self._text, end, f"\n{end}")
                self._add_arguments(id, json.dumps(known, ensure_ascii=False)[1:-1])
                self._text = self._text[len(known) :]
            if self._ended:
                self._text = ""
                return
            yield
        text, _, self._text = self._text.partition(end)
        value = xml_tool_calls.as_json(text.removesuffix("\n"), types)
        self._add_arguments(id, value[1:] if streams else value)

    def _add_arguments(self, id: str, text: str) -> None:
        if text:
            self._found.append(CallPart(self._calls, id, arguments=text))

    def _emit_text(self, size: int) -> None:
        if size:
            self._found.append(self._text[:size])
            self._text = self._text[size:]


class _Nesting:
    """Tracks the bracket depth of streamed JSON."""

    def __init__(self) -> None:
        self._depth, self._quoted, self._escaped = 0, False, False

    def end(self, text: str, depth: int = 0) -> int:
        """The index after the bracket that brings the depth down to `depth`; 0 if there is none."""
        for place, letter in enumerate(text, 1):
            if self._quoted:
                self._quoted = self._escaped or letter != '"'
                self._escaped = letter == "\\" and not self._escaped
            elif letter == '"':
                self._quoted = True
            elif letter in "{[":
                self._depth += 1
            elif letter in "}]":
                self._depth -= 1
                if self._depth == depth:
                    return place
        return 0


def _may_be_marker(text: str) -> bool:
    """Whether the text could still turn out to be a marker for untagged calls."""
    text = text.strip()
    return any(marker.startswith(text) for marker in _MARKERS)


def _call(text: str) -> tuple[str, str]:
    """The name and arguments of a call as a JSON object; both "" if it is not a call."""
    try:
        given = json.loads(text)
    except (ValueError, RecursionError):
        return "", ""
    arguments = given.get("arguments", given.get("parameters"))
    if not isinstance(given.get("name"), str) or not isinstance(arguments, dict):
        return "", ""
    return given["name"], json.dumps(arguments, ensure_ascii=False)
