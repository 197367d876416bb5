"""Identifies what a record asks and replies, by its messages and for any model. Sans-I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import Message, SkippedError
from p2pnet.language.data.records import Conversation, Pair, parse_record
from p2pnet.language.data.rows import Row
from p2pnet.language.text.question_keys import question_key
from p2pnet.language.text.reasoning import with_reasoning_apart

_NO_CONVERSATION = Conversation((), ())


class ReplyKey(NamedTuple):
    """A reply that is trained on.

    Attributes:
        turn: its index among the messages.
        question: a digest of all that precedes it, however that was typed.
        answer: a digest of its text and tool calls.
    """

    turn: int
    question: bytes
    answer: bytes


def conversation_in(row: Row) -> Conversation:
    """A row's conversation. It is empty for any other row; encoding reports an invalid one."""
    try:
        record, _ = parse_record(row.text)
    except (UsageError, SkippedError):
        return _NO_CONVERSATION
    if isinstance(record, Pair) and not record.is_raw:
        return record.as_conversation()
    return record if isinstance(record, Conversation) else _NO_CONVERSATION


def reply_keys(conversation: Conversation) -> Iterator[ReplyKey]:
    """Yields a key for each reply to a user that is trained on. Reasoning does not count."""
    trained, is_asked = set(conversation.trained), False
    context = _digest([conversation.tools, conversation.settings])
    for turn, message in enumerate(conversation.messages):
        text, calls = answer_text(message), _calls(message)
        is_asked = is_asked or message["role"] == "user"
        if turn in trained and is_asked and (text or calls):
            yield ReplyKey(turn, context, _digest([text, calls]))
        trained.discard(turn)
        if not trained:
            return
        if text or calls:
            context = _digest([context.hex(), message["role"], question_key(text), calls])


def answer_text(message: Message) -> str:
    """A message's text without its reasoning."""
    return str(with_reasoning_apart(message)["content"]).strip()


def _calls(message: Message) -> list[Any]:
    return [call["function"] for call in message.get("tool_calls", ())]


def _digest(value: Any) -> bytes:
    return hashlib.blake2b(json.dumps(value, sort_keys=True).encode(), digest_size=16).digest()
