"""Grammars for constrained decoding of tool calls, in the Lark notation of llguidance."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.language.generation.constrained_decoding import embedded
from p2pnet.language.text import xml_tool_calls
from p2pnet.language.text.tool_calls import TAG, TAGGED, TOOL_CALLS_MAX, CallFormat
from p2pnet.language.text.xml_tool_calls import Schema

_TEXT = r"TEXT: /(.|\n)*/"
_STRING_RULES = ("pattern", "format", "minLength", "maxLength", "allOf", "not")
_OBJECT_KEYS = {
    "type", "properties", "required", "additionalProperties", "title", "description", "$schema",
    "$defs", "definitions",
}  # fmt: skip


def tool_call_grammar(
    tools: Sequence[Mapping[str, Any]],
    call_format: CallFormat,
    *,
    schema: Schema | None = None,
    must: bool = False,
    many: bool = True,
) -> str:
    """The grammar of replies that may call these tools, with arguments that match their schemas.

    Args:
        schema: the JSON schema of a reply without calls.
        must: every reply calls a tool.
        many: a reply may have several calls.
    """
    rules = ["call: " + " | ".join(f"call_{number}" for number in range(len(tools)))]
    for number, tool in enumerate(tools):
        function = tool["function"]
        parameters = function.get("parameters") or {"type": "object"}
        rules += _call(f"call_{number}", function["name"], parameters, call_format)
    if call_format.syntax == "harmony":
        return "\n".join([*_harmony_answer(schema, must), *rules, _TEXT])
    before, between, after = map(
        _literal, (call_format.before, call_format.between, call_format.after)
    )
    more = f"({between} call){{0,{TOOL_CALLS_MAX - 1}}}" if many and call_format.several else ""
    rules.append(f"calls: {before} call {more} {after}")
    if must:
        start = ["start: calls"]
    elif schema is not None:
        start = ["start: calls | other", f"other: {embedded(schema)}"]
    elif call_format.syntax == "gemma":
        start = ["start: TEXT ((<|channel> | <channel|> | call) TEXT)*"]
    elif call_format.syntax == "mistral":
        start = ["start: TEXT calls?"]
    elif call_format.syntax == "pythonic":
        start = ["start: TEXT (calls TEXT)?"]
    elif call_format.before == TAGGED.before:  # calls may appear anywhere in the text
        start = [
            "start: called* TEXT",
            f'called: begin "\\n" call {after}',
            f"begin[lazy]: TEXT {_literal(TAG)}",
        ]
    else:  # a plain reply must not start like JSON
        start = ["start: calls | OTHER", r"OTHER: /([^{\[](.|\n)*)?/"]
    return "\n".join([*start, *rules, _TEXT])


def _call(rule: str, name: str, parameters: Schema, call_format: CallFormat) -> list[str]:
    """The grammar rules for calling one tool."""
    if call_format.syntax == "harmony":
        recipient = f" to=functions.{name}"
        header = (
            f"(<|channel|> {_literal('commentary' + recipient)}"
            f' | {_literal(recipient)} <|channel|> "commentary")'
            ' (" json" | " "? <|constrain|> "json")?'
        )
        return [f"{rule}: {header} <|message|> {embedded(parameters)}"]
    if (
        call_format.syntax == "gemma"
    ):  # its decoder also reads JSON, for which schemas can be enforced
        header = _literal(f"call:{name}")
        return [f"{rule}: <|tool_call> {header} {embedded(parameters)} <tool_call|>"]
    if call_format.syntax == "mistral":
        return [f"{rule}: <TOOL_CALLS> {_literal(name)} <ARGS> {embedded(parameters)}"]
    if call_format.syntax == "xml" and (rules := _xml_call(rule, name, parameters)):
        return rules
    arguments = _relocate(parameters, f"/properties/{call_format.arguments}")
    call = {
        "type": "object",
        "properties": {"name": {"const": name}, call_format.arguments: arguments},
        "required": ["name", call_format.arguments],
        "additionalProperties": False,
    }
    if call_format.syntax == "pythonic":  # its decoder, too, reads JSON
        return [f'{rule}: <|tool_call_start|> "[" {embedded(call)} "]" <|tool_call_end|>']
    return [f"{rule}: {embedded(call)}"]


def _relocate(schema: Any, pointer: str) -> Any:
    """Rewrites a schema's references for its new location within another schema."""
    if isinstance(schema, list):
        return [_relocate(part, pointer) for part in schema]
    if not isinstance(schema, Mapping):
        return schema
    moved = {key: _relocate(part, pointer) for key, part in schema.items()}
    if isinstance(reference := moved.get("$ref"), str) and reference.startswith("#"):
        moved["$ref"] = f"#{pointer}{reference[1:]}"
    return moved


def _harmony_answer(schema: Schema | None, must: bool) -> list[str]:
    """The rules for gpt-oss's messages. A JSON reply must not be preceded by reasoning."""
    final = '<|channel|> "final" <|message|>'
    if schema is not None and not must:
        return [f"start: call | {final} {embedded(schema)}"]
    return [
        "start: aside? call" if must else f"start: aside* (call | {final} TEXT)",
        'aside: <|channel|> ("analysis" | "commentary") <|message|> TEXT next',
        'next: <|end|> <|start|> "assistant"',
    ]


def _xml_call(rule: str, name: str, parameters: Schema) -> list[str]:
    """The rules for an XML call; empty if the schema can be enforced only on a JSON call."""
    properties, required = parameters.get("properties", {}), parameters.get("required", [])
    if not isinstance(properties, Mapping) or not isinstance(required, list):
        return []
    any_keys = not properties and parameters.get("additionalProperties") is not False
    undeclared = any(str(key) not in properties for key in required)
    if any_keys or undeclared or set(parameters) - _OBJECT_KEYS:
        return []
    rules, sequence = [], [_literal(f"{xml_tool_calls.FUNCTION}{name}>\n")]
    for number, (key, schema) in enumerate(properties.items()):
        if not (value := _xml_value(f"{rule}_{number}", schema, parameters)):
            return []
        rules.append(value)
        optional = "" if key in required else "?"
        header = _literal(f"{xml_tool_calls.PARAMETER}{key}>\n")
        sequence.append(f'({header} {rule}_{number} "\\n"){optional}')
    return [f"{rule}: {' '.join(sequence)} {_literal(xml_tool_calls.FUNCTION_END)}", *rules]


def _xml_value(rule: str, schema: Any, root: Schema) -> str:
    """The rule for a parameter's value and closing tag; "" if it cannot be expressed."""
    parts = xml_tool_calls.alternatives(schema, root)
    strings = [part for part in parts if "string" in xml_tool_calls.types_of(part)]
    end = _literal(f"\n{xml_tool_calls.PARAMETER_END}")
    if not strings:
        if '"$ref"' in json.dumps(schema):
            schema = _relocate({**schema, "$defs": {"tool": root}}, "/$defs/tool")
        return f"{rule}: {embedded(schema)} {end}"
    others = {kind for part in parts for kind in xml_tool_calls.types_of(part)} - {"string"}
    if others - {"null"} or any(key in part for part in strings for key in _STRING_RULES):
        return ""
    listed = [xml_tool_calls.constants_of(part) for part in strings]
    if None in listed:
        return f"{rule}[lazy]: TEXT {_literal(xml_tool_calls.PARAMETER_END)}"
    texts = [text for constants in listed for text in constants or () if text is not None]
    choices = (f"{text}\n{xml_tool_calls.PARAMETER_END}" for text in (*texts, *others))
    return f"{rule}: {' | '.join(map(_literal, choices))}"


def _literal(text: str) -> str:
    return json.dumps(text, ensure_ascii=False) if text else ""
