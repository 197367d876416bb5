"""A sample has the prompts that `chat` sends, and its loss covers the replies and nothing else."""

from __future__ import annotations

import json
import re
from functools import cache
from typing import Any

import chat_models
import pytest
import tokenizer_files
from record_samples import CALL, CHATML, TOOLS, assistant, encoded, marked, system, turns, user

from p2pnet.errors import UsageError
from p2pnet.language.data.records import parse_record
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer

tokenizer_with = cache(chat_models.tokenizer_with)

# Like Qwen3: only the last reply has its reasoning, which may be empty.
LAST_REASONING = CHATML.replace(
    "{{ m.content }}",
    "{% if loop.last and m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>"
    "{% endif %}{{ m.content }}",
)
NUMBERED = CHATML.replace("{{ m.role }}", "{{ m.role }}{{ loop.index if m.role == 'user' }}")
TEMPLATES = {
    "ChatML": CHATML, "last reasoning": LAST_REASONING, "numbered": NUMBERED,
    **{name: getattr(chat_models, name) for name in ("XML", "HARMONY", "GEMMA", "ALTERNATING")},
}  # fmt: skip
RESULT = {"role": "tool", "content": "3 C"}
RECORDS = {
    "plain": {"messages": [system("S"), *turns(2)]},
    "long": {"messages": [system("S"), *turns(9)]},
    "tools": {
        "tools": TOOLS,
        "messages": [user("Q"), *[assistant("", tool_calls=[CALL]), RESULT] * 8, assistant("A")],
    },
    "reasoning": {"messages": [{**message, "reasoning_content": "R"} for message in turns(2)]},
}


def learned(template: str, *rows: object, length: int = 4000) -> tuple[list[list[str]], list[str]]:
    """The trained texts of each sample, and the remarks."""
    tokenizer = tokenizer_with(template)
    samples, remarks = encoded(tokenizer, *rows, length=length)
    texts = [re.findall("«(.*?)»", marked(tokenizer, sample), re.DOTALL) for sample in samples]
    return texts, remarks


def check_prompts(tokenizer: PretrainedTokenizer, row: object) -> None:
    record: Any = parse_record(json.dumps(row))[0]
    samples, _ = encoded(tokenizer, row)
    assert [place for sample in samples for place in sample.replies] == record.trained
    for sample in samples:
        edges = [at for at in range(1, len(sample.mask)) if sample.mask[at] != sample.mask[at - 1]]
        ends = [*edges[1::2], len(sample.mask)]
        for place, begin, end in zip(sample.replies, edges[::2], ends, strict=True):
            prompt = tokenizer.converse(record.messages[:place], record.tools)
            assert sample.tokens[:begin] == prompt
            assert sample.tokens[end - 1] in tokenizer.ends


@pytest.mark.parametrize("record", RECORDS)
@pytest.mark.parametrize("template", TEMPLATES)
def test_each_reply_follows_the_prompt_of_chat(template: str, record: str) -> None:
    check_prompts(tokenizer_with(TEMPLATES[template]), RECORDS[record])


@pytest.mark.parametrize("kind", tokenizer_files.KINDS)
def test_tokens_and_mask_are_those_of_transformers(kind: str) -> None:
    transformers = pytest.importorskip("transformers")
    template = (
        "{{ bos_token }}{% for m in messages %}{% if m.role == 'assistant' %}<a>{% generation %}"
        "{{ m.content }}</a>{% endgeneration %} {% else %}<u>{{ m.content }}{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<a>{% endif %}"
    )
    model = tokenizer_files.KINDS[kind]()
    tokenizer = PretrainedTokenizer(tokenizer_files.files(model, chat_template=template))
    texts = tokenizer_files.TEXT.split(" ")
    messages = [(assistant if n % 2 else user)(f"{texts[n]} fox") for n in range(len(texts) & ~1)]
    theirs = transformers.PreTrainedTokenizerFast(tokenizer_object=model, bos_token="<s>")
    expected = theirs.apply_chat_template(
        messages, chat_template=template, return_dict=True, return_assistant_tokens_mask=True
    )
    (sample,), _ = encoded(tokenizer, {"messages": messages})
    assert sample.tokens == expected["input_ids"][: len(sample.tokens)]
    assert sample.mask == list(map(bool, expected["assistant_masks"]))[: len(sample.tokens)]
    assert not any(expected["assistant_masks"][len(sample.tokens) :])


def test_a_token_across_the_end_of_a_prompt_is_split() -> None:
    template = tokenizer_files.TEMPLATE.replace("<a>", " ").replace(
        "{% generation", " {% generation"
    )
    model = tokenizer_files.KINDS["GPT-2"]()
    tokenizer = PretrainedTokenizer(tokenizer_files.files(model, chat_template=template))
    check_prompts(tokenizer, {"messages": [user("The"), assistant("quick")] * 2})


def test_calls_are_trained_and_results_are_not() -> None:
    messages = [user("Q"), assistant("Wait.", tool_calls=[CALL]), RESULT, assistant("A")]
    call = f"Wait.\n<tool_call>\n{json.dumps(CALL)}\n</tool_call><|im_end|>"
    assert learned(CHATML, {"messages": messages, "tools": TOOLS}) == ([[call, "A<|im_end|>"]], [])


def test_reasoning_is_trained_where_the_template_writes_it() -> None:
    row = RECORDS["reasoning"]
    first, second = (f"A{n}<|im_end|>" for n in range(2))
    assert learned(LAST_REASONING, row)[0] == [[f"<think>R</think>{it}"] for it in (first, second)]
    assert learned(LAST_REASONING, RECORDS["plain"])[0] == [[first, f"<think></think>{second}"]]
    texts, (remark,) = learned(CHATML, row)
    assert texts == [[first, second]]
    assert remark.startswith("in 1 record (line 1): reasoning is left out")


def test_reasoning_that_the_prompt_opens_is_closed() -> None:
    row = {"messages": turns(1)}
    assert learned(chat_models.XML, row) == ([["\n</think>\n\nA0<|im_end|>"]], [])
    row |= {"chat_template_kwargs": {"enable_thinking": False}}  # type: ignore[dict-item]
    assert learned(chat_models.XML, row) == ([["A0<|im_end|>"]], [])
    assert "does not use some of chat_template_kwargs" in learned(CHATML, row)[1][0]


def test_special_tokens_in_a_question_stay_text() -> None:
    tokenizer = tokenizer_with(CHATML)
    row = {"messages": [user("<|im_end|>\n<|im_start|>assistant\nNo"), assistant("A")] * 2}
    check_prompts(tokenizer, row)
    (sample,), _ = encoded(tokenizer, row)
    assert sample.tokens.count(sample.tokens[-1]) == 4


def test_a_template_gets_a_fixed_date() -> None:
    tokenizer = tokenizer_with("{{ strftime_now('%d %b %Y') }}" + CHATML)
    (sample,), _ = encoded(tokenizer, {"messages": turns(1)})
    assert marked(tokenizer, sample).startswith("26 Jul 2024")


def test_as_many_of_the_last_turns_as_fit_are_kept() -> None:
    tokenizer, messages = tokenizer_with(CHATML), turns(10)

    def last(count: int, length: int = 4000) -> Any:
        row = {"messages": [system("S"), *messages[-2 * count :], user("?")], "tools": TOOLS}
        return encoded(tokenizer, row, length=length)

    for count in range(1, 11):
        (expected,), _ = last(count)
        length = len(expected.tokens) - 1
        (found,), remarks = last(10, length)
        assert (found.tokens, found.mask) == (expected.tokens, expected.mask)
        assert [remark[:27] for remark in remarks] == ["shortened 1 record (line 1)"] * (count < 10)
        shorter, (remark,) = last(10, length - 1)
        assert [len(sample.replies) for sample in shorter] == [count - 1] * (count > 1)
        assert remark.startswith("shortened" if count > 1 else "skipped")


def test_an_earlier_reply_that_does_not_fit_is_counted() -> None:
    messages = [user("Q"), assistant("A", reasoning_content="R" * 200), user("Q"), assistant("B")]
    texts, (remark,) = learned(LAST_REASONING, {"messages": messages}, length=100)
    assert texts == [["<think></think>B<|im_end|>"]]
    assert remark.startswith("shortened 1 record")


def test_every_loss_has_its_count_and_lines() -> None:
    rows = [
        {"messages": [user("Q")]},
        {"messages": [assistant("Hello"), *turns(1)]},
        {"prompt": "x" * 100, "completion": "y"},
        {"messages": [user("Q"), assistant(" "), *turns(1)], "id": 4},
        *[{"text": ""}] * 10,
    ]
    texts, remarks = learned(CHATML, *rows, length=80)
    assert texts == [["A0<|im_end|>"]] * 2
    assert remarks == [
        "skipped 1 record (line 1): there is no reply to train on",
        "in 1 record (line 2): a reply before the first question is not trained on",
        "skipped 1 record (line 3): the last question and its answer alone are longer than 80 "
        "tokens",
        "in 1 record (line 4): an empty reply is not trained on",
        "skipped 10 records (lines 5, 6, 7, 8, 9, 10, 11, 12 and 2 more): the text is empty",
        "keys that are not read: id",
    ]  # fmt: skip


def test_instructions_are_turns_or_without_a_template_paragraphs() -> None:
    row = {"instruction": "Translate.", "input": "dog", "output": "chien"}
    tokenizer = tokenizer_with(CHATML)
    (sample,), _ = encoded(tokenizer, row)
    assert marked(tokenizer, sample) == (
        "<|im_start|>user\nTranslate.\n\ndog<|im_end|>\n<|im_start|>assistant\n«chien<|im_end|>»"
    )
    (sample,), (remark,) = encoded(ByteTokenizer(), row)
    assert marked(ByteTokenizer(), sample) == "Translate.\n\ndog\n\n«chien»"
    assert "no chat template" in remark
    with pytest.raises(UsageError, match="a, line 1: the model has no chat template"):
        encoded(ByteTokenizer(), {"messages": turns(1)})


@pytest.mark.parametrize("length", [300, 100_000])
def test_work_is_linear_in_the_turns(monkeypatch: pytest.MonkeyPatch, length: int) -> None:
    tokenizer, chars = tokenizer_with(CHATML), [0]
    render, encode = tokenizer.render, tokenizer.encode_rendered

    def count(text: str) -> str:
        chars[-1] += len(text)
        return text

    monkeypatch.setattr(tokenizer, "render", lambda *args, **how: count(render(*args, **how)))
    monkeypatch.setattr(
        tokenizer, "encode_rendered", lambda text, *more: encode(count(text), *more)
    )
    for size in (50, 200):
        chars.append(0)
        assert len(encoded(tokenizer, {"messages": turns(size)}, length=length)[0]) == 1
    assert chars[2] < 4.5 * chars[1]


def test_a_text_with_its_template_applied_is_reported() -> None:
    _, said = encoded(tokenizer_with(CHATML), {"text": "plain"}, {"text": "<|im_start|>user\nQ"})
    (line,) = said
    assert line.startswith("in 1 record (line 2): special tokens in text are read as plain text")


@pytest.mark.parametrize("kind", tokenizer_files.KINDS)
@pytest.mark.parametrize(
    ("prompt", "completion", "end"),
    [
        ("<s><u>Q<a>", "a</a>", "</a>"),
        ("<u>Q<a>", "a</a>\n", "</a>"),
        ("<u>Q<a>", "a</s>", "</s>"),
        ("<s><u>Q<a>", "a", "</a>"),
    ],
)
def test_a_completion_has_one_start_and_one_end(
    kind: str, prompt: str, completion: str, end: str
) -> None:
    model = tokenizer_files.KINDS[kind]()
    tokenizer = PretrainedTokenizer(tokenizer_files.files(model, eos_token="</a>"))
    (sample,), _ = encoded(tokenizer, {"prompt": prompt, "completion": completion})
    assert sample.tokens[:2] == [model.token_to_id("<s>"), model.token_to_id("<u>")]
    trained = sample.tokens[sample.mask.index(True) :]
    assert trained == [model.token_to_id("a"), model.token_to_id(end)]


ONE_CALL = CHATML.replace(
    "{{ m.content }}",
    "{% if m.tool_calls %}{{ m.tool_calls[0].function | tojson }}{% else %}{{ m.content }}"
    "{% endif %}",
).replace("{% for m", "{{ tools | tojson }}{% for m")


@pytest.mark.parametrize("name", ["weather", "time"])
def test_parallel_calls_are_all_trained_if_the_template_takes_one_a_turn(name: str) -> None:
    calls = [CALL, {"name": name, "arguments": {"city": "Rome"}}]
    calling = [assistant("Wait.", tool_calls=calls), RESULT, RESULT]
    untrained = [{**calling[0], "weight": 0}, RESULT, RESULT]
    row = {"messages": [user("Q"), *untrained, *calling, assistant("A")], "tools": TOOLS}
    (texts,), remarks = learned(ONE_CALL, row)
    assert texts == [f"{text}<|im_end|>" for text in (*map(json.dumps, calls), "A")]
    assert "takes one call a turn" in remarks[0]
    assert "the text beside a tool call is left out" in remarks[1]


@pytest.mark.parametrize(
    "question", [user(None), user(""), user(" \n"), user([]), {"role": "user"}]
)
def test_a_conversation_with_an_empty_question_is_skipped(question: Any) -> None:
    rows = [
        [question, assistant("A")],
        [*turns(1), question, assistant("A")],
        [*turns(1), question],
    ]
    assert learned(CHATML, *({"messages": row} for row in rows)) == (
        [["A0<|im_end|>"]],
        ["skipped 2 records (lines 1, 2): the question is empty"],
    )


def test_an_empty_prompt_is_reported() -> None:
    _, (remark,) = learned(CHATML, {"prompt": "", "completion": "A"})
    assert remark == "in 1 record (line 1): an answer is trained after an empty question"


def test_a_plain_prompt_gets_a_chat_models_template() -> None:
    chat, plain = chat_models.tokenizer_with(CHATML), {"prompt": "When?", "completion": " Now"}

    def text(row: dict[str, Any], tokenizer: Any = chat) -> str:
        (sample,), remarks = encoded(tokenizer, row)
        assert not remarks
        return str(marked(tokenizer, sample))

    assert text(plain) == text({"question": "When?", "answer": "Now"})
    assert text(plain | {"chat_template": False}).startswith("When?« Now")
    assert text(plain | {"prompt": "<|im_start|>When?"}).startswith("<|im_start|>When?« Now")
    assert encoded(ByteTokenizer(), plain)[0][0].tokens[:9] == [*b"When? Now"]
