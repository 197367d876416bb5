"""The tool calls and reasoning of Ministral 3, LFM2 and Granite 3, in replies and in prompts."""

from __future__ import annotations

import json
from typing import Any

import pytest
from scripted_model import tokenizer_files
from tokenizers import Tokenizer as Model

from p2pnet.errors import UsageError
from p2pnet.language.generation.constrained_decoding import GrammarMatcher, Vocabulary
from p2pnet.language.text.channels import MISTRAL_TOKENS, PYTHONIC_TOKENS
from p2pnet.language.text.pythonic_tool_calls import END, START
from p2pnet.language.text.roles import PROBE_TOOL
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.language.text.tool_call_grammars import tool_call_grammar
from p2pnet.language.text.tool_calls import CallReader

# Each family's special tokens, and the text by which its template is recognized.
FAMILIES = {
    "ministral": (MISTRAL_TOKENS, "[THINK] [TOOL_CALLS] [ARGS] tool_calls"),
    "lfm2": (PYTHONIC_TOKENS, "List of tools: ["),
    "granite": (("<|tool_call|>",), "<|tool_call|>"),
}
CONTENTS = "{% if tools %}Tools.{% endif %}{% for m in messages %}{{ m.content }}{% endfor %}"


def tokenizer_of(family: str) -> PretrainedTokenizer:
    files, (tokens, sign) = tokenizer_files(), FAMILIES[family]
    model = Model.from_str(files["tokenizer.json"])
    model.add_special_tokens(list(tokens))
    files |= {"tokenizer.json": model.to_str(), "chat_template.jinja": f"{{# {sign} #}}{CONTENTS}"}
    return PretrainedTokenizer(files)


def read(family: str, reply: str) -> tuple[str, list[tuple[str, Any]]]:
    """A reply's text, and the name and arguments of each call."""
    tokenizer, reader = tokenizer_of(family), CallReader({"probe": {}})
    decoder = tokenizer.reply_decoder([])
    texts = [*map(decoder.feed, tokenizer.encode(reply)), decoder.finish()]
    text, names, arguments = "", [], []
    for part in [part for piece in texts for part in reader.feed(piece)] + reader.finish():
        if isinstance(part, str):
            text += part
        elif part.name:
            names.append(part.name)
            arguments.append(part.arguments)
        else:
            arguments[-1] += part.arguments
    return text, list(zip(names, map(json.loads, arguments), strict=True))


def rendered(family: str, **reply: Any) -> str:
    messages = [{"role": "user", "content": ""}, {"role": "assistant", **reply}]
    return tokenizer_of(family).render(messages, prompt=False)


def test_ministral_reasons_and_calls_tools() -> None:
    reply = '[THINK]Hm.[/THINK]Wait.[TOOL_CALLS]a[ARGS]{"x": [1]}[TOOL_CALLS]b[CALL_ID]7[ARGS]{}'
    text, calls = read("ministral", reply)
    assert (text, calls) == ("<think>\nHm.\n</think>\n\nWait.", [("a", {"x": [1]}), ("b", {})])
    assert rendered("ministral", content=text) == "[THINK]Hm.[/THINK]Wait."
    assert rendered("lfm2", content=text) == text


@pytest.mark.parametrize(
    ("written", "calls"),
    [
        ("[a(), get-b.c(from='f(x=1)')]", [("a", {}), ("get-b.c", {"from": "f(x=1)"})]),
        ('a(x=(-1e-3, None), y={"k": true})', [("a", {"x": [-0.001, None], "y": {"k": True}})]),
        ('[a(x="\\d\n\\"\\\\")]', [("a", {"x": '\\d\n"\\'})]),
    ],
)
def test_lfm2_calls_tools(written: str, calls: list[Any]) -> None:
    assert read("lfm2", f"{START}{written}{END}Wait.") == ("Wait.", calls)


@pytest.mark.parametrize("written", ["[a(1)]", "[a(x=y)]", '[a(x="cut', "[a())]", "[1]", "[" * 999])
def test_what_is_not_a_pythonic_call_stays_text(written: str) -> None:
    assert read("lfm2", f"So {START}{written}") == (f"So {written}", [])


@pytest.mark.parametrize("family", ["lfm2", "granite"])
def test_earlier_calls_reach_a_template_that_ignores_them(family: str) -> None:
    arguments = {"text": 'Köln\n"x"', "more": [True, {"k": None}]}
    call = {"type": "function", "function": {"name": "probe", "arguments": arguments}}
    prompt = rendered(family, content=None, tool_calls=[call, call])
    assert read(family, prompt) == ("", [("probe", arguments)] * 2)


@pytest.mark.parametrize("must", [True, False])
@pytest.mark.parametrize(
    ("family", "reply"),
    [
        ("ministral", '[TOOL_CALLS]probe[ARGS]{"text": "a"}'),
        ("lfm2", START + '[{"name": "probe", "arguments": {"text": "a"}}]' + END),
        ("granite", '[{"name": "probe", "arguments": {"text": "a"}}]'),
    ],
)
def test_a_grammar_enforces_the_arguments(family: str, reply: str, must: bool) -> None:
    tokenizer = tokenizer_of(family)
    grammar = tool_call_grammar([PROBE_TOOL], tokenizer.calls, must=must)

    def follow(text: str) -> None:
        matcher = GrammarMatcher(Vocabulary(tokenizer), grammar)
        for token in tokenizer.encode(text):
            matcher.add(token)

    follow(reply)
    assert read(family, reply) == ("", [("probe", {"text": "a"})])
    with pytest.raises(UsageError):
        follow(reply.replace('"a"', "1"))
