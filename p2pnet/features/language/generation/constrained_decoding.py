"""Has a model write only what a form allows: JSON of a schema, a pattern, one of several texts.

Before each token llguidance says which ones can go on the text, and the others are never chosen. A
form is one of its grammars, as text.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import llguidance
import llguidance.numpy
import numpy as np

from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.features.language.text.tokenizer import Tokenizer

Array = np.ndarray[Any, np.dtype[Any]]

# JSON as Python writes it. Free to choose, small models fill whole answers with spaces.
_SPACING: Any = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
_SPECIAL = b"\xff"  # how llguidance tells special tokens from text
_REFUSED_CHARACTERS = 300  # of what is wrong with a form
# What all programs can read (RFC 8259, 6). Without it, small models write digits without end.
_WHOLE = {"minimum": 1 - 2**53, "maximum": 2**53 - 1}
_COMBINE = ("allOf", "anyOf", "oneOf", "if", "$ref", "dependentSchemas")
_BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")


def json_form(schema: Mapping[str, Any]) -> str:
    """The form of JSON values with this schema; raises UsageError if it cannot be read."""
    try:
        return llguidance.LLMatcher.grammar_from_json_schema(_narrowed(schema), overrides=_SPACING)
    except ValueError as error:
        raise UsageError(f"the schema cannot be read: {error}"[:_REFUSED_CHARACTERS]) from None


def pattern_form(pattern: str) -> str:
    """The form of texts that a regular expression matches as a whole."""
    return llguidance.LLMatcher.grammar_from_regex(pattern)


def choice_form(texts: Sequence[str]) -> str:
    """The form that has just these texts."""
    return grammar_form("start: " + " | ".join(map(json.dumps, texts)))


def grammar_form(grammar: str) -> str:
    """The form of a context-free grammar, in the notation of llama.cpp (GBNF) or Lark.

    Raises:
        UsageError: it cannot be read.
    """
    try:
        return llguidance.grammar_from("grammar", grammar)
    except ValueError as error:
        raise UsageError(f"the grammar cannot be read: {error}"[:_REFUSED_CHARACTERS]) from None


def embedded(schema: Mapping[str, Any]) -> str:
    """JSON values with this schema as a part of a Lark grammar."""
    return f"%json {json.dumps({**_narrowed(schema), 'x-guidance': _SPACING})}"


def _narrowed(schema: Mapping[str, Any]) -> dict[str, Any]:
    """A schema in which whole numbers have an end, and objects only what it names."""
    closed = not _is_combined(schema)

    def narrow(part: Any) -> Any:
        if isinstance(part, list):
            return [narrow(it) for it in part]
        if not isinstance(part, Mapping):
            return part
        found = {name: narrow(it) for name, it in part.items()}
        if found.get("type") == "integer" and not any(it in found for it in _BOUNDS):
            found |= _WHOLE
        if closed and found.get("type") == "object" and found.get("properties"):
            found = {"additionalProperties": False, **found}
        return found

    found: dict[str, Any] = narrow(schema)
    return found


def _is_combined(schema: Any) -> bool:
    """Whether an object's properties may be named in several places."""
    if isinstance(schema, list):
        return any(map(_is_combined, schema))
    if not isinstance(schema, Mapping):
        return False
    beside = "properties" in schema and any(it in schema for it in _COMBINE)
    return beside or len(schema.get("allOf", ())) > 1 or any(map(_is_combined, schema.values()))


class Vocabulary:
    """A model's tokens, as forms need them; making it takes a second for a large one."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        words = tokenizer.words()
        for token, mark in tokenizer.marks.items():  # grammars can name these
            words[token] = _SPECIAL + mark.encode()
        ends = sorted(tokenizer.ends) or [len(words)]  # which no model writes
        self.tokens = llguidance.LLTokenizer(
            llguidance.TokenizerWrapper(_Words(tokenizer, [*words, b""], ends[0])), eos_token=ends
        )


class Guide:
    """Follows one answer through its form.

    Raises:
        UsageError: the form cannot be used.
    """

    def __init__(self, vocabulary: Vocabulary, form: str) -> None:
        self._matcher = llguidance.LLMatcher(vocabulary.tokens, form, log_level=0)
        self._mask = llguidance.numpy.allocate_token_bitmask(1, vocabulary.tokens.vocab_size)
        self._check()

    @property
    def complete(self) -> bool:
        """Whether nothing can follow."""
        return self._matcher.is_stopped()

    def allowed(self, logits: Array) -> Array:
        """The logits [tokens], and -inf for what cannot follow."""
        llguidance.numpy.fill_next_token_bitmask(self._matcher, self._mask)
        self._check()
        found = logits.astype(np.float32)
        llguidance.numpy.apply_token_bitmask_inplace(found, self._mask)
        return found

    def add(self, token: int) -> None:
        """The answer goes on with this token."""
        self._matcher.consume_token(token)
        self._check()

    def _check(self) -> None:
        if self._matcher.is_error():
            reason = self._matcher.get_error().partition("\n")[0][:_REFUSED_CHARACTERS]
            raise UsageError(f"the form of the answer cannot be used: {reason}")


class _Words:
    """A tokenizer under the names that llguidance has for its parts."""

    bos_token_id = None
    special_token_ids: Sequence[int] = ()

    def __init__(self, tokenizer: Tokenizer, words: Sequence[bytes], end: int) -> None:
        self._tokenizer, self.tokens, self.eos_token_id = tokenizer, words, end

    def __call__(self, text: bytes) -> list[int]:
        return self._tokenizer.encode(text.decode("utf-8", "replace"))
