"""The messages of OpenAI's /v1/chat/completions, into which the other protocols are translated."""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Annotated, Any, Literal

from pydantic import AliasChoices, ConfigDict, Field
from pydantic_core import from_json

from p2pnet.errors import UsageError
from p2pnet.language.text.request_model import RequestModel

_ID = re.compile(r"[a-zA-Z0-9]{9}")  # the only ids that Mistral's templates accept


class _Function(RequestModel):
    name: str
    arguments: str | dict[str, Any] = ""


class _Call(RequestModel):
    unsupported = {"custom": []}

    id: str = ""
    function: _Function


class ContentPart(RequestModel):
    """A part of a message's content; only text and refusals are supported."""

    type: str
    text: str = ""
    refusal: str = ""


class Message(RequestModel):
    """A message in a conversation."""

    unsupported = {"audio": [], "function_call": []}

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: str | list[ContentPart] = ""
    refusal: str = ""
    name: str = ""
    tool_calls: list[_Call] = []
    tool_call_id: str = ""
    reasoning_content: Annotated[
        Any, Field(validation_alias=AliasChoices("reasoning_content", "reasoning"))
    ] = ""

    def plain(self) -> dict[str, Any]:
        """The message for a chat template. Raises UsageError for images and audio."""
        content = self.content or self.refusal
        if not isinstance(content, str):
            other = (part.type for part in content if part.type not in ("text", "refusal"))
            if kind := next(other, None):
                raise UsageError(f"the model reads only text, not {kind}")
            content = "".join(part.text or part.refusal for part in content)
        role = "system" if self.role == "developer" else self.role
        found: dict[str, Any] = {"role": role, "content": content}
        if self.name:
            found["name"] = self.name
        if self.reasoning_content and isinstance(self.reasoning_content, str):
            found["reasoning_content"] = self.reasoning_content
        if self.tool_call_id:
            found["tool_call_id"] = _call_id(self.tool_call_id)
        if self.tool_calls:
            found["tool_calls"] = [_plain_call(call) for call in self.tool_calls]
        return found


def tool_output(parts: Iterable[tuple[str, str | None]], unused: list[str]) -> str:
    """The text of a tool result, from each part's type and text (None if it is not text).

    An agent cannot retract an image that a tool has returned, so a refusal would end its session.
    """
    lines = []
    for kind, text in parts:
        if text is None:
            unused.append(f"{kind} in a tool's result")
        lines.append(f"[{kind} omitted: the model reads only text]" if text is None else text)
    return "\n".join(lines)


def parsed_arguments(text: str) -> dict[str, Any]:
    """Parses a call's arguments to an object, as far as possible if they are truncated."""
    try:
        found = from_json(text.encode(errors="replace") or b"{}", allow_partial="trailing-strings")
    except ValueError:
        found = text
    return found if isinstance(found, dict) else {"arguments": found}


def _plain_call(call: _Call) -> dict[str, Any]:
    given = call.function.arguments
    arguments = parsed_arguments(given) if isinstance(given, str) else given  # for templates
    function = {"name": call.function.name, "arguments": arguments}
    return {"id": _call_id(call.id), "type": "function", "function": function}


def _call_id(given: str) -> str:
    """Maps a call id deterministically to one that every template accepts."""
    return given if _ID.fullmatch(given) else sha256(given.encode(errors="replace")).hexdigest()[:9]


class ToolFunction(RequestModel):
    """The name and the parameters of a `Tool`."""

    model_config = ConfigDict(extra="allow")  # other fields go to the template

    name: str
    strict: bool = False
    description: str = ""
    parameters: dict[str, Any] = {}

    def for_template(self) -> dict[str, Any]:
        """The fields that were given."""
        return self.model_dump(exclude={"strict"}, exclude_unset=True)


class Tool(RequestModel):
    """A function that the model may call."""

    type: Literal["function"] = "function"
    function: ToolFunction
