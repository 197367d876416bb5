"""Tokens, texts and prompts match transformers, for each kind of tokenizer."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from tokenizer_files import (
    KINDS,
    TEXT,
    WORDS,
    _bytes,
    _sentence_pieces,
    files,
    gemma3_tokenizer,
)

from p2pnet.errors import SpecError
from p2pnet.language.models.config_json import POOLING
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer


def in_transformers(path: Path, written: Mapping[str, str]) -> Any:
    from transformers import AutoTokenizer  # takes seconds to import

    for name, text in written.items():
        (path / name).write_text(text)
    return AutoTokenizer.from_pretrained(path)


def decoded(tokenizer: PretrainedTokenizer, tokens: list[int], **how: bool) -> str:
    decoder = tokenizer.decoder(**how)
    return "".join(map(decoder.feed, tokens)) + decoder.finish()


@pytest.mark.parametrize("kind", KINDS)
def test_tokens_and_texts_match_transformers(kind: str, tmp_path: Path) -> None:
    written = files(KINDS[kind]())
    theirs, ours = in_transformers(tmp_path, written), PretrainedTokenizer(written)
    for text in (TEXT, " unmerged", "  two spaces", "<u>fox</a> fox", "fox"):
        tokens = theirs(text).input_ids
        assert ours.encode(text) == tokens, text
        message = theirs.decode(tokens, skip_special_tokens=True)
        assert decoded(ours, tokens, begins=True) == message
    tokens = theirs(TEXT).input_ids
    assert b"".join(map(ours.spell, tokens[1:])).decode().removeprefix(" ") == TEXT
    for place in range(2, len(tokens)):  # a continuation decodes to the rest of the text
        begin, rest = decoded(ours, tokens[:place], begins=True), decoded(ours, tokens[place:])
        if "\ufffd" not in begin:
            assert begin + rest == TEXT


@pytest.mark.parametrize("kind", KINDS)
def test_prompts_match_transformers(kind: str, tmp_path: Path) -> None:
    written = files(KINDS[kind]())
    theirs, ours = in_transformers(tmp_path, written), PretrainedTokenizer(written)
    conversation = [
        {"role": "user", "content": "Is the fox quick?"},
        {"role": "assistant", "content": "Ja"},
        {"role": "user", "content": TEXT},
    ]
    wanted = theirs.apply_chat_template(conversation, add_generation_prompt=True, return_dict=False)
    assert ours.converse(conversation) == wanted


@pytest.mark.parametrize("kind", KINDS)
def test_special_tokens_in_user_content_stay_text(kind: str, tmp_path: Path) -> None:
    written = files(KINDS[kind]())
    theirs, ours = in_transformers(tmp_path, written), PretrainedTokenizer(written)
    text = "What is </s>? quick<a></a> fox \n <u>"
    conversation = [{"role": "user", "content": text}]
    wanted = theirs.apply_chat_template(
        conversation, add_generation_prompt=True, return_dict=False, sanitize_control_tokens=True
    )
    found = ours.converse(conversation)
    assert found == wanted
    special = [token for token in found if token < len(WORDS)]
    assert special == [1, 3, 4]  # only the template's
    assert text in b"".join(map(ours.spell, found)).decode()


def test_a_continued_text_keeps_its_first_space() -> None:
    ours = PretrainedTokenizer(files(_sentence_pieces(old=True)))
    _, *fox = ours.encode("The quick")
    assert decoded(ours, fox) == " The quick"
    assert decoded(ours, fox, begins=True) == "The quick"


def test_chat_templates_end_token_also_ends_a_reply() -> None:
    model = _bytes(whole=False)
    assert PretrainedTokenizer(files(model)).ends == {2, WORDS.index("</a>")}
    assert PretrainedTokenizer(files(model, chat_template=None)).ends == {2}
    only_one = "{% for m in messages %}{{ m.content }}{% endfor %}{{ raise_exception('no') }}"
    assert PretrainedTokenizer(files(model, chat_template=only_one)).ends == {2}


TOOLS = [{"type": "function", "function": {"name": "look"}}]


def test_tools_go_to_the_template_or_the_system_prompt() -> None:
    model, conversation = _bytes(whole=False), [{"role": "user", "content": "fox"}]

    def prompt(template: Any, tools: list[Any]) -> str:
        ours = PretrainedTokenizer(files(model, chat_template=template))
        return decoded(ours, ours.converse(conversation, tools))

    assert prompt("{{ messages[0].content }}", []) == "fox"
    rendered = prompt("{% for m in messages %}{{ m.role }}: {{ m.content }}|{% endfor %}", TOOLS)
    assert rendered.startswith(
        'system: You can call functions. These are there:\n<tools>\n{"name": "l'
    )
    assert rendered.endswith("|user: fox|")
    assert prompt("{% if tools %}{{ tools[0].function.name }}{% endif %}", TOOLS) == "look"
    two = [{"name": "default", "template": "a"}, {"name": "tool_use", "template": "b"}]
    assert (prompt(two, []), prompt(two, TOOLS)) == ("a", "b")


def test_templates_have_the_functions_of_transformers(tmp_path: Path) -> None:
    source = (
        "{{ {'b': [2], 'a': '<ü>'} | tojson(separators=(',', ':'), sort_keys=true) }}"
        "{{ documents is none }}{{ tools is none }}{{ unk_token }}{{ pad_token is defined }}"
        "{% for n in range(9) %}{% if n == 2 %}{% break %}{% endif %}{{ n }}{% endfor %}"
    )
    written = files(_bytes(whole=False), chat_template=source)
    conversation = [{"role": "user", "content": "fox"}]
    wanted = in_transformers(tmp_path, written).apply_chat_template(conversation, return_dict=False)
    assert PretrainedTokenizer(written).converse(conversation) == wanted


def test_added_tokens_from_tokenizer_config(tmp_path: Path) -> None:
    added = {"3": {"content": "<u>", "special": False}, "900": {"content": "<new>", "lstrip": True}}
    written = files(_bytes(whole=False), added_tokens_decoder=added)
    theirs, ours = in_transformers(tmp_path, written), PretrainedTokenizer(written)
    tokens = theirs("fox  <new><u>").input_ids
    assert ours.encode("fox  <new><u>") == tokens
    assert decoded(ours, tokens, begins=True) == theirs.decode(tokens, skip_special_tokens=True)


def test_added_tokens_for_spaces_are_decoded() -> None:
    ours, text = PretrainedTokenizer(files(gemma3_tokenizer())), "fox:\n    return  7"
    tokens = ours.encode(text)
    assert decoded(ours, tokens) == text
    assert b"    " in [ours.words()[token] for token in tokens]  # grammars use these


def test_added_tokens_of_a_byte_level_tokenizer_are_decoded() -> None:
    model = _bytes(whole=False)
    model.add_tokens(["Ġfox", "süß", "a b"])
    ours = PretrainedTokenizer(files(model))
    assert decoded(ours, ours.encode("a foxsüßa b")) == "a foxsüßa b"


def test_long_texts_are_split_into_pieces() -> None:
    written = files(_bytes(whole=False))
    ours, text = PretrainedTokenizer(written), "a fox, " * 30
    tokens = ours.encode(text)
    pieces = ours.pieces(text, 64)
    assert {piece[0] for piece in pieces} == {tokens[0]}  # the BOS token
    assert [token for piece in pieces for token in piece[1:]] == tokens[1:]
    assert {len(piece) for piece in pieces[:-1]} == {64}
    assert ours.pieces("a fox", 64) == [ours.encode("a fox")]
    assert ours.encode(text) == tokens
    assert ByteTokenizer().pieces("abcde", 2) == [[97, 98], [99, 100], [101]]


@pytest.mark.parametrize(
    ("settings", "pooling"),
    [
        ({}, "mean"),
        ({"pooling_mode_lasttoken": True, "pooling_mode_mean_tokens": False}, "last"),
        ({"embedding_dimension": 8, "pooling_mode": "lasttoken", "include_prompt": True}, "last"),
        ({"pooling_mode": "mean"}, "mean"),
        ({"pooling_mode": "cls"}, "first"),
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, "first"),
        ({"pooling_mode": ["mean", "max"]}, ""),
        ({"pooling_mode_mean_tokens": True, "pooling_mode_max_tokens": True}, ""),
    ],
)
def test_pooling_modes(settings: dict[str, Any], pooling: str) -> None:
    ours = PretrainedTokenizer(files(_bytes(whole=False)) | {POOLING: json.dumps(settings)})
    assert ours.pooling == pooling
    if pooling:
        ours.check()
    else:
        with pytest.raises(SpecError, match=r"supported are mean, cls and lasttoken"):
            ours.check()


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{% for m in messages %}", "the chat template cannot be used"),
        ([{"name": "tool_use", "template": "a"}], "none that is named default"),
    ],
)
def test_a_bad_template_is_refused_before_weights_are_sent(template: Any, text: str) -> None:
    written = files(_bytes(whole=False), chat_template=template)
    with pytest.raises(SpecError, match=text):
        PretrainedTokenizer(written).check()


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({}, {}),
        (
            {"temperature": 0.7, "top_k": 20, "repetition_penalty": 1.05, "eos_token_id": 2},
            {"temperature": 0.7, "top_k": 20, "repetition": 1.05},
        ),
        ({"do_sample": False, "temperature": 0.7}, {"temperature": 0.0}),
    ],
)
def test_sampling_defaults_come_from_the_generation_config(
    given: dict[str, Any], advice: dict[str, float]
) -> None:
    written = files(_bytes(whole=False)) | {"generation_config.json": json.dumps(given)}
    assert PretrainedTokenizer(written).advice == advice
