"""Sanitizes the human-readable fields of the messages that peers exchange.

They quote exceptions, which may have local paths, and end up in terminals and logs. Both sides
sanitize them, since the other one may be hostile. Signed statements are not touched.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from typing import TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from p2pnet.base.redaction import redacted

M = TypeVar("M", bound=Message)

_NAMES = ("detail", "error", "failed", "note", "reason", "why")
_FREE_TEXT_CHARS_MAX = 4096
_SIGNED_FILE = "p2pnet/v1/records.proto"  # an objection's `why` is signed as it stands


def sanitized(message: M) -> M:
    """The message itself, or a copy if `redacted` changes one of its texts."""
    if next(_changes(message), None) is not None:
        message = deepcopy(message)
        for owner, name, text in list(_changes(message)):
            setattr(owner, name, text)
    return message


def _changes(message: Message) -> Iterator[tuple[Message, str, str]]:
    for field in _fields_with_text(message.DESCRIPTOR):
        if field.message_type is None:
            text = getattr(message, field.name)
            if text and (clean := redacted(text[:_FREE_TEXT_CHARS_MAX])) != text:
                yield message, field.name, clean
        elif not field.has_presence:  # it is repeated
            for inner in getattr(message, field.name):
                yield from _changes(inner)
        elif message.HasField(field.name):
            yield from _changes(getattr(message, field.name))


@cache
def _fields_with_text(kind: Descriptor) -> tuple[FieldDescriptor, ...]:
    def has_text(field: FieldDescriptor) -> bool:
        if (inner := field.message_type) is None:
            return field.type == field.TYPE_STRING and field.name in _NAMES
        return not inner.GetOptions().map_entry and bool(_fields_with_text(inner))

    return () if kind.file.name == _SIGNED_FILE else tuple(filter(has_text, kind.fields))
