"""Rearranges a conversation into an order of roles that its chat template can render. Sans-I/O.

Templates raise an error for some orders, and silently drop messages of others. Neither is declared,
so each template is probed with a tiny conversation in the order in question.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Any

Message = Mapping[str, Any]
Order = tuple[str, ...]

CALL, TWO_CALLS = "call", "two calls"  # roles for assistant messages with tool calls
PROBE_TOOL: Message = {
    "type": "function",
    "function": {
        "name": "probe",
        "description": "A tool.",
        "parameters": {
            "type": "object",
            "properties": {"text": {"type": "string", "description": "A text."}},
        },
    },
}


def probe(order: Order) -> tuple[list[Message], list[str]]:
    """A conversation with these roles, and the words that its rendering must contain."""
    messages: list[Message] = []
    words: list[str] = []
    unanswered: list[str] = []

    def word() -> str:
        words.append(f"probe{len(words):04}")  # also a call id that Mistral's templates accept
        return words[-1]

    for role in order:
        if role in (CALL, TWO_CALLS):
            unanswered = [word() for _ in range(1 if role == CALL else 2)]
            calls = [_probe_call(id) for id in unanswered]
            words[-len(calls) :] = [f"{text}x" for text in unanswered]
            messages.append({"role": "assistant", "content": "", "tool_calls": calls})
        elif role == "tool":
            messages.append({"role": role, "content": word(), "tool_call_id": unanswered.pop(0)})
        else:
            messages.append({"role": role, "content": word()})
    return messages, words


def _probe_call(id: str) -> Message:
    function = {"name": "probe", "arguments": {"text": f"{id}x"}}
    return {"id": id, "type": "function", "function": function}


def rearranged(messages: Sequence[Message], renders: Callable[[Order], bool]) -> Sequence[Message]:
    """Changes the conversation only as far as the template requires.

    Args:
        renders: whether the template renders all messages of a conversation in this order.
    """
    plain = all(isinstance(message.get("content") or "", str) for message in messages)
    if not messages or not plain or not renders(("user",)):
        return messages
    messages = _with_system_placed(messages, renders)
    parallel = any(len(message.get("tool_calls") or ()) > 1 for message in messages)
    if parallel and not renders(("user", TWO_CALLS, "tool", "tool")):
        messages = list(one_call_a_turn(messages))
    roles = [message.get("role") for message in messages]
    if ("tool", "user") in pairwise(roles) and not renders(("user", CALL, "tool", "user")):
        messages = _merged(messages, {("tool", "user")})
    if not renders(("user", "user")):
        messages = _merged(messages, {("user", "user"), ("assistant", "assistant")})
    begin = leading_system_messages(messages)
    if begin < len(messages) and messages[begin].get("role") == "assistant":
        opening = (CALL, "tool") if messages[begin].get("tool_calls") else ("assistant",)
        if not renders((*opening, "user")):
            return [*messages[:begin], {"role": "user", "content": ""}, *messages[begin:]]
    return messages


def leading_system_messages(messages: Sequence[Message]) -> int:
    """The number of system messages at the start of a conversation."""
    return len(list(takewhile(lambda message: message.get("role") == "system", messages)))


def _with_system_placed(
    messages: Sequence[Message], renders: Callable[[Order], bool]
) -> list[Message]:
    """Merges leading system messages and turns later ones into user messages, where required.

    Moving a late one to the front would change the prompt's prefix, and so discard the KV cache.
    """
    count = leading_system_messages(messages)
    first, rest = list(messages[:count]), list(messages[count:])
    if count > 1 and not renders(("system", "system", "user")):
        first = _merged(first, {("system", "system")})
    if first and not renders(("system", "user")):
        first, rest = [], first + rest
    elif not any(message.get("role") == "system" for message in rest) or renders(
        ("system", "user", "assistant", "system", "user", "system")
    ):
        return first + rest
    as_user = [
        {**message, "role": "user"} if message.get("role") == "system" else message
        for message in rest
    ]
    return first + _merged(as_user, {("user", "user")})


def one_call_a_turn(messages: Sequence[Message]) -> Iterator[Message]:
    """Splits parallel tool calls into separate turns, each followed by its result."""
    place = 0
    while place < len(messages):
        message, place = messages[place], place + 1
        calls = message.get("tool_calls") or ()
        if len(calls) < 2:
            yield message
            continue
        results: dict[Any, list[Message]] = {}
        while place < len(messages) and messages[place].get("role") == "tool":
            results.setdefault(messages[place].get("tool_call_id"), []).append(messages[place])
            place += 1
        for call in calls:
            yield {**message, "tool_calls": [call]}
            message = {"role": "assistant", "content": ""}
            if answers := results.get(call.get("id")) or results.get(None):
                yield answers.pop(0)
        yield from (result for unmatched in results.values() for result in unmatched)


def _merged(messages: Sequence[Message], pairs: set[tuple[str, str]]) -> list[Message]:
    """Joins each message to the one before it, if their roles are one of these pairs."""
    groups: list[list[Message]] = []
    for message in messages:
        group = groups[-1] if groups else []
        pair = (group[0].get("role"), message.get("role")) if group else None
        if pair in pairs and not group[-1].get("tool_calls"):
            group.append(message)
        else:
            groups.append([message])
    return [group[0] if len(group) == 1 else _joined(group) for group in groups]


def _joined(group: Sequence[Message]) -> Message:
    content = "\n\n".join(message["content"] for message in group if message.get("content"))
    return {**group[-1], **group[0], "content": content}
