"""Converts the messages and tools in training data to what the API gives a chat template. Sans-I/O.

They are translated to OpenAI's form, and then go through the API's own classes, so that a model is
trained on the prompts that it will get.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from p2pnet.errors import UsageError
from p2pnet.language.data.report import SKIPPED, Remark

if TYPE_CHECKING:
    from pydantic import BaseModel

Message = Mapping[str, Any]
_Model = TypeVar("_Model", bound="BaseModel")

NOT_TEXT = Remark(SKIPPED, "the model reads only text, not images, audio or other content")
CALL_ROLE = "function_call"  # ShareGPT's role for a message whose text is a tool call
ROLE_NAMES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "model", "bot", "chatgpt", "ai"), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "function_response"), "tool"),
    **dict.fromkeys((CALL_ROLE, "tool_call"), CALL_ROLE),
}
_UNKNOWN_ROLE = Remark(SKIPPED, "a role is none of system, user, assistant and tool")
_TEXT_PARTS = ("text", "input_text", "output_text", "refusal")
REASONING = ("reasoning_content", "reasoning", "thinking")
FLAGS = ("weight", "label", "train", "training", "loss", "loss_weight")
_FLAG_VALUES = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
_JSON_MESSAGES = re.compile(r'\s*\[\s*\{\s*"role":\s*"(?:system|user|assistant)"')
_PRINTED_MESSAGES = re.compile(r"(?=.*'role': '(?:user|assistant)')\[\{'.*\}\]", re.DOTALL)


class SkippedError(Exception):
    """A record is valid, but is not trained on."""

    def __init__(self, remark: Remark) -> None:
        self.remark = remark


def decoded(value: Any) -> Any:
    """Parses a value that a table holds as JSON text; returns any other unchanged."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def is_null(value: Any) -> bool:
    """Whether a value is null, or NaN, which pandas has for an empty cell."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def flag_of(value: Any) -> bool | None:
    """Reads true or 1, and false or 0, also as text; None for any other value."""
    return _FLAG_VALUES.get(str(value).strip().lower())


def messages_in(key: str, value: Any, *, is_reply: bool) -> Any:
    """Parses a cell that holds a list of messages as JSON text; returns any other value unchanged.

    A reply that is a whole conversation stays text: the model is to write that JSON.

    Raises:
        UsageError: the list is in Python's notation, as pandas writes it to CSV, or is damaged.
    """
    if not isinstance(value, str) or not value.lstrip().startswith("["):
        return value
    if _PRINTED_MESSAGES.fullmatch(value.strip()):
        raise UsageError(f"{key} has messages as Python prints them: save the data as .jsonl")
    if _JSON_MESSAGES.match(value):
        try:
            json.JSONDecoder().raw_decode(value.lstrip())  # a question about it may follow
        except (ValueError, RecursionError) as error:
            raise UsageError(f"{key} has messages that are not valid JSON: {error}") from None
    found = decoded(value)
    first = found[0] if isinstance(found, list) and found else None
    if not isinstance(first, dict) or not first.keys() & {"content", "value", "tool_calls"}:
        return value
    role = ROLE_NAMES.get(str(first.get("role") or first.get("from")).lower())
    return found if role and (not is_reply or role in ("assistant", CALL_ROLE)) else value


def role_of(given: Any) -> str:
    """The role of a message in any format; "" if it is none."""
    message = decoded(given)
    items = message.items() if isinstance(message, dict) else ()
    fields = {key.lower(): value for key, value in items}
    role = ROLE_NAMES.get(str(fields.get("role") or fields.get("from")).strip().lower(), "")
    return "assistant" if role == CALL_ROLE else role


def read_tools(given: Any) -> list[Message]:
    """Reads a list of tools, with or without OpenAI's wrapper. Raises UsageError."""
    from p2pnet.language.text.chat_messages import Tool  # pydantic is slow to import

    tools = decoded(given) or []
    if not isinstance(tools, list):
        raise UsageError(f"tools must be a list, not {repr(given)[:60]}")
    found: list[Message] = []
    for tool in map(decoded, tools):
        if isinstance(tool, dict) and "function" not in tool:
            tool = {"function": {key: value for key, value in tool.items() if key != "type"}}
        if isinstance(tool, dict) and isinstance(function := tool["function"], dict):
            tool = {
                **tool,
                "function": function | {"parameters": decoded(function.get("parameters"))},
            }
        function = _validated(Tool, tool, "a tool").function.for_template()
        found.append({"type": "function", "function": function})
    return found


def read_messages(prompt: Sequence[Any], rest: Sequence[Any]) -> tuple[list[Message], list[int]]:
    """Returns all messages, and the indices of the replies in `rest` that are trained on.

    Raises:
        UsageError: a message is invalid.
        SkippedError: it has content that the model cannot read.
    """
    from p2pnet.language.text import chat_messages  # pydantic is slow to import

    found: list[dict[str, Any]] = []
    trained: list[int] = []
    for place, given in enumerate((*prompt, *rest)):
        message, is_trained = _translated(decoded(given))
        is_trained = is_trained and place >= len(prompt) and message["role"] == "assistant"
        follows_reply = found and found[-1]["role"] == message["role"] == "assistant"
        is_call = message["tool_calls"] and not message["content"]
        if follows_reply and is_call and is_trained == (trained[-1:] == [len(found) - 1]):
            found[-1]["tool_calls"] += message["tool_calls"]  # a model writes them in one turn
            continue
        trained += [len(found)] * is_trained
        found.append(message)
    _link_calls(found)
    messages = [_validated(chat_messages.Message, message, "a message") for message in found]
    return [message.plain() for message in messages], trained


def _translated(given: Any) -> tuple[dict[str, Any], bool]:
    """A message in OpenAI's form, and whether it may be trained on."""
    items = given.items() if isinstance(given, dict) else ()
    fields = {key.lower(): value for key, value in items if not is_null(value)}
    name = fields.get("role") or fields.get("from")
    calls = decoded(fields.get("tool_calls") or fields.get(CALL_ROLE)) or []
    keys = {key.lower() for key, _ in items}
    if not isinstance(name, str) or not (calls or keys & {"content", "value"} or len(keys) == 1):
        raise UsageError(f"a message needs role and content, not {repr(given)[:60]}")
    if (role := ROLE_NAMES.get(name.strip().lower())) is None:
        raise SkippedError(_UNKNOWN_ROLE)
    if any(fields.get(key) for key in ("images", "audio")):
        raise SkippedError(NOT_TEXT)
    content = fields.get("content", fields.get("value", fields.get("refusal", "")))
    if role == CALL_ROLE:
        role, calls, content = "assistant", decoded(content), ""
    elif role == "tool" and not isinstance(content, str) and not is_parts(content):
        content = json.dumps(content, ensure_ascii=False)
    content, reasoning = _content(content)
    message = {
        "role": role,
        "content": content,
        "reasoning_content": next(filter(None, map(fields.get, REASONING)), reasoning),
        "tool_calls": list(map(_call, calls if isinstance(calls, list) else [calls])),
        **{key: fields[key] for key in ("name", "tool_call_id") if key in fields},
    }
    flags = {key: flag_of(fields[key]) for key in FLAGS if key in fields}
    if flags.get("weight", True) is None:
        raise UsageError(f"a message's weight must be 0 or 1, not {repr(fields['weight'])[:60]}")
    return message, False not in flags.values() and not is_rated_down(fields)


def is_rated_down(message: Message) -> bool:
    """Whether it has a thumbs down in Open WebUI."""
    annotation = decoded(message.get("annotation"))
    return isinstance(annotation, dict) and annotation.get("rating") in (-1, "-1")


def is_parts(content: Any) -> bool:
    """Whether a message's content is a list of typed parts."""
    return isinstance(content, list) and bool(content) and all(
        isinstance(part, dict) and "type" in part for part in content
    )  # fmt: skip


def _content(given: Any) -> tuple[str, str]:
    """A message's text, and the reasoning among its parts."""
    if isinstance(given, str) or given == []:
        return given or "", ""
    if not is_parts(given):
        raise UsageError(f"content must be text or a list of parts, not {repr(given)[:60]}")
    texts: list[str] = []
    reasoning: list[str] = []
    for part in given:
        if (kind := part["type"]) not in (*_TEXT_PARTS, *REASONING):
            raise SkippedError(NOT_TEXT)
        text = next((part[key] for key in ("text", kind) if part.get(key) is not None), None)
        if not isinstance(text, str):
            raise UsageError(f"a part of a message needs text, not {repr(part)[:60]}")
        (texts if kind in _TEXT_PARTS else reasoning).append(text)
    return "".join(texts), "".join(reasoning)


def _call(given: Any) -> dict[str, Any]:
    given = decoded(given)
    function = decoded(given.get("function", given)) if isinstance(given, dict) else None
    if not isinstance(function, dict) or not function.get("name"):
        raise UsageError(f"a tool call needs name and arguments, not {repr(given)[:60]}")
    arguments = decoded(function.get("arguments") or function.get("parameters") or {})
    if not isinstance(arguments, dict):  # the API would guess what was meant
        raise UsageError(f"a call's arguments must be a JSON object, not {repr(arguments)[:60]}")
    function = {"name": function["name"], "arguments": arguments}
    return {"id": str(given.get("id") or ""), "function": function}


def _link_calls(messages: Sequence[dict[str, Any]]) -> None:
    """Gives ids to calls and results that have none, in order. Templates match them by id."""
    unanswered: list[str] = []
    for place, message in enumerate(messages):
        if message["role"] == "tool":
            given = message.get("tool_call_id") or (unanswered[0] if unanswered else "")
            message["tool_call_id"] = str(given)
            unanswered = [id for id in unanswered if id != str(given)]
            continue
        for number, call in enumerate(message["tool_calls"]):
            call["id"] = call["id"] or f"call {place}.{number}"
        unanswered = [call["id"] for call in message["tool_calls"]]


def _validated(model: type[_Model], given: Any, what: str) -> _Model:
    from pydantic import ValidationError

    try:
        return model.model_validate(given)
    except ValidationError as error:
        first = error.errors()[0]
    raise UsageError(f"{what} is invalid: {'.'.join(map(str, first['loc']))}: {first['msg']}")
