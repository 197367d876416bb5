"""Parameter values in the XML tool calls of Qwen 3.5 and later.

    <function=weather>
    <parameter=city>
    Rome
    </parameter>
    </function>

Strings have no quotes, so only the tool's schema distinguishes the string `12` from the number.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

Schema = Mapping[str, Any]

FUNCTION, FUNCTION_END = "<function=", "</function>"
PARAMETER, PARAMETER_END = "<parameter=", "</parameter>"
_PYTHON_LITERALS = {"True": "true", "False": "false", "None": "null"}  # as Qwen 3.5's template
_TYPES = {
    str: "string", bool: "boolean", int: "number", float: "number", list: "array", dict: "object",
    type(None): "null",
}  # fmt: skip
_ALTERNATIVES_MAX = 256  # references may form a cycle


def alternatives(schema: Any, root: Schema) -> list[Schema]:
    """Flattens anyOf and oneOf to a list of schemas, resolving references into `root`."""
    found: list[Schema] = []
    pending = [schema]
    for _ in range(_ALTERNATIVES_MAX):
        if not pending:
            return found
        part = pending.pop(0)
        if not isinstance(part, Mapping):
            found.append({})
        elif isinstance(reference := part.get("$ref"), str):
            target: Any = root
            for key in reference.split("/")[1:]:
                target = target.get(key) if isinstance(target, Mapping) else None
            pending.append(target)
        elif "type" not in part and isinstance(some := part.get("anyOf", part.get("oneOf")), list):
            pending += some
        else:
            found.append(part)
    return [{}]


def constants_of(schema: Schema) -> list[Any] | None:
    """A schema's `const` or `enum` values; None if it has neither."""
    listed = [schema["const"]] if "const" in schema else schema.get("enum")
    return listed if isinstance(listed, list) else None


def types_of(schema: Schema) -> set[str]:
    """The JSON types that one alternative allows; integers count as numbers."""
    if (constants := constants_of(schema)) is not None:
        return {_TYPES[type(value)] for value in constants}
    given = schema.get("type") or list(_TYPES.values())
    names = given if isinstance(given, list) else [given]
    return {"number" if name == "integer" else str(name) for name in names}


def parameter_types(parameters: Schema, name: str) -> set[str]:
    """The JSON types that a tool's parameter may have; all if its schema gives none."""
    properties = parameters.get("properties")
    schema = properties.get(name) if isinstance(properties, Mapping) else None
    return {kind for part in alternatives(schema, parameters) for kind in types_of(part)}


def as_json(text: str, types: set[str]) -> str:
    """Converts a value to JSON: to a string, unless it parses as another of these types."""
    literal = _PYTHON_LITERALS.get(text.strip(), text)
    try:
        value = json.loads(literal)
        if not isinstance(value, str) and ("string" not in types or _TYPES[type(value)] in types):
            return json.dumps(value, ensure_ascii=False, allow_nan=False)
    except (ValueError, RecursionError):
        pass
    return json.dumps(text, ensure_ascii=False)
