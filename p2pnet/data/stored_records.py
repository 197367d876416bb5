"""How a dataset's description says that it holds records, such as conversations, for any model.

Earlier releases refuse a description with new fields, and would not store its shards. So it
describes rows of bytes, and the format and the number of records precede the origin in `source`.

The rows of `x`, joined, are JSON lines, padded with newlines: `{"file", "unit"}` names an origin,
and `[LINE, RECORD]` is a record from it. An origin's optional `date_ms` says when its records were
first registered. Its optional `columns`, `{"inputs", "reply", "is_task"}`, names the columns of the
table that they were made of. Earlier releases ignore both.
"""

from __future__ import annotations

import re

from p2pnet.errors import NewerError
from p2pnet.v1 import records_pb2

FORMAT = 1
SAMPLE_BYTES = 4096
CHAT_EXAMPLES_ORIGIN = "examples saved in chats"
_COLUMNS = [
    records_pb2.Column(dtype="uint8", shape=[SAMPLE_BYTES]),
    records_pb2.Column(dtype="uint8"),
]
_SOURCE = re.compile(rf"records/{FORMAT} count=(\d+) (.*)", re.DOTALL)


def records_source(count: int, origin: str) -> str:
    """The `source` of such a dataset."""
    return f"records/{FORMAT} count={count} {origin}"


def holds_records(about: records_pb2.Dataset) -> bool:
    """Whether a dataset has records, in any format, instead of arrays."""
    return list(about.columns) == _COLUMNS and about.source.startswith("records/")


def holds_chat_examples(about: records_pb2.Dataset) -> bool:
    """Whether a dataset was contributed from the chat page, with all of its owner's examples."""
    match = _SOURCE.fullmatch(about.source)
    return holds_records(about) and match is not None and match[2] == CHAT_EXAMPLES_ORIGIN


def records_info(about: records_pb2.Dataset) -> tuple[int, str]:
    """The number of records, and their origin. Raises NewerError for another format."""
    if (match := _SOURCE.fullmatch(about.source)) is None:
        raise NewerError("a dataset of conversations")
    return int(match[1]), match[2]


Fields = list[tuple[str, str]]
"""A sample for people to read: pairs of a label, such as a message's role, and a text."""
