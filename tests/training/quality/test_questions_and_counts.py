"""How examples are found in tokens, which questions are related, and when a loss is chance."""

from __future__ import annotations

import pytest
from record_samples import assistant, user
from scripted_model import TEMPLATE, tokenizer_files

from benchmarks.corrections.questions import ORDINARY
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.ordinary_questions import (
    Question,
    is_ordinary,
    ordinary_questions,
)
from p2pnet.training.quality.paired_counts import PairedCounts
from p2pnet.training.quality.subjects import Subjects

INST = (
    "{% for m in messages %}{% if m.role == 'assistant' %} {{ m.content }}<|im_end|>"
    "{% elif m.role == 'user' %}[INST] {{ m.content }} [/INST]{% else %}{{ m.content }}{% endif %}"
    "{% endfor %}"
)


@pytest.mark.parametrize("template", [TEMPLATE, INST], ids=["chatml", "inst"])
def test_a_question_is_the_same_only_in_the_same_conversation(template: str) -> None:
    tokenizer = PretrainedTokenizer(tokenizer_files() | {"chat_template.jinja": template})
    chat = ChatFormat.of(tokenizer)

    def key(system: str, *turns: object) -> str:
        prompt = tokenizer.converse([{"role": "system", "content": system}, *turns])
        example = chat.example(prompt, [])
        assert example.question == turns[-1]["content"]
        return example.key

    asked = key("Today: 26 Jul 2026", user("Why not?"))
    assert asked == key("Today: 26 Jul 2026", user("why  not"))
    assert asked != key("Today: 2 Aug 2026", user("Why not?"))
    assert asked != key("Answer in French.", user("Why not?"))
    assert asked != key("Today: 26 Jul 2026", user("May I?"), assistant("No."), user("Why not?"))
    assert chat.example(tokenizer.encode("a document"), []) is None
    assert ChatFormat.of(ByteTokenizer()) is None


def test_a_question_in_other_words_has_the_same_subject() -> None:
    subjects = Subjects(ByteTokenizer(), ["What is the capital of Australia?", "考试在什么时候"])
    assert subjects.include("Name the Australian capital.")
    assert subjects.include("什么时候考试？")
    assert not subjects.include("What is the capital of Peru?")
    assert subjects.beginnings("What is the capital of Australia?")[-1] == "What is the"


def test_answers_are_whole_words() -> None:
    question = Question("", ("4", "北京", "Milky Way"))
    assert all(map(question.accepts, ("2 + 2 = 4.", "首都是北京。", "the **milky way**")))
    assert not any(map(question.accepts, ("It is 42.", "milky", "")))


def test_a_wrong_number_or_a_negation_is_never_right() -> None:
    question = Question("", ("4", "four", "Paris"))
    for reply in (
        "4.5",
        "-4",
        "4,000",
        "1/4",
        "twenty-four",
        "four hundred",
        "Not Paris, but Lyon",
        "Paris isn't it.",
        "No es Paris",
    ):
        assert not question.accepts(reply)
        starts = (reply[:end] for end in range(len(reply)))
        assert not any(question.accepts(start, is_complete=False) for start in starts)
    assert all(map(question.accepts, ("Not Lyon but Paris", "No, 4.", "7-3=4", "four-sided")))
    assert question.accepts("Paris. It", is_complete=False)


def test_every_answer_is_right_and_no_echo() -> None:
    for question in ordinary_questions():
        assert all(map(question.accepts, question.answers))
        assert not question.accepts(f"It is not {question.answers[0]}.")
        assert not question.accepts(question.text)
        assert not question.accepts(question.text[:-1], is_complete=False)


def test_the_comparison_shares_no_question_with_the_benchmark() -> None:
    questions = ordinary_questions()
    assert len({each.text for each in questions if each.answers}) == len(questions) == 240
    assert is_ordinary("what is the capital of france")
    assert not any(is_ordinary(each.text) for each in ORDINARY)


@pytest.mark.parametrize(
    ("gained", "lost", "p_value"), [(0, 0, 1), (0, 5, 0.0625), (2, 10, 0.03857), (7, 7, 1)]
)
def test_the_paired_test_counts_only_changed_answers(
    gained: int, lost: int, p_value: float
) -> None:
    before = [False] * gained + [True] * lost + [True, False] * 20
    counts = PairedCounts.of(before, [True] * gained + [False] * lost + [True, False] * 20)
    assert (counts.after, counts.p_value) == (20 + gained, pytest.approx(p_value, abs=1e-5))
