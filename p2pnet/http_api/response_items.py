"""The tools and input items of OpenAI's /v1/responses, translated for /v1/chat/completions."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.language.text.chat_messages import ContentPart, tool_output
from p2pnet.language.text.request_model import RequestModel

CUSTOM_INPUT = "input"  # a custom tool is offered as a function with this one parameter
_CUSTOM_PARAMETERS = {
    "type": "object",
    "properties": {CUSTOM_INPUT: {"type": "string", "description": "The tool's input, as text."}},
    "required": [CUSTOM_INPUT],
    "additionalProperties": False,
}
_CALLS = ("function_call", "custom_tool_call")
_OUTPUTS = ("function_call_output", "custom_tool_call_output")
_TOOL_LISTS = ("additional_tools", "tool_search_output")
_BUILT_IN = ("_call", "_call_output", "_list_tools")  # suffixes of built-in tools' item types
_TEXTS = ("input_text", "output_text", "text")


class Tool(RequestModel):
    """A tool of any type; only functions and custom tools, also in a namespace, are offered."""

    type: str
    name: str = ""
    description: str = ""
    parameters: dict[str, Any] | None = None
    strict: bool = False
    format: dict[str, Any] = {}
    tools: list[Tool] = []
    namespace: str = ""

    @property
    def function_name(self) -> str:
        """The name that the model sees, including the namespace."""
        return _qualified(self.namespace, self.name)

    def function(self) -> dict[str, Any]:
        """The tool in the format of /v1/chat/completions."""
        description, parameters = self.description, self.parameters
        if self.type == "custom":
            parameters = _CUSTOM_PARAMETERS
            if grammar := self.format.get("definition"):
                description += (
                    f"\nThe input has this {self.format.get('syntax')} grammar:\n{grammar}"
                )
        function = {
            "name": self.function_name or None, "description": description or None,
            "parameters": parameters, "strict": self.strict,
        }  # fmt: skip
        return {"type": "function", "function": function}


class Item(RequestModel):
    """An input item of any type."""

    type: str = "message"
    role: str | None = None
    content: str | list[ContentPart] = ""
    summary: list[ContentPart] = []
    call_id: str = ""
    name: str = ""
    namespace: str = ""
    arguments: Any = ""
    input: str = ""
    output: Any = ""
    tools: list[dict[str, Any]] = []

    @property
    def added_tools(self) -> list[dict[str, Any]]:
        """The tools that this item makes available."""
        return self.tools if self.type in _TOOL_LISTS else []


class _Output(RequestModel):
    output: str | list[ContentPart]


def flattened(tools: Sequence[Tool], namespace: str = "") -> Iterator[Tool]:
    """The tools, with each namespace replaced by its tools."""
    for tool in tools:
        if tool.type == "namespace":
            yield from flattened(tool.tools, tool.name)
        else:
            yield tool.model_copy(update={"namespace": namespace}) if namespace else tool


def messages_of(items: Sequence[Item], unused: list[str]) -> list[dict[str, Any]]:
    """The items as messages; the reasoning, text and calls of one response make one message."""
    messages: list[dict[str, Any]] = []
    reasoning = ""
    for item in items:
        if item.type == "reasoning":
            reasoning += _reasoning(item)
            continue
        if item.type == "message":
            content = item.content if isinstance(item.content, str) else _parts(item.content)
            messages.append({"role": item.role, "content": content})
        elif item.type in _CALLS:
            if not messages or messages[-1]["role"] != "assistant":
                messages.append({"role": "assistant"})
            messages[-1].setdefault("tool_calls", []).append(_call(item))
        elif item.type in _OUTPUTS:
            output = _output(item, unused)
            messages.append({"role": "tool", "tool_call_id": item.call_id, "content": output})
        elif item.type.endswith(_BUILT_IN):
            unused.append(f"earlier {item.type}")
        elif item.type not in _TOOL_LISTS:
            raise UsageError(f"input: an item of the type {item.type} is not supported")
        if reasoning and messages and messages[-1]["role"] == "assistant":
            messages[-1]["reasoning_content"] = reasoning
        reasoning = ""
    return messages


def _qualified(namespace: str, name: str) -> str:
    return f"{namespace.rstrip('_')}__{name}" if namespace else name


def _reasoning(item: Item) -> str:
    parts = item.content or item.summary
    return parts if isinstance(parts, str) else "\n".join(part.text for part in parts)


def _parts(parts: Sequence[ContentPart]) -> list[dict[str, Any]]:
    return [part.model_dump() | ({"type": "text"} if part.type in _TEXTS else {}) for part in parts]


def _call(item: Item) -> dict[str, Any]:
    custom = item.type == "custom_tool_call"
    arguments = json.dumps({CUSTOM_INPUT: item.input}) if custom else item.arguments
    function = {"name": _qualified(item.namespace, item.name) or None, "arguments": arguments}
    return {"id": item.call_id, "type": "function", "function": function}


def _output(item: Item, unused: list[str]) -> str:
    output = _Output.model_validate({"output": item.output}).output
    if isinstance(output, str):
        return output
    texts = ((part.type, part.text if part.type in _TEXTS else None) for part in output)
    return tool_output(texts, unused)
