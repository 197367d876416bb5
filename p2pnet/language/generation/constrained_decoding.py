"""Constrained decoding with llguidance: structured output by JSON schema, regex or grammar.

Before each token, llguidance masks the tokens that the grammar does not allow next. Grammars are
passed around as text in llguidance's format.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import llguidance
import llguidance.numpy
import numpy as np

from p2pnet.errors import UsageError
from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.language.text.tokenizer import Tokenizer


# Whitespace as in Python's json. Left free, small models fill whole replies with spaces.
_SPACING: Any = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
_SPECIAL = b"\xff"  # llguidance's prefix for special tokens
_ERROR_CHARACTERS = 300  # the longest error message
# The interoperable range (RFC 8259, section 6). Unbounded, small models emit endless digits.
_SAFE_INTEGERS = {"minimum": 1 - 2**53, "maximum": 2**53 - 1}
_COMBINE = ("allOf", "anyOf", "oneOf", "if", "$ref", "dependentSchemas")
_BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")


def json_grammar(schema: Mapping[str, Any]) -> str:
    """The grammar of JSON values with this schema; raises UsageError if it is invalid."""
    try:
        return llguidance.LLMatcher.grammar_from_json_schema(_narrowed(schema), overrides=_SPACING)
    except ValueError as error:
        raise UsageError(f"the schema cannot be read: {error}"[:_ERROR_CHARACTERS]) from None


def regex_grammar(pattern: str) -> str:
    """The grammar of texts that fully match a regular expression."""
    return llguidance.LLMatcher.grammar_from_regex(pattern)


def choice_grammar(texts: Sequence[str]) -> str:
    """The grammar that allows exactly these texts."""
    return parse_grammar("start: " + " | ".join(map(json.dumps, texts)))


def parse_grammar(grammar: str) -> str:
    """Converts a context-free grammar in GBNF (llama.cpp) or Lark notation.

    Raises:
        UsageError: the grammar is invalid.
    """
    try:
        return llguidance.grammar_from("grammar", grammar)
    except ValueError as error:
        raise UsageError(f"the grammar cannot be read: {error}"[:_ERROR_CHARACTERS]) from None


def embedded(schema: Mapping[str, Any]) -> str:
    """A Lark expression for JSON values with this schema."""
    return f"%json {json.dumps({**_narrowed(schema), 'x-guidance': _SPACING})}"


def _narrowed(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Tightens a schema: integers get bounds, and objects only their listed properties."""
    closed = not _is_combined(schema)

    def narrow(part: Any) -> Any:
        if isinstance(part, list):
            return [narrow(item) for item in part]
        if not isinstance(part, Mapping):
            return part
        found = {name: narrow(value) for name, value in part.items()}
        if found.get("type") == "integer" and not any(key in found for key in _BOUNDS):
            found |= _SAFE_INTEGERS
        if closed and found.get("type") == "object" and found.get("properties"):
            found = {"additionalProperties": False, **found}
        return found

    found: dict[str, Any] = narrow(schema)
    return found


def _is_combined(schema: Any) -> bool:
    """Whether an object's properties may be defined in several subschemas."""
    if isinstance(schema, list):
        return any(map(_is_combined, schema))
    if not isinstance(schema, Mapping):
        return False
    beside = "properties" in schema and any(key in schema for key in _COMBINE)
    return beside or len(schema.get("allOf", ())) > 1 or any(map(_is_combined, schema.values()))


class Vocabulary:
    """A model's tokens in llguidance's format. A large vocabulary takes a second to build."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        pieces = tokenizer.words()
        for token, delimiter in tokenizer.delimiters.items():  # grammars can refer to these
            # They do so in angle brackets, so Mistral's [ARGS] becomes <ARGS>.
            pieces[token] = _SPECIAL + f"<{delimiter[1:-1]}>".encode()
        ends = sorted(tokenizer.ends) or [len(pieces)]  # else an id that is never sampled
        self.tokens = llguidance.LLTokenizer(
            llguidance.TokenizerWrapper(_TokenizerAdapter(tokenizer, [*pieces, b""], ends[0])),
            eos_token=ends,
        )


class GrammarMatcher:
    """Tracks one reply's position in its grammar.

    Raises:
        UsageError: the grammar is invalid.
    """

    def __init__(self, vocabulary: Vocabulary, grammar: str) -> None:
        self._matcher = llguidance.LLMatcher(vocabulary.tokens, grammar, log_level=0)
        self._mask = llguidance.numpy.allocate_token_bitmask(1, vocabulary.tokens.vocab_size)
        self._check()

    @property
    def complete(self) -> bool:
        """Whether the grammar allows no further token."""
        return self._matcher.is_stopped()

    def allowed(self, logits: Array) -> Array:
        """The logits, with -inf for the tokens that are not allowed next."""
        llguidance.numpy.fill_next_token_bitmask(self._matcher, self._mask)
        self._check()
        found = logits.astype(np.float32)
        llguidance.numpy.apply_token_bitmask_inplace(found, self._mask)
        return found

    def add(self, token: int) -> None:
        """Advances by a sampled token."""
        self._matcher.consume_token(token)
        self._check()

    def _check(self) -> None:
        if self._matcher.is_error():
            reason = self._matcher.get_error().partition("\n")[0][:_ERROR_CHARACTERS]
            raise UsageError(f"the reply's grammar or schema cannot be used: {reason}")


class _TokenizerAdapter:
    """Adapts a `Tokenizer` to the interface that llguidance expects."""

    bos_token_id = None
    special_token_ids: Sequence[int] = ()

    def __init__(self, tokenizer: Tokenizer, pieces: Sequence[bytes], end: int) -> None:
        self._tokenizer, self.tokens, self.eos_token_id = tokenizer, pieces, end

    def __call__(self, text: bytes) -> list[int]:
        return self._tokenizer.encode(text.decode("utf-8", "replace"))
