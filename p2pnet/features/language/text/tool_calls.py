"""How models call tools: the formats that their templates teach, read while an answer is written.

What stands in a call's place and is none stays in the answer.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal

from p2pnet.features.language.text import xml_tool_calls

Message = Mapping[str, Any]

CALLS_MAX = 32  # in one answer; later ones are not made
_TAUGHT = """You can call functions. These are there:
<tools>
{tools}
</tools>
To call one, answer with its name and arguments:
<tool_call>
{{"name": "...", "arguments": {{...}}}}
</tool_call>
If no function helps, answer in words."""

TAG, TAG_END = "<tool_call>", "</tool_call>"
_MARKS = ("<|python_tag|>", "[TOOL_CALLS]")  # before calls without tags; often no text at all
_ALONE = re.compile(r"\s*(?:<\|python_tag\|>|\[TOOL_CALLS\])?\s*(?=[\[{])")
_HEAD = re.compile(
    r'\{\s*"name"\s*:\s*("(?:[^"\\]|\\.)*")\s*,\s*"(?:arguments|parameters)"\s*:\s*(?=\{)'
)
_XML_HEAD = re.compile(rf"{xml_tool_calls.FUNCTION}([^>\n]*)(>|\Z)")
_XML_NEXT = re.compile(
    rf"{xml_tool_calls.PARAMETER}([^>\n]+)>(?:\n|(?=.))|{xml_tool_calls.FUNCTION_END}|(?={TAG_END})"
)


@dataclass(frozen=True, slots=True)
class CallFormat:
    """How one family of models writes calls, and what stands around them.

    Attributes:
        arguments: the key that has them.
        several: the model knows when it has called enough.
        syntax: of one call.
    """

    before: str
    between: str
    after: str
    arguments: str = "arguments"
    several: bool = True
    syntax: Literal["json", "xml", "harmony", "gemma"] = "json"


TAGGED = CallFormat(f"{TAG}\n", f"\n{TAG_END}\n{TAG}\n", f"\n{TAG_END}")  # Hermes, Qwen, SmolLM
TOLD = replace(TAGGED, several=False)  # models whose template has no place for tools
LISTED = CallFormat("[", ", ", "]")  # Mistral
BARE = CallFormat("", "; ", "", "parameters")  # Llama 3
XML = replace(TAGGED, syntax="xml")  # Qwen 3.5 and later, Qwen3-Coder
# These two use special tokens; their decoders (`channels.py`) turn calls into tagged ones.
HARMONY = CallFormat("", "", "", several=False, syntax="harmony")  # gpt-oss
GEMMA = CallFormat("", "", "", syntax="gemma")  # Gemma 4


def format_of(template: str) -> CallFormat:
    """The format that a chat template teaches."""
    signs = {
        "[TOOL_CALLS]": LISTED, xml_tool_calls.PARAMETER: XML, "<|channel|>": HARMONY,
        "<|tool_call>": GEMMA,
    }  # fmt: skip
    for sign, found in signs.items():
        if sign in template:
            return found
    if TAG not in template and re.search(r"""["']parameters\\?["']\s*:""", template):
        return BARE
    return TAGGED


def with_tools(messages: Sequence[Message], tools: Sequence[Message]) -> Sequence[Message]:
    """A conversation in which tools are texts, for a template that has no place for them.

    As with Hermes, the system says what there is and how to call it.
    """
    found: list[dict[str, Any]] = []
    for it in messages:
        role, content = it["role"], it.get("content") or ""
        if calls := it.get("tool_calls"):
            made = [json.dumps(_called(call["function"]), ensure_ascii=False) for call in calls]
            written = TAGGED.before + TAGGED.between.join(made) + TAGGED.after
            content = f"{content}\n{written}".lstrip()
        elif role == "tool":
            role, content = "user", f"<tool_response>\n{content}\n</tool_response>"
            if found and found[-1]["role"] == "user":  # in many templates both take turns
                found[-1]["content"] += f"\n{content}"
                continue
        found.append({"role": role, "content": content})
    if tools:
        listed = "\n".join(json.dumps(it["function"], ensure_ascii=False) for it in tools)
        taught = _TAUGHT.format(tools=listed)
        if found and found[0]["role"] == "system":
            found[0]["content"] += f"\n\n{taught}"
        else:
            found.insert(0, {"role": "system", "content": taught})
    return found


def _called(function: Message) -> dict[str, Any]:
    arguments = function.get("arguments") or {}
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    return {"name": function["name"], "arguments": arguments}


def before_partial(text: str, *marks: str) -> str:
    """A text without an end that may turn out to be the beginning of one of these marks."""
    for size in range(min(max(map(len, marks)) - 1, len(text)), 0, -1):
        if any(mark.startswith(text[-size:]) for mark in marks):
            return text[:-size]
    return text


@dataclass(frozen=True, slots=True)
class CallPart:
    """A part of a call: its name comes first and once, then its arguments, as JSON."""

    index: int
    id: str
    name: str = ""
    arguments: str = ""


class CallReader:
    """Divides an answer into texts and calls while it is written.

    Args:
        offered: the schemas of the tools' parameters, by the tools' names. Without tags, only what
            calls one of them is a call.
        most: further calls are left out.
    """

    def __init__(self, offered: Mapping[str, xml_tool_calls.Schema], most: int = CALLS_MAX) -> None:
        self._offered, self._most = offered, most
        self._text, self._ended = "", False  # what is not understood yet
        self._found: list[str | CallPart] = []
        self._calls = 0
        self._steps = self._read()

    def feed(self, text: str) -> list[str | CallPart]:
        """What the answer's next piece completes."""
        self._text += text
        return self._go_on()

    def finish(self) -> list[str | CallPart]:
        """The rest: the answer has ended."""
        self._ended = True
        return self._go_on()

    def _go_on(self) -> list[str | CallPart]:
        next(self._steps, None)
        found, self._found = self._found, []
        return [it for it in found if isinstance(it, str) or it.index < self._most]

    # These generators wait for more text where they yield.

    def _read(self) -> Iterator[None]:
        while not self._ended and _may_begin_with_mark(self._text):
            yield
        if begin := _ALONE.match(self._text):
            yield from self._read_calls(begin.end(), tagged=False)
        while True:
            before, tag, _ = self._text.partition(TAG)
            shown = before.rstrip()
            if tag:
                self._show(len(shown))
                yield from self._read_calls(len(before) - len(shown) + len(tag), tagged=True)
                continue
            if self._ended:
                self._show(len(self._text))
                return
            self._show(len(before_partial(before, TAG).rstrip()))
            yield

    def _read_calls(self, begin: int, *, tagged: bool) -> Iterator[None]:
        """Reads calls from `begin` on. If there is none, what stands before it is text."""
        called, place = False, begin
        while True:
            while (rest := self._text[place:].lstrip(" \t\r\n,;[]")) != TAG_END:
                incomplete = tagged and not before_partial(rest, TAG_END, xml_tool_calls.FUNCTION)
                if self._ended or (rest and not incomplete):
                    break
                yield
            place = len(self._text) - len(rest)
            xml = tagged and rest.startswith(xml_tool_calls.FUNCTION)
            name, arguments, end = yield from (self._read_xml_head if xml else self._read_head)(
                place
            )
            if not name or not (tagged or name in self._offered):
                if called:
                    self._text = rest.removeprefix(TAG_END) if tagged else rest
                else:
                    self._show(begin)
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
        """The name of a call that begins at `place`, and where that ends.

        The arguments follow, unless the keys have another order: then they are there, too.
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
        """As `_read_head`."""
        while (head := _XML_HEAD.match(self._text, place)) and not head[2] and not self._ended:
            yield
        return (head[1].strip(), "", head.end()) if head and head[2] else ("", "", place)

    def _read_xml_arguments(self, id: str, parameters: xml_tool_calls.Schema) -> Iterator[None]:
        """Turns parameters into JSON, which stays incomplete if the call is cut off."""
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
        """Strings, which can be whole files, are passed on while they are written."""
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

    def _show(self, size: int) -> None:
        if size:
            self._found.append(self._text[:size])
            self._text = self._text[size:]


class _Nesting:
    """Follows JSON, piece by piece."""

    def __init__(self) -> None:
        self._depth, self._quoted, self._escaped = 0, False, False

    def end(self, text: str, depth: int = 0) -> int:
        """The place after the bracket with which only `depth` are open; 0: it is not there."""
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


def _may_begin_with_mark(text: str) -> bool:
    """Whether what follows may still make the text one that consists of calls."""
    text = text.strip()
    return any(it.startswith(text) or text == it for it in _MARKS)


def _call(text: str) -> tuple[str, str]:
    """The name and arguments of an object that is a call; "" for others."""
    try:
        given = json.loads(text)
    except (ValueError, RecursionError):
        return "", ""
    arguments = given.get("arguments", given.get("parameters"))
    if not isinstance(given.get("name"), str) or not isinstance(arguments, dict):
        return "", ""
    return given["name"], json.dumps(arguments, ensure_ascii=False)
