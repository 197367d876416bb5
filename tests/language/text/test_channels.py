"""gpt-oss's channels are decoded to the tags that other models use."""

from __future__ import annotations

import json

import pytest
from scripted_model import tokenizer_files
from tokenizers import Tokenizer as Model

from p2pnet.language.text.channels import HARMONY_TOKENS
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.language.text.tool_calls import CallReader

FINAL = "<|start|>assistant<|channel|>final<|message|>"
ANSWERS = {
    f"<|channel|>analysis<|message|>A greeting.<|end|>{FINAL}Hellö!": (
        "<think>\nA greeting.\n</think>\n\nHellö!"
    ),
    "<|channel|>final<|message|>to=you": "to=you",
    '{"name": "Ann"}': '{"name": "Ann"}',
    " to": " to",
    "<|channel|>analysis<|message|>So lo": "<think>\nSo lo",
    "": "",
}
HEADS = (
    "<|channel|>commentary to=functions.weather <|constrain|>json",
    " to=functions.weather<|channel|>commentary json",
)


@pytest.fixture(scope="module")
def tokenizer() -> PretrainedTokenizer:
    files = tokenizer_files()
    model = Model.from_str(files["tokenizer.json"])
    model.add_special_tokens(list(HARMONY_TOKENS))
    return PretrainedTokenizer({**files, "tokenizer.json": model.to_str()})


def decode_answer(tokenizer: PretrainedTokenizer, answer: str) -> list[str]:
    decoder = tokenizer.reply_decoder([])
    return [*map(decoder.feed, tokenizer.encode(answer) if answer else []), decoder.finish()]


@pytest.mark.parametrize("answer", ANSWERS)
def test_reasoning_is_separated_from_the_answer(
    tokenizer: PretrainedTokenizer, answer: str
) -> None:
    assert "".join(decode_answer(tokenizer, answer)) == ANSWERS[answer]


@pytest.mark.parametrize("head", HEADS)
def test_tools_are_called(tokenizer: PretrainedTokenizer, head: str) -> None:
    given = {"city": "Köln", "days": [1, 2]}
    answer = (
        "<|channel|>analysis<|message|>They ask for rain.<|end|><|start|>assistant"
        # the closing token ends the reply, and is not decoded
        f"{head}<|message|>{json.dumps(given)}"
    )
    reader = CallReader({"weather": {}})
    parts = [part for text in decode_answer(tokenizer, answer) for part in reader.feed(text)]
    parts += reader.finish()
    calls = [part for part in parts if not isinstance(part, str)]
    assert "".join(part for part in parts if isinstance(part, str)).startswith("<think>\nThey ask")
    assert [call.name for call in calls if call.name] == ["weather"]
    assert json.loads("".join(call.arguments for call in calls)) == given


def test_reasoning_of_earlier_turns_is_not_in_the_prompt(tokenizer: PretrainedTokenizer) -> None:
    conversation = [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "<think>\nA greeting.\n</think>\n\nHello!"},
    ]
    read = b"".join(map(tokenizer.spell, tokenizer.converse(conversation))).decode()
    assert "Hello!" in read
    assert "greeting" not in read
