"""Chat templates: Jinja programs that render a conversation in a model's training format.

They come with models and are untrusted, so they run in a sandbox. It offers the same variables and
functions as transformers.
"""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from jinja2 import Environment, TemplateError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser

from p2pnet.base.text import printable
from p2pnet.errors import SpecError, UsageError
from p2pnet.language.text import channels, roles
from p2pnet.language.text.roles import Message, Order
from p2pnet.language.text.template_sandbox import Sandbox, TemplateLimitError
from p2pnet.language.text.tool_calls import PROMPTED, format_of, with_calls_in_content

Messages = Sequence[Message]
Settings = Mapping[str, Any]  # template variables
DEFAULT, TOOL_USE = "default", "tool_use"
_BEGIN, _END = "\ufdd0", "\ufdd1"  # Unicode noncharacters
_MARKED = re.compile(f"{_BEGIN}(.*?){_END}", re.DOTALL)
_CUT = "\ufdd2"  # marks the end of a message to continue
_QUESTION = ({"role": "user", "content": "question"},)
_ANSWER = "answer"  # a placeholder reply for probing
_REASON_CHARS_MAX = 500


class Template:
    """One chat template.

    Args:
        special: the model's special tokens by template variable, such as `bos_token`.

    Raises:
        SpecError: the template is invalid.
    """

    def __init__(self, source: str, special: Mapping[str, str]) -> None:
        self._special = special
        self._writes_calls = "tool_calls" in source
        self._reasons_like_mistral = channels.MISTRAL_THINK in source
        self._orders: dict[Order, bool] = {}
        try:
            self._program, self._variables = _SANDBOX.load(source)
            self.takes_tools = "tools" in self._variables
            self.calls = format_of(source) if self.takes_tools else PROMPTED
        except Exception as error:  # untrusted code can raise anything
            raise SpecError(f"the chat template cannot be used: {_reason(error)}") from None

    def write(
        self,
        messages: Messages,
        tools: Messages = (),
        settings: Mapping[str, Any] = {},
        *,
        prompt: bool = True,
    ) -> str:
        """Renders a conversation, first rearranging its roles if the template needs that.

        Args:
            settings: additional template variables, such as `enable_thinking`.
            prompt: end with the header of the assistant's reply.

        Raises:
            UsageError: the template rejects the conversation.
        """
        if tools and self._needs_complete_tools:
            tools = [_complete_tool(tool) for tool in tools]
        messages = roles.rearranged(messages, self._renders)
        return self._render(messages, tools, {**settings, "add_generation_prompt": prompt})

    def write_unfinished(self, messages: Messages, tools: Messages, settings: Settings) -> str:
        """Like `write`, but ends inside the last message, which the model is to continue."""
        last = {**messages[-1], "content": messages[-1]["content"] + _CUT}
        text = self.write([*messages[:-1], last], tools, settings, prompt=False)
        if _CUT not in text:
            raise UsageError("the model's template cannot continue this message: leave it out")
        return text.rpartition(_CUT)[0]

    def accepts(self, name: str, value: Any) -> bool:
        """Whether the template reads this variable and accepts this value."""
        return name in self._variables and self._try(_QUESTION, (), {name: value}) is not None

    def _renders(self, order: Order) -> bool:
        """Whether all messages of a conversation with these roles appear in the output."""
        if order not in self._orders:
            messages, words = roles.probe(order)
            tools = [roles.PROBE_TOOL] if roles.CALL in order or roles.TWO_CALLS in order else []
            text = self._try(messages, tools, {}) or ""
            self._orders[order] = all(word in text for word in words)
        return self._orders[order]

    @cached_property
    def _needs_complete_tools(self) -> bool:
        bare = {"type": "function", "function": {"name": "probe"}}
        return self._try(_QUESTION, [bare], {}) is None

    def _try(self, messages: Messages, tools: Messages, settings: Settings) -> str | None:
        try:
            return self._render(messages, tools, {**settings, "add_generation_prompt": True})
        except TemplateLimitError:
            raise
        except UsageError:
            return None

    def _render(self, messages: Messages, tools: Messages, settings: Settings) -> str:
        try:
            if self._reasons_like_mistral:
                messages = [channels.with_mistral_reasoning(message) for message in messages]
            if not self._writes_calls:
                messages = [with_calls_in_content(message, self.calls) for message in messages]
            given = {"messages": messages, "tools": list(tools) or None}
            variables = {"documents": None, **settings, **self._special, **given}
            return _SANDBOX.render(self._program, variables)
        except TemplateLimitError:
            raise
        except Exception as error:  # untrusted code can raise anything
            raise UsageError(
                f"the model's chat template rejects this conversation: {_reason(error)}"
            ) from None

    @cached_property
    def reply_suffix(self) -> str:
        """The text that the template puts after a complete reply; "" if unknown."""
        conversation = [*_QUESTION, {"role": "assistant", "content": _ANSWER}]
        try:
            _, found, rest = self.write(conversation, prompt=False).rpartition(_ANSWER)
        except TemplateLimitError:
            raise
        except UsageError:
            return ""
        return rest.lstrip() if found else ""


def _reason(error: Exception) -> str:
    """An error's message, which the template may have chosen."""
    return printable(str(error)[:_REASON_CHARS_MAX])


def _complete_tool(tool: Message) -> Message:
    """Fills in a tool's fields that are optional in the API but that some templates require."""
    if not isinstance(function := tool.get("function"), Mapping):
        return tool
    empty = {"description": "", "parameters": {"type": "object", "properties": {}}}
    missing = {key: value for key, value in empty.items() if not function.get(key)}
    return {**tool, "function": {**function, **missing}}


def marked(value: Any, special: re.Pattern[str]) -> Any:
    """Marks special tokens in untrusted content, so that they are tokenized as plain text."""
    if isinstance(value, str):
        return special.sub(f"{_BEGIN}\\g<0>{_END}", value.replace(_BEGIN, "").replace(_END, ""))
    if isinstance(value, Mapping):
        return {key: marked(item, special) for key, item in value.items()}
    return [marked(item, special) for item in value] if isinstance(value, list | tuple) else value


def parts_of(text: str) -> list[str]:
    """Splits a text at its marks; the parts at odd indices were marked."""
    return _MARKED.split(text)


def templates_of(given: Any, special: Mapping[str, str]) -> dict[str, Template]:
    """A model's templates by name, from a string or list as in tokenizer_config.json.

    Raises:
        SpecError: one is invalid, or there is no default.
    """
    if isinstance(given, str):
        given = {DEFAULT: given}
    elif isinstance(given, list):
        given = {
            entry.get("name"): entry.get("template") for entry in given if isinstance(entry, dict)
        }
    if not given:
        return {}
    if not isinstance(given, dict) or not isinstance(given.get(DEFAULT), str):
        raise SpecError("the model has chat templates, but none that is named default")
    return {
        name: Template(source, special) for name, source in given.items() if isinstance(source, str)
    }


class _Generation(Extension):
    """Accepts `{% generation %}`, with which templates mark assistant text for loss masking."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.Scope(body, lineno=line)


def _refuse(message: str) -> None:
    raise TemplateError(message)


def strftime_now(pattern: str, /) -> str:
    """The local time, for templates."""
    return datetime.datetime.now().strftime(pattern)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    return json.dumps(
        value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )


_SANDBOX = Sandbox(
    _to_json, trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, loopcontrols]
)
_SANDBOX.globals["raise_exception"] = _refuse
_SANDBOX.globals["strftime_now"] = strftime_now
