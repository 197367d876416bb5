"""Finds a label beside a record's `text`, which would be trained without it. Sans-I/O."""

from __future__ import annotations

import re

from p2pnet.language.data.columns import REPLY_NAMES, unclear_columns_error
from p2pnet.language.data.messages import decoded, is_null
from p2pnet.language.data.questions import PROMPT_KEYS
from p2pnet.language.data.records import ANSWER_KEYS, TEXT, form_of
from p2pnet.language.data.rows import Row

_LABEL_NAME = "|".join((*REPLY_NAMES, "sentiment", "emotion", r"\w+_label", r"label_\w+"))
_LABEL_KEY = re.compile(rf'" *({_LABEL_NAME}) *"\s*:', re.IGNORECASE)  # faster than parsing


def check_label_is_trained(name: str, row: Row) -> None:
    """Raises UnclearColumnsError for a plain text with a label. `name` is that of the data."""
    if not _LABEL_KEY.search(row.text) or not isinstance(record := decoded(row.text), dict):
        return
    keys = {key.strip().lower(): key for key, value in record.items() if not is_null(value)}
    if form_of(keys) != TEXT:
        return
    if keys.keys() & PROMPT_KEYS and keys.keys() & ANSWER_KEYS:  # a reward reads these
        return
    for key, written in keys.items():
        if re.fullmatch(_LABEL_NAME, key) and record[written] != "":
            problem = f"{row.place}, has a text and its {written}, which would not be trained"
            raise unclear_columns_error(name, problem, [keys["text"]], written)
