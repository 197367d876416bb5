"""Chat templates: programs in jinja that write a conversation as its model was trained to read it.

They come with the models, from strangers, so they run in a sandbox. What they find there is what
transformers gives them.
"""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from jinja2 import Environment, TemplateError, meta, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from p2pnet.errors import SpecError, UsageError
from p2pnet.features.language.text.roles import (
    CALL,
    PROBE_TOOL,
    TWO_CALLS,
    Order,
    probe,
    rearranged,
)
from p2pnet.features.language.text.tool_calls import TOLD, format_of

Message = Mapping[str, Any]

DEFAULT, TOOL_USE = "default", "tool_use"
_BEGIN, _END = "\ufdd0", "\ufdd1"  # no characters of any text
_MARKED = re.compile(f"{_BEGIN}(.*?){_END}", re.DOTALL)
_CUT = "\ufdd2"  # where a message that is continued ends
_QUESTION = ({"role": "user", "content": "question"},)
_ANSWER = "answer"  # stands for what a model says


class Template:
    """One chat template.

    Args:
        words: the model's special tokens, such as `bos_token`, which templates know by these names.

    Raises:
        SpecError: it cannot be read.
    """

    def __init__(self, source: str, words: Mapping[str, str]) -> None:
        self._words = words
        self._orders: dict[Order, bool] = {}
        try:
            self._program = _SANDBOX.from_string(source)
            self._variables = meta.find_undeclared_variables(_SANDBOX.parse(source))
            self.takes_tools = "tools" in self._variables
            self.calls = format_of(source) if self.takes_tools else TOLD
        except Exception as error:  # a stranger's program
            raise SpecError(f"the chat template cannot be used: {error}") from None

    def write(
        self,
        messages: Sequence[Message],
        tools: Sequence[Message] = (),
        settings: Mapping[str, Any] = {},
        *,
        asks: bool = True,
    ) -> str:
        """A conversation as text, rearranged if need be; `asks`: the model is to answer.

        Args:
            settings: what this template knows besides, such as `enable_thinking`.

        Raises:
            UsageError: the template refuses the conversation.
        """
        if tools and self._needs_whole_tools:
            tools = [_whole(tool) for tool in tools]
        return self._render(rearranged(messages, self._renders), tools, settings, asks=asks)

    def write_unfinished(
        self, messages: Sequence[Message], tools: Sequence[Message], settings: Mapping[str, Any]
    ) -> str:
        """As `write`, but the text ends inside the last message, which the model is to continue."""
        last = {**messages[-1], "content": messages[-1]["content"] + _CUT}
        text = self.write([*messages[:-1], last], tools, settings, asks=False)
        if _CUT not in text:
            raise UsageError("the model's template cannot continue this message: leave it out")
        return text.rpartition(_CUT)[0]

    def accepts(self, name: str, value: Any) -> bool:
        """Whether the template reads this setting, and does not refuse this value."""
        return name in self._variables and self._try(_QUESTION, (), {name: value}) is not None

    def _renders(self, order: Order) -> bool:
        """See `rearranged`."""
        if order not in self._orders:
            messages, words = probe(order)
            tools = [PROBE_TOOL] if CALL in order or TWO_CALLS in order else []
            text = self._try(messages, tools, {}) or ""
            self._orders[order] = all(word in text for word in words)
        return self._orders[order]

    @cached_property
    def _needs_whole_tools(self) -> bool:
        bare = {"type": "function", "function": {"name": "probe"}}
        return self._try(_QUESTION, [bare], {}) is None

    def _try(
        self, messages: Sequence[Message], tools: Sequence[Message], settings: Mapping[str, Any]
    ) -> str | None:
        try:
            return self._render(messages, tools, settings, asks=True)
        except UsageError:
            return None

    def _render(
        self,
        messages: Sequence[Message],
        tools: Sequence[Message],
        settings: Mapping[str, Any],
        *,
        asks: bool,
    ) -> str:
        try:
            given = {"messages": messages, "tools": list(tools) or None, "documents": None}
            return self._program.render(
                {**settings, **self._words, **given, "add_generation_prompt": asks}
            )
        except Exception as error:  # a stranger's program
            raise UsageError(f"the model cannot take this conversation: {error}") from None

    @cached_property
    def behind_answers(self) -> str:
        """What follows an answer that is complete; "" if the template does not say."""
        talk = [*_QUESTION, {"role": "assistant", "content": _ANSWER}]
        try:
            _, found, rest = self.write(talk, asks=False).rpartition(_ANSWER)
        except UsageError:
            return ""
        return rest.lstrip() if found else ""


def _whole(tool: Message) -> Message:
    """A tool with the fields that are optional for clients, but not for all templates."""
    if not isinstance(function := tool.get("function"), Mapping):
        return tool
    empty = {"description": "", "parameters": {"type": "object", "properties": {}}}
    missing = {key: value for key, value in empty.items() if not function.get(key)}
    return {**tool, "function": {**function, **missing}}


def marked(value: Any, words: re.Pattern[str]) -> Any:
    """What somebody says, with marks around special words, which are text there."""
    if isinstance(value, str):
        return words.sub(f"{_BEGIN}\\g<0>{_END}", value.replace(_BEGIN, "").replace(_END, ""))
    if isinstance(value, Mapping):
        return {key: marked(it, words) for key, it in value.items()}
    return [marked(it, words) for it in value] if isinstance(value, list | tuple) else value


def parts_of(text: str) -> list[str]:
    """Divides a text at its marks: the second part was marked, the fourth, and so on."""
    return _MARKED.split(text)


def templates_of(given: Any, words: Mapping[str, str]) -> dict[str, Template]:
    """The templates of a model by name, from one or several as its files have them.

    Raises:
        SpecError: one cannot be read, or none is the default.
    """
    if isinstance(given, str):
        given = {DEFAULT: given}
    elif isinstance(given, list):
        given = {it.get("name"): it.get("template") for it in given if isinstance(it, dict)}
    if not given:
        return {}
    if not isinstance(given, dict) or not isinstance(given.get(DEFAULT), str):
        raise SpecError("the model has chat templates, but none that is named default")
    return {name: Template(it, words) for name, it in given.items() if isinstance(it, str)}


class _Generation(Extension):
    """`{% generation %}` marks what the model said, for training on nothing else."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.Scope(body, lineno=line)


def _refuse(message: str) -> None:
    raise TemplateError(message)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    return json.dumps(
        value,
        ensure_ascii=ensure_ascii,
        indent=indent,
        separators=separators,
        sort_keys=sort_keys,
    )


def _sandbox() -> ImmutableSandboxedEnvironment:
    made = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, loopcontrols]
    )
    made.filters["tojson"] = _to_json
    made.globals["raise_exception"] = _refuse
    made.globals["strftime_now"] = lambda form: datetime.datetime.now().strftime(form)
    return made


_SANDBOX = _sandbox()
