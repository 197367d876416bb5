"""Regular expressions and JSON schemas from a job's owner, checked in bounded time. Sans-I/O.

Expressions run in Rust's regex crate, which pydantic ships, in time linear in the text. Schemas are
checked here: llguidance's grammars fix the order of keys, and the jsonschema package backtracks
and has no limit on references.
"""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Callable
from typing import Any
from unicodedata import ucd_3_2_0

from pydantic_core import SchemaError, SchemaValidator, core_schema

from p2pnet.errors import UsageError

PATTERN_SIZE_MAX = 2000  # of all expressions in a reward, with their repetitions written out
SCHEMA_PARTS_MAX, NESTING_MAX = 200, 32
DIGITS_MAX = 100

Check = Callable[[Any], bool]

_REPETITION = re.compile(r"(?<=(.))\{(?:\s*+(\d++)\s*+)?(?:,\s*+(\d*+)\s*+)?\}", re.DOTALL)
_UNSUPPORTED = re.compile(r"(?<!\\)(?:\\\\)*\\[pP]|\(\?[a-zA-Z]*x")
_STRING_OR_BRACKET = re.compile(r'"(?:[^"\\]|\\.)*"?|[\[\]{}]', re.DOTALL)
_TYPES: dict[str, tuple[type, ...]] = {
    "object": (dict,), "array": (list,), "string": (str,), "number": (int, float),
    "integer": (int,), "boolean": (bool,), "null": (type(None),),
}  # fmt: skip
_BOUNDS: dict[str, tuple[str, Callable[[Any, Any], bool]]] = {
    "minimum": ("number", operator.ge), "exclusiveMinimum": ("number", operator.gt),
    "maximum": ("number", operator.le), "exclusiveMaximum": ("number", operator.lt),
    "minLength": ("string", operator.ge), "maxLength": ("string", operator.le),
    "minItems": ("array", operator.ge), "maxItems": ("array", operator.le),
}  # fmt: skip
_COUNTS: dict[str, Callable[[list[bool]], bool]] = {
    "allOf": all, "anyOf": any, "oneOf": lambda passed: sum(passed) == 1,
}  # fmt: skip
_ANNOTATIONS = ("$schema", "$defs", "definitions", "title", "description", "default", "examples")


def parse_json(text: str) -> Any:
    """Parses strict JSON. Raises ValueError, at limits that no interpreter's settings change."""
    depth = 0
    for token in _STRING_OR_BRACKET.findall(text):
        depth += (token in "[{") - (token in "]}")
        if depth > NESTING_MAX:
            raise ValueError("it is nested too deeply")
    return json.loads(text, parse_int=_number, parse_float=_number, parse_constant=int)


def _number(text: str) -> int | float:
    if len(text) > DIGITS_MAX:
        raise ValueError("a number is too long")
    if text.lstrip("-").isdigit():
        return int(text)
    return int(value) if (value := float(text)).is_integer() else value  # 1.0 is an integer


class PatternCompiler:
    """Compiles the expressions and schemas of one reward, which share the limits."""

    def __init__(self) -> None:
        self._size = self._parts = 0

    def pattern(self, pattern: str) -> Check:
        """Whether a text contains a match. Raises UsageError."""
        if _UNSUPPORTED.search(pattern):
            raise UsageError("a pattern cannot have \\p or the flag x: use ranges such as [a-z]")
        self._size += _expanded_size(pattern)
        if self._size > PATTERN_SIZE_MAX:
            raise UsageError("the patterns are too large: use * or + instead of counts in braces")
        try:
            regex = SchemaValidator(
                core_schema.str_schema(pattern=pattern, regex_engine="rust-regex")
            )
        except (SchemaError, ValueError) as error:
            reason = str(error).strip().rpartition("\n")[2].strip().removeprefix("error: ")
            raise UsageError(f"the pattern is invalid: {reason}") from None

        def is_stable(
            char: str,
        ) -> bool:  # whether it is a letter in all versions of Unicode or none
            is_emoji = "\U0001f300" <= char <= "\U0001faff"
            return is_emoji or ucd_3_2_0.category(char) not in ("Cn", "Cs") or char in pattern

        def matches(text: str) -> bool:
            unknown = {ord(char): "\ufffd" for char in {*text} if not is_stable(char)}
            return regex.isinstance_python(text.translate(unknown))

        return matches

    def schema(self, schema: Any, root: Any, depth: int = 0) -> Check:
        """Whether a value from `parse_json` is valid. Raises UsageError."""
        self._parts += 1
        if self._parts > SCHEMA_PARTS_MAX or depth > NESTING_MAX:
            raise UsageError("the schema is too large or refers to itself: simplify it")
        if isinstance(schema, bool):
            return lambda _: schema
        if not isinstance(schema, dict):
            raise UsageError(f"a schema must be a JSON object, not {json.dumps(schema)[:60]}")
        keys = [key for key in schema if key not in _ANNOTATIONS]
        checks = [self._keyword(key, schema, root, depth + 1) for key in keys]
        return lambda value: all(check(value) for check in checks)

    def _keyword(self, key: str, schema: dict[str, Any], root: Any, depth: int) -> Check:
        def part(inner: Any) -> Check:
            return self.schema(inner, root, depth)

        def only(kind: str, check: Check) -> Check:
            return lambda value: type(value) not in _TYPES[kind] or check(value)

        given = schema[key]
        many = given if isinstance(given, list) else [given]
        match key, given:
            case "type", _ if all(isinstance(name, str) and name in _TYPES for name in many):
                types = {kind for name in many for kind in _TYPES[name]}
                return lambda value: type(value) in types
            case ("const", _) | ("enum", list()):
                allowed = {*map(_canonical, [given] if key == "const" else given)}
                return lambda value: _canonical(value) in allowed
            case _, int() | float() if key in _BOUNDS:
                kind, holds = _BOUNDS[key]
                return only(kind, lambda it: holds(it if kind == "number" else len(it), given))
            case _, list() if key in _COUNTS:
                options = list(map(part, given))
                return lambda value: _COUNTS[key]([check(value) for check in options])
            case "pattern", str():
                return only("string", self.pattern(given))
            case "items", _:
                item = part(given)
                return only("array", lambda items: all(map(item, items)))
            case "required", list() if all(isinstance(name, str) for name in given):
                names = {*given}
                return only("object", lambda value: value.keys() >= names)
            case "properties", dict():
                known = {name: part(inner) for name, inner in given.items()}
                return only("object", lambda it: all(known[k](it[k]) for k in it if k in known))
            case "additionalProperties", _:
                other, listed = part(given), schema.get("properties", {})
                return only("object", lambda it: all(other(it[k]) for k in it if k not in listed))
            case "$ref", str() if given.startswith("#/"):
                target = root
                for name in given.split("/")[1:]:
                    target = target.get(name) if isinstance(target, dict) else None
                if target is not None:
                    return part(target)
        raise UsageError(f"a reward cannot check {json.dumps({key: given})[1:-1][:80]}: remove it")


def _canonical(value: Any) -> str:
    return json.dumps(value, sort_keys=True)


def _expanded_size(pattern: str) -> int:
    """An upper bound: a count that may follow more than one character multiplies everything."""
    size, factor = len(pattern), 1
    for before, least, most in _REPETITION.findall(pattern):
        count = max(1, *(int(digits[:9] or 0) for digits in (least.lstrip("0"), most.lstrip("0"))))
        size, factor = (size, factor * count) if before in ")}?*+" else (size + count, factor)
    return size * factor
