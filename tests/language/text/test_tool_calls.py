"""Tool calls are parsed from streamed replies."""

from __future__ import annotations

import json
import re

import numpy as np
import pytest
from scripted_model import tokenizer_files

from p2pnet.language.generation.constrained_decoding import GrammarMatcher, Vocabulary
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.language.text.tool_call_grammars import tool_call_grammar
from p2pnet.language.text.tool_calls import (
    BARE,
    LISTED,
    TAGGED,
    CallFormat,
    CallPart,
    CallReader,
    format_of,
    with_tools,
)

NAMES = {"weather": {}, "time": {}}
CALLED = [("weather", {"city": "Köln"}), ("time", {})]


def read(answer: str, size: int, most: int = 9) -> tuple[str, list[tuple[str, str]]]:
    """The text and calls of a reply that is streamed in pieces of this size."""
    reader, text, calls = CallReader(NAMES, most), "", {}
    pieces = [answer[place : place + size] for place in range(0, len(answer), size)]
    for part in [*(part for piece in pieces for part in reader.feed(piece)), *reader.finish()]:
        if isinstance(part, str):
            text += part
        else:
            assert re.fullmatch("[a-z0-9]{9}", part.id), "Mistral's templates take no other"
            name, arguments = calls.get(part.index, ("", ""))
            calls[part.index] = (name + part.name, arguments + part.arguments)
    return text, list(calls.values())


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (
            "",
            '<tool_call>{"name": "weather", "arguments": {"city": "Köln"}}</tool_call>\n'
            '<tool_call>\n{"name": "time", "arguments": {}}',
        ),
        (
            "",
            '<tool_call>[{"name": "weather", "arguments": {"city": "Köln"}}, '
            '{"name": "time", "arguments": {}}]</tool_call>',
        ),
        (
            "",
            '[TOOL_CALLS] [{"name": "weather", "arguments": {"city": "Köln"}, "id": "}1"}, '
            '{"name": "time", "arguments": {}}]',
        ),
        (
            "",
            '<|python_tag|>{"name": "weather", "parameters": {"city": "Köln"}}; '
            '{"name": "time", "parameters": {}}',
        ),
        (
            "I look. Then, if x <",
            'I look.\n\n<tool_call>\n{"arguments": {"city": "Köln"}, "name": "weather"}\n'
            '</tool_call><tool_call>{"name": "time", "arguments": {}}</tool_call> Then, if x <',
        ),
    ],
    ids=["tags", "a list in tags", "Mistral's list", "Llama's", "between texts"],
)
def test_each_familys_call_format_is_parsed(text: str, answer: str, size: int) -> None:
    found, calls = read(answer, size)
    assert (found, [(name, json.loads(given)) for name, given in calls]) == (text, CALLED)
    assert len(read(answer, size, most=1)[1]) == 1


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize(
    "answer",
    [
        '{"name": "Köln", "parameters": {}}', "[]", "[1, 2]", "", "<tool_call>none</tool_call>",
        '\n {"name": "weather"}', '{"x": [1', "a <tool", "[TOOL", " ", '{"name": 3} <tool_call>',
    ],
)  # fmt: skip
def test_text_that_resembles_a_call_stays_text(answer: str, size: int) -> None:
    assert read(answer, size) == (answer, [])


def test_truncated_call() -> None:
    assert read('<tool_call>{"name": "weather", "arguments": {"a": "\\"}', 1) == (
        "",
        [("weather", '{"a": "\\"}')],
    )


TOOLS = [
    {
        "function": {
            "name": "weather",
            "parameters": {
                "type": "object",
                "properties": {"days": {"type": "integer"}},
                "required": ["days"],
                "additionalProperties": False,
            },
        }
    },
    {"function": {"name": "time"}},
]


@pytest.mark.parametrize(
    ("written", "template"),
    [
        (TAGGED, '{{ \'<tool_call>\\n\' }}{"name": "parameters":'),
        (LISTED, "{{ '[TOOL_CALLS] [' }}"),
        (BARE, "{{ '{\"name\": \"' + call.name + '\", ' }}{{ '\"parameters\": ' }}"),
    ],
    ids=["tags", "Mistral", "Llama"],
)
@pytest.mark.medium
def test_grammar_constrains_tool_calls(written: CallFormat, template: str) -> None:
    assert format_of(template) is written
    tokenizer = PretrainedTokenizer(tokenizer_files())
    vocabulary = Vocabulary(tokenizer)

    def fits(form: str, text: str) -> bool:
        guide = GrammarMatcher(vocabulary, form)
        for token in tokenizer.encode(text):
            if guide.allowed(_flat(len(tokenizer.words())))[token] != 0:
                return False
            guide.add(token)
        return bool(guide.allowed(_flat(len(tokenizer.words())))[min(tokenizer.ends)] == 0)

    def call(days: str) -> str:
        return f'{{"name": "weather", "{written.arguments}": {{"days": {days}}}}}'

    other = f'{{"name": "time", "{written.arguments}": {{}}}}'
    right = written.before + call("3") + written.between + other + written.after
    wrong = written.before + call('"x"') + written.after
    must = tool_call_grammar(TOOLS, written, must=True)
    assert [fits(must, reply) for reply in (right, wrong, "Hi")] == [True, False, False]
    one = tool_call_grammar(TOOLS, written, must=True, many=False)
    assert [fits(one, reply) for reply in (right, written.before + other + written.after)] == [
        False,
        True,
    ]
    may = tool_call_grammar(TOOLS, written)
    assert [fits(may, reply) for reply in (right, wrong, "Hi {1} there", "")] == [
        True,
        False,
        True,
        True,
    ]
    data = tool_call_grammar(TOOLS, written, schema={"type": "object", "required": ["a"]})
    assert [fits(data, reply) for reply in (right, wrong, "Hi", '{"a": 1}')] == [
        True,
        False,
        False,
        True,
    ]


def _flat(count: int) -> np.ndarray:
    return np.zeros(count, np.float32)


def test_tools_as_plain_text_for_templates_without_tools() -> None:
    call = {"function": {"name": "look", "arguments": '{"at": "ü"}'}}
    conversation = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "What is there?"},
        {"role": "assistant", "content": None, "tool_calls": [call, call]},
        {"role": "tool", "content": "a fox"},
        {"role": "tool", "content": "a dog"},
    ]
    system, asked, called, tool_result = with_tools(conversation, [{"function": {"name": "look"}}])
    assert system["content"].startswith("Be brief.\n\nYou can call functions.")
    assert '<tools>\n{"name": "look"}\n</tools>' in system["content"]
    assert asked == conversation[1]
    written = '<tool_call>\n{"name": "look", "arguments": {"at": "ü"}}\n</tool_call>'
    assert called == {"role": "assistant", "content": f"{written}\n{written}"}
    parts = CallReader({"look": {}}).feed(called["content"])
    assert sum(isinstance(part, CallPart) and bool(part.name) for part in parts) == 2
    answers = (f"<tool_response>\n{result}\n</tool_response>" for result in ("a fox", "a dog"))
    assert tool_result == {"role": "user", "content": "\n".join(answers)}
