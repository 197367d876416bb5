"""How peers store records, such as conversations, for any model.

The rows of `x`, joined, are JSON lines, padded with newlines: `{"file", "unit"}` names an origin,
and `[LINE, RECORD]` is a record from it. An origin's optional `date_ms` says when its records were
first registered, and `saved_ms` when they were saved in a chat. Its optional `columns`, `{"inputs",
"reply", "is_task"}`, names the columns of the table that they were made of.
"""

from __future__ import annotations

from p2pnet.v1 import records_pb2


def holds_records(about: records_pb2.Dataset) -> bool:
    """Whether a dataset has records instead of arrays."""
    return about.HasField("records")


def holds_chat_examples(about: records_pb2.Dataset) -> bool:
    """Whether a dataset was contributed from the chat page, with all of its owner's examples."""
    return about.records.are_chat_examples and not about.records.HasField("excerpt_of")


Fields = list[tuple[str, str]]
"""A sample for people to read: pairs of a label, such as a message's role, and a text."""
