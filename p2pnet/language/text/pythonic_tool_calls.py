"""Converts LFM2's tool calls, which look like Python: `[weather(city="Köln")]`. Nothing is run."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

START, END = "<|tool_call_start|>", "<|tool_call_end|>"
_JSON_CONSTANTS = {"true": True, "false": False, "null": None}
# Names of tools and arguments may have hyphens, or be Python's keywords, such as `from`.
_TOKEN = re.compile(
    r"""(?P<string>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')"""
    r"|(?P<word>[\w.+-]+)\s*(?P<follower>[(=]?)"
    r"|\S",
    re.DOTALL,
)
_UNKNOWN_ESCAPE = re.compile(r"""(\\[\\'"abfnrtvxuU])|\\""")


def written(calls: Sequence[Mapping[str, Any]]) -> str:
    """The model's text for calls, each with a `name` and a mapping of `arguments`."""
    texts = []
    for call in calls:
        arguments = (f"{key}={_literal(value)}" for key, value in call["arguments"].items())
        texts.append(f"{call['name']}({', '.join(arguments)})")
    return f"{START}[{', '.join(texts)}]{END}"


def _literal(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)


def as_json(text: str) -> str:
    """Converts the text between START and END to calls in JSON; "" if it is not valid.

    Calls that are in JSON already, as on request or under a grammar, keep their meaning.
    """
    try:
        if text.lstrip("[ \n").startswith("{"):
            calls = json.loads(text)
        else:
            calls = ast.literal_eval(_as_literal(text))
        calls = calls if isinstance(calls, list | tuple) else [calls]
        if not all(isinstance(call, dict) and "name" in call for call in calls):
            return ""
        return ", ".join(json.dumps(call, ensure_ascii=False, allow_nan=False) for call in calls)
    except (SyntaxError, ValueError, TypeError, IndexError, RecursionError, MemoryError):
        return ""


def _as_literal(text: str) -> str:
    """Rewrites each call as a dictionary. Raises IndexError for an unmatched parenthesis."""
    parts, closers = [], []
    for token in _TOKEN.finditer(text):
        word = token["word"]
        if token["string"]:  # models leave line breaks, and the backslashes of patterns, unescaped
            escaped = _UNKNOWN_ESCAPE.sub(lambda match: match[1] or "\\\\", token["string"])
            parts.append(escaped.replace("\n", "\\n").replace("\r", "\\r"))
        elif token["follower"] == "(":
            parts.append(f'{{"name": {word!r}, "arguments": {{')
            closers.append("}}")
        elif token["follower"] == "=":
            parts.append(f"{word!r}:")
        elif word:
            parts.append(str(_JSON_CONSTANTS.get(word, word)))
        elif token[0] == "(":
            parts.append("(")
            closers.append(")")
        else:
            parts.append(closers.pop() if token[0] == ")" else token[0])
    return " ".join(parts)
