"""Presents a contributed record to a governor, and finds it in other data. Sans-I/O.

Texts are compared without regard to case, spacing and Unicode normalization. Validation data is
usually stored as tokens, inside a chat template. So overlap is a search for a record's question in
the decoded samples.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from itertools import takewhile

from p2pnet.data.stored_records import Fields
from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.records import (
    OTHER_KEYS,
    Preference,
    other_fields,
    parse_record,
    record_fields,
)
from p2pnet.language.text.suffix_array import SuffixArray
from p2pnet.language.text.words import folded, spaced_words

# A shorter question, such as "Why?", may occur anywhere, so its answer must match too.
DISTINCTIVE_QUESTION_CHARS = 16
INDEXED_VALIDATION_CHARS_MAX = 8 << 20


def turns_of(text: str) -> Fields:
    """A row as a conversation, followed by its other keys, which some objective may read."""
    try:
        record, unused = parse_record(text)
    except (UsageError, SkippedError):
        return [("record", text)]
    if isinstance(record, Preference):
        chosen, rejected = map(record_fields, record)
        both = zip(chosen[:-1], rejected[:-1], strict=False)
        turns = [turn for turn, _ in takewhile(lambda two: two[0] == two[1], both)]
        shared = len(turns)
        for side, fields in (("chosen", chosen), ("rejected", rejected)):
            for label, value in fields[shared:]:
                is_reply = label in ("assistant", "completion")
                turns.append((side if is_reply else f"{side} {label}", value))
    else:
        turns = record_fields(record)
    return turns + other_fields(text, unused)


def duplicate_key(turns: Fields) -> bytes:
    """Is equal for records with the same texts, whatever their format, case and spacing."""
    texts = [" ".join(folded(text).split()) for label, text in turns if label != OTHER_KEYS]
    return hashlib.blake2b(json.dumps(texts).encode(), digest_size=16).digest()


class ValidationIndex:
    """An index of the texts of validation samples.

    Attributes:
        is_complete: all samples were within the limit.
    """

    def __init__(self, samples: Iterable[str]) -> None:
        self.is_complete = True
        texts, chars = [], 0
        for sample in samples:
            chars += len(sample)
            if chars > INDEXED_VALIDATION_CHARS_MAX:
                self.is_complete = False
                break
            texts.append(spaced_words(sample))
        self._texts, self._phrases = texts, SuffixArray(texts)
        self._has_pair: dict[tuple[str, str], bool] = {}  # many records repeat one greeting

    def overlaps(self, turns: Fields) -> bool:
        """Whether a sample has one of a record's questions, or its plain text."""
        for at, (label, text) in enumerate(turns):
            if label not in ("user", "prompt", "text"):
                continue
            question = spaced_words(text)
            if len(question.strip()) < DISTINCTIVE_QUESTION_CHARS and at + 1 < len(turns):
                if self._has_both(question, spaced_words(turns[at + 1][1])):
                    return True
            elif len(self._phrases.find(question)):
                return True
        return False

    def _has_both(self, question: str, answer: str) -> bool:
        if (question, answer) not in self._has_pair:
            rarer = min(self._phrases.find(question), self._phrases.find(answer), key=len)
            texts = (self._texts[number] for number in set(rarer.tolist()))
            is_found = any(question in text and answer in text for text in texts)
            self._has_pair[question, answer] = is_found
        return self._has_pair[question, answer]
