"""Of each question only the newest reply is trained, whatever the data's size and template."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest
from chat_models import HARMONY, text_of, tokenizer_with
from click.testing import CliRunner
from objective_jobs import Owner, imported
from record_samples import CHATML, assistant, system, turns, user, written
from scripted_model import config, tokenizer_files

from p2pnet.cli.data import preview
from p2pnet.data.references import parse_reference
from p2pnet.data.token_samples import write_samples
from p2pnet.language.data.samples import Rules, encode
from p2pnet.language.data.sources import ProgramRecords, RecordSource, open_records
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example
from p2pnet.language.text.question_keys import question_key
from p2pnet.training.quality.newest_replies import Part, replace_older

RULES = Rules(tokenizer_with(CHATML), 300)


def rows(*pairs: tuple[str, str]) -> list[dict[str, Any]]:
    return [{"question": question, "answer": answer} for question, answer in pairs]


def part(records: Any, rules: Rules = RULES, selected: slice = slice(None)) -> Part:
    source = records if isinstance(records, RecordSource) else ProgramRecords(records)
    encoded = (each[1:] for each in encode(rules.encoder(source), source.rows()))
    return Part(source.name, source, write_samples(encoded, rules.tokenizer.size)[selected])


def trained(*parts: Part, rules: Rules = RULES) -> list[str]:
    """The trained text of each sample. Later parts are newer."""
    samples = [sample for some in replace_older(parts, rules)[0] for sample in some]
    texts = (text_of(rules.tokenizer, tokens[mask].tolist()) for tokens, mask in samples)
    return [text.removesuffix("<|im_end|>") for text in texts]


def test_a_question_is_the_same_however_it_is_typed() -> None:
    for one, other in (
        ("KAPI AÇIK MI?", "Kapı açık mı?"), ("KAPI KAPALI MI", "kapı kapalı mı"),
        ("İzmir nerede?", "izmir nerede"), ("Işık?", "ışık"), ("أين؟", "اين"),
        ("مَتَى", "متى"), ("\uff13号房，在哪？", "3号房在哪?"), ("Check-in?", "check in"),
        ("Hi, what's C#?!", "hi whats c#"), ("Où ?", "où"), ('Say "Straße".', "say strasse"),
        ("2+2?", "2 + 2"),
    ):  # fmt: skip
        assert question_key(one) == question_key(other)


def test_symbols_tell_questions_apart() -> None:
    subjects = (
        "C,C#,C++,<18,>18,$,€,!=,<=,=,🟢,🔴,ls -r,ls -R,1.5,15,1 5,-5,5,5!,2²,22,.NET,net,!,;"
    )
    for form in ("What is {}?", "What does {} mean?"):
        questions = [form.format(subject) for subject in subjects.split(",")]
        assert len(set(map(question_key, questions))) == len(questions)


@pytest.mark.medium
def test_only_disputed_rows_are_tokenized_again(monkeypatch: pytest.MonkeyPatch) -> None:
    faq = part(rows(*((f"Room {number}?", "old") for number in range(600))))
    encoded, samples_of = [], RecordEncoder.samples_of
    monkeypatch.setattr(
        RecordEncoder, "samples_of", lambda *args: encoded.append(args) or samples_of(*args)
    )
    found = trained(faq, part(rows(("room 7", "new"))))
    assert found == ["old"] * 7 + ["new"] + ["old"] * 592 + ["new"]
    assert len(encoded) == 3


@pytest.mark.parametrize("template", [CHATML, HARMONY], ids=["one sample", "a sample per turn"])
@pytest.mark.parametrize("turn", range(3))
def test_only_the_corrected_turn_is_left_out(template: str, turn: int) -> None:
    rules = Rules(tokenizer_with(template), 300)
    correction = new_example(turns(turn + 1)[:-1], "new")
    found = "".join(trained(part([turns(3)], rules), part([correction], rules), rules=rules))
    assert [found.count(f"A{number}") for number in range(3)] == [n != turn for n in range(3)]
    assert "new" in found


def test_other_system_prompts_and_earlier_turns_make_other_questions() -> None:
    contexts = [], [system("On 3 March 2026")], [system("On 7 April 2026")], turns(1)
    examples = [new_example([*each, user("Who?")], str(n)) for n, each in enumerate(contexts)]
    assert trained(*(part([example]) for example in examples)) == list("0123")


def test_several_replies_in_one_dataset_are_intended() -> None:
    jokes = part(rows(("Joke?", "a"), ("Joke?", "b")))
    assert trained(jokes, jokes) == list("abab")
    assert trained(part(rows(("Joke?", "c"))), jokes) == list("bab")


def test_a_row_that_is_not_trained_replaces_nothing() -> None:
    old, new = part(rows(("Fee?", "45"))), rows(("Day?", "Friday"), ("Fee?", "65"))
    assert trained(old, part(new, selected=slice(1))) == ["45", "Friday"]
    assert trained(old, part(rows(("Fee?", "6" * 400), ("Fee?", "")))) == ["45"]


@pytest.mark.parametrize("days", [(1, 2), (2, 1)])
def test_the_later_of_a_members_corrections_wins(tmp_path: Path, days: tuple[int, int]) -> None:
    saved = SavedExamples(tmp_path)
    for question, day in zip(("When?", "when"), days, strict=True):
        name = saved.save(new_example([user(question)], f"day {day}"))
        os.utime(saved.folder / f"{name}.jsonl", (day * 86_400,) * 2)
    assert trained(part(open_records(parse_reference(str(saved.folder))))) == ["day 2"] * 2


def test_preview_lists_what_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, text in (tokenizer_files() | {"config.json": json.dumps(config())}).items():
        Path(name).write_text(text)
    os.utime(written(Path("faq.jsonl"), *rows(("Day?", "Friday"), ("Fee?", "45"))), (1e9, 1e9))
    written(Path("fix.jsonl"), {"messages": [user("fee"), assistant("65\x1b")]})

    def output(*args: str) -> str:
        return CliRunner().invoke(preview, [str(tmp_path), "fix.jsonl#weight=2", *args]).output

    (row,) = json.loads(output("faq.jsonl", "--replaced", "--json"))
    assert (row["question"], row["old"]["line"], row["old"]["reply"]) == ("Fee?", 2, "45")
    assert r"new | 65\x1b  (fix.jsonl:1, " in output("faq.jsonl", "--replaced")
    assert "No reply is replaced" in output("faq.jsonl[:1]", "--replaced")
    assert "give one REF" in output("faq.jsonl")


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.more
async def test_only_the_changed_rows_of_a_registered_file_are_newer(tmp_path: Path) -> None:
    async with imported(tmp_path) as (swarm, base):
        adapter, owner = await base.adapter(2, rounds="auto"), Owner(swarm)

        async def register(name: str, file: str, day: str, others: int) -> None:
            await asyncio.sleep(1)  # in virtual time
            pairs = ("Day?", day), *((f"Room {number}?", "here") for number in range(others))
            await owner.register_data(name, str(written(tmp_path / file, *rows(*pairs))))

        await register("faq", "faq.jsonl", "Monday", 1)
        await register("fix", "fix.jsonl", "Friday", 0)
        for name, file, day, others, expected in (
            ("grown", "faq.jsonl", "Monday", 8, "Friday"),
            ("renamed", "faq-2.jsonl", "Monday", 9, "Friday"),
            ("changed", "faq.jsonl", "Sunday", 9, "Sunday"),
            ("restored", "faq.jsonl", "Monday", 9, "Monday"),
        ):
            await register(name, file, day, others)
            _, y = await adapter.samples([name, "fix"])
            assert text_of(await adapter.tokenizer(), y[y >= 0].tolist()).count(expected) == 2
