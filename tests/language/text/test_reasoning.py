"""Reasoning, text and tool calls are parsed from each family's replies, also under a grammar."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from chat_models import GEMMA, HARMONY, VOCABULARY, XML, text_of, tokenizer_with

from p2pnet.language.generation.constrained_decoding import GrammarMatcher, Vocabulary
from p2pnet.language.text.reasoning import Reasoning, ReplyReader
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.language.text.tool_call_grammars import tool_call_grammar
from p2pnet.language.text.tool_calls import CallPart, CallReader

USER = [{"role": "user", "content": "Hi"}]
SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {
        "text": {"type": "string"},
        "days": {"type": "integer"},
        "unit": {"enum": ["C", "F", None]},
        "place": {"anyOf": [{"$ref": "#/$defs/Place"}, {"type": "null"}]},
        "exact": {"type": "boolean"},
    },
    "required": ["text", "days"],
    "$defs": {"Place": {"type": "object", "properties": {"x": {"type": "number"}}}},
}
CODED = {"type": "object", "properties": {"code": {"type": "string", "pattern": "^[A-Z]{2}$"}}}
TOOLS = [
    {"function": {"name": "note", "parameters": SCHEMA}},
    {"function": {"name": "country", "parameters": CODED}},
]
JSON_CALL = '<tool_call>\n{"name": "note", "arguments": {}}\n</tool_call>'


def read(reply: str, size: int, *, separate: bool = True) -> tuple[str, str, list[Any]]:
    """The reasoning, text and calls of a reply that is streamed in pieces of this size."""
    reader = ReplyReader(CallReader({"note": SCHEMA}), separate=separate)
    pieces = [reply[place : place + size] for place in range(0, len(reply), size)]
    parts = [*(part for piece in pieces for part in reader.feed(piece)), *reader.finish()]
    calls = [part for part in parts if isinstance(part, CallPart)]
    return (
        "".join(part.text for part in parts if isinstance(part, Reasoning)),
        "".join(part for part in parts if isinstance(part, str)),
        [
            (head.name, "".join(part.arguments for part in calls if part.id == head.id))
            for head in calls
            if head.name
        ],
    )


def decoded(tokenizer: PretrainedTokenizer, reply: str, messages: Any = USER, **how: bool) -> str:
    decoder = tokenizer.reply_decoder(tokenizer.converse(messages, **how))
    return "".join(map(decoder.feed, tokenizer.encode(reply))) + decoder.finish()


def xml(name: str = "note", **values: str) -> str:
    body = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
    return f"<tool_call>\n<function={name}>\n{body}</function>\n</tool_call>"


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize(
    ("reply", "reasoning", "text", "calls"),
    [
        ("<think>\nSo 1 < 2.\n\nYes.\n</think>\n\nIt is. ", "So 1 < 2.\n\nYes.", "It is. ", 0),
        ("\n<think>\n\n</think>\n\nHi", "", "Hi", 0),
        ("<think>\nCut off </thi", "Cut off </thi", "", 0),
        ("Write <think>a</think>", "", "Write <think>a</think>", 0),
        ("<thi", "", "<thi", 0),
        (f"<think>\nOr {JSON_CALL}?\n</think>\n\nNo.", f"Or {JSON_CALL}?", "No.", 0),
        (f"<think>\nNever closed.\n{JSON_CALL}", "Never closed.", "", 1),
        (f"<think>\nHm.\n</think>\n\nI look.\n{JSON_CALL}", "Hm.", "I look.", 1),
    ],
)
def test_reasoning_is_separated(
    reply: str, reasoning: str, text: str, calls: int, size: int
) -> None:
    expected = [("note", "{}")] * calls
    assert read(reply, size) == (reasoning, text, expected)
    inline = reply.removesuffix(f"\n{JSON_CALL}") if calls else reply
    assert read(reply, size, separate=False) == ("", inline, expected)


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, {}),
        ({"text": "12", "days": "12"}, {"text": "12", "days": 12}),
        ({"text": '\n "ö"\\ <b>\n</p>\n'}, {"text": '\n "ö"\\ <b>\n</p>\n'}),
        ({"text": "", "unit": "None", "exact": "True"}, {"text": "", "unit": None, "exact": True}),
        ({"unit": "C", "place": '{"x": 1.5}'}, {"unit": "C", "place": {"x": 1.5}}),
        ({"days": "many", "a": "[1]", "b": "NaN"}, {"days": "many", "a": [1], "b": "NaN"}),
    ],
)  # fmt: skip
def test_xml_calls_are_typed_by_the_schema(values: Any, expected: Any, size: int) -> None:
    _, text, calls = read(f"I look.\n\n{xml(**values)}\n{xml('other')}", size)
    assert text == "I look."
    assert [(name, json.loads(given)) for name, given in calls] == [
        ("note", expected),
        ("other", {}),
    ]


def test_an_xml_call_that_is_cut_off_never_looks_complete() -> None:
    call = xml(text="A long note", days="3")
    for end in range(call.index("</function>") + len("</function>")):
        _, text, calls = read(call[:end], 1)
        assert (text == call[:end]) != bool(calls)
        assert not any(given.endswith("}") for _, given in calls)
    assert read(call[: call.index(" note")], 1)[2] == [("note", '{"text": "A long')]


def test_reasoning_that_the_template_opened_gets_its_tag() -> None:
    tokenizer = tokenizer_with(XML)
    assert decoded(tokenizer, "Hm.\n</think>\n\nHi") == "<think>\nHm.\n</think>\n\nHi"
    assert decoded(tokenizer, "{}", constrained=True) == "{}"
    assert text_of(tokenizer, tokenizer.converse(USER, constrained=True)).endswith("</think>\n\n")


@pytest.mark.parametrize("opened", [False, True])
def test_gemma_reasons_and_calls(opened: bool) -> None:
    call = 'call:note{days:2,place:{tags:[<|"|>a,b:c<|"|>],x:1.5},text:<|"|>"ö"\n<|"|>}'
    reply = f"Hm.\n<channel|><|tool_call>{call}<tool_call|><|tool_call>call:other{{}}<tool_call|>"
    messages = [*USER, {"role": "tool", "content": "sunny"}] if opened else USER
    reply = reply if opened else f"<|channel>thought\n{reply}"
    reasoning, text, calls = read(decoded(tokenizer_with(GEMMA), reply, messages), 1)
    given = {"days": 2, "place": {"tags": ["a,b:c"], "x": 1.5}, "text": '"ö"\n'}
    assert (reasoning, text) == ("Hm.", "")
    assert [(name, json.loads(found)) for name, found in calls] == [("note", given), ("other", {})]


def test_a_json_answer_of_gpt_oss_is_in_its_final_channel() -> None:
    tokenizer = tokenizer_with(HARMONY)
    prompt = text_of(tokenizer, tokenizer.converse(USER, constrained=True))
    assert prompt.endswith("<|start|>assistant<|channel|>final<|message|>")
    assert decoded(tokenizer, " to", constrained=True) == " to"


RIGHT, WRONG = '{"text": "a", "days": 3}', '{"text": "a", "days": "x"}'
ANALYSIS = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
HEADER = "<|channel|>commentary to=functions.note <|constrain|>json<|message|>"


@pytest.mark.parametrize(
    ("template", "calls", "answers", "wrong"),
    [
        (
            XML,
            [
                xml(text="a\n<b>", days="3"),
                xml(text="", days="-1", unit="null", place='{"x": 2}', exact="true"),
                '<tool_call>\n{"name": "country", "arguments": {"code": "IT"}}\n</tool_call>',
            ],
            ["Hm.\n</think>\n\nHi"],
            [
                xml(text="a"),
                xml(text="a", days="x"),
                xml(text="a", days="3", unit="K"),
                xml(text="a", days="3", place='{"x": "a"}'),
                xml("country", code="Italy"),
                xml("other"),
            ],
        ),
        (
            HARMONY,
            [
                ANALYSIS + HEADER + RIGHT,
                f" to=functions.note<|channel|>commentary json<|message|>{RIGHT}",
            ],
            [f"{ANALYSIS}<|channel|>final<|message|>Hi"],
            [HEADER + WRONG, HEADER.replace("note", "other") + RIGHT, "Hi"],
        ),
        (
            GEMMA,
            [f"<|tool_call>call:note{RIGHT}<tool_call|>" * 2],
            ["<|channel>thought\nHm.<channel|>Hi"],
            [f"<|tool_call>call:note{WRONG}<tool_call|>"],
        ),
        (
            "{{ tools }}<tool_call>",
            ['<tool_call>\n{"name": "note", "arguments": ' + RIGHT[:-1] + ', "place": {"x": 1}}}'
             "\n</tool_call>"],
            ["Hi"],
            [JSON_CALL],
        ),
    ],
    ids=["xml", "harmony", "gemma", "json with references"],
)  # fmt: skip
def test_strict_tools_allow_each_family_its_own_format(
    template: str, calls: list[str], answers: list[str], wrong: list[str]
) -> None:
    tokenizer = tokenizer_with(template)
    vocabulary, logits = Vocabulary(tokenizer), np.zeros(VOCABULARY, np.float32)

    def fits(reply: str, *, must: bool) -> bool:
        guide = GrammarMatcher(vocabulary, tool_call_grammar(TOOLS, tokenizer.calls, must=must))
        for token in [*tokenizer.encode(reply), min(tokenizer.ends)]:
            if guide.allowed(logits)[token] != 0:
                return False
            guide.add(token)
        return True

    replies = [*calls, *answers, *wrong]
    assert [reply for reply in replies if fits(reply, must=False)] == calls + answers
    assert [reply for reply in replies if fits(reply, must=True)] == calls
    for reply in calls:
        _, _, found = read(decoded(tokenizer, reply), 1)
        assert found
        assert all(isinstance(json.loads(given), dict) for _, given in found)
