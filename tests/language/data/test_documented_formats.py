"""Each format in the manual works in each file type, for each objective and command.

The cases are read from the manual. A key's value is marked as `<key>`, so that a test can tell
which keys the model has read and learned.
"""

import csv
import gzip
import io
import json
import re
from itertools import cycle, product
from pathlib import Path
from typing import NamedTuple

import pyarrow
import pytest
import zstandard
from chat_models import text_of, tokenizer_with
from objective_jobs import Owner, imported
from pyarrow import parquet
from record_samples import assistant, user
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute
from workbook_files import WORKBOOK_WRITERS

from p2pnet.cli.data import _preview_lines
from p2pnet.data.references import Reference
from p2pnet.errors import UsageError
from p2pnet.language.data.records import fields_of
from p2pnet.language.data.samples import Rules, encode
from p2pnet.language.data.sources import ProgramRecords, open_records
from p2pnet.language.data.unread_keys import without_unread
from p2pnet.language.feedback.review import turns_of
from p2pnet.language.objectives.rewards import reward_text
from p2pnet.training.audit import audit
from p2pnet.training.data.training_data import TrainingData

DOCS = Path(__file__).parents[3] / "docs/language"
TOKENIZER = tokenizer_with(
    "{{ tools or '' }}{{ documents or '' }}{{ tone }}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
OBJECTIVES = {
    "": {},
    "dpo": {"objective": "dpo"},
    "grpo": {"objective": "grpo", "reward": "exact"},
}
VALUES = {
    "messages": [user("<messages>"), assistant("<reply>")],
    "conversations": [
        {"from": "human", "value": "<conversations>"}, {"from": "gpt", "value": "<reply>"}
    ],
    "tools": [{"name": "tide", "description": "<tools>"}],
    "documents": [{"text": "<documents>"}],
    "chat_template_kwargs": {"tone": "<chat_template_kwargs>"},
    "history": [["<history>", "Yes"]],
    "options": ["<options>", "none"],
    "choices": ["<choices>", "none"],
    "reward_model": {"ground_truth": "<reward_model>"},
}  # fmt: skip


class Format(NamedTuple):
    """A row, and the marks of what an objective learns of it, or compares replies with."""

    objective: str
    row: dict
    targets: set


def documented(page, pattern):
    found = re.search(pattern, (DOCS / f"{page}.md").read_text(encoding="utf-8"), re.DOTALL)
    assert found, f"{page}.md no longer has {pattern}"
    return found[1]


def quoted(text):
    return re.findall(r"`([\w.]+)`", text)


def marks(value):
    return set(re.findall(r"<(\w+)>", str(value)))


def row_of(*keys):
    return {key: VALUES.get(key, f'<{key}>, "é"') for key in keys}


def supervised_formats():
    for line in documented("training_data", r"## Formats.*?---\|\n(.*?)\n\n").splitlines():
        required, _, optional = line.split("|")[2].partition("; optionally")
        for clause in required.split(";"):
            sides = clause.partition(", each with")[0].split(" and ")
            for keys in product(*map(quoted, sides)):
                targets = {"reply" if keys[-1] in VALUES else keys[-1]}
                yield Format("", row_of(*keys), targets)
                if optional:
                    yield Format("", row_of(*keys, *quoted(optional)), targets)
                if "as lists of messages" in clause:
                    row = {keys[0]: [user("<list>")], keys[1]: [assistant("<reply>")]}
                    yield Format("", row, {"reply"})


def prompt_keys(part):
    return quoted(documented("training_data", rf"\n\| {part}[^|]*\|(.*?)(?:, or columns|\|)"))


def objective_formats():
    pair = quoted(documented("objectives", r"A row has (.*?), in any"))
    answers = quoted(documented("rewards", r"A row has (.*?), in any"))
    details = [key for part in ("before", "after", "last") for key in prompt_keys(part)]
    prompts = [{key: [user("<list>")]} for key in prompt_keys("messages")]
    prompts += map(row_of, prompt_keys("or a question"))
    for prompt in [*prompts, row_of("question", *details[:-1]), row_of("question", details[-1])]:
        yield Format("dpo", prompt | row_of(*pair), set(pair))
        yield Format("grpo", prompt | row_of(answers[0]), {answers[0]})
    yield Format("", row_of("question", *details[:-1], "answer"), {"answer"})
    yield Format("dpo", {key: [user("<list>"), assistant(f"<{key}>")] for key in pair}, set(pair))
    for key in answers[1:]:
        yield Format("grpo", row_of("prompt", key), {key})


def file_types():
    plain = quoted(documented("training_data", r"texts from (.*?) files"))
    compressions = quoted(documented("training_data", r"may be compressed \((.*?)\)"))
    texts = [kind for kind in plain if kind not in (".parquet", *WORKBOOK_WRITERS)]
    return plain + [kind + end for kind in texts for end in compressions]


FORMATS, FILE_TYPES = [*supervised_formats(), *objective_formats()], file_types()
each_format = pytest.mark.parametrize(
    "case", FORMATS, ids=lambda case: "-".join([case.objective or "sft", *case.row])
)


def write(path, row):
    kind, *compressions = path.suffixes
    if kind == ".parquet":
        parquet.write_table(pyarrow.Table.from_pylist([row]), path)
        return str(path)
    cells = [each if isinstance(each, str) else json.dumps(each) for each in row.values()]
    if kind in WORKBOOK_WRITERS:
        WORKBOOK_WRITERS[kind](path, [list(row), cells])
        return str(path)
    text = io.StringIO()
    if kind in (".json", ".jsonl"):
        json.dump([row] if kind == ".json" else row, text)
    else:
        csv.writer(text, delimiter={".csv": ",", ".tsv": "\t"}[kind]).writerows([row, cells])
    data = text.getvalue().encode()
    for compression in compressions:
        data = {".gz": gzip, ".zst": zstandard}[compression].compress(data)
    path.write_bytes(data)
    return str(path)


def read(source, objective, *, windows=False):
    """The text that the model only reads, and its targets; None if the user is told why not."""
    encoder = Rules(TOKENIZER, 999, windows, objective, reward_text("exact")).encoder(source)
    try:
        samples = list(encode(encoder, source.rows()))
    except UsageError:
        return None
    if not samples:
        assert encoder.report.lines(source.name)
        return None
    ((_, tokens, mask),) = samples
    given, targets = [], []
    for at, token in enumerate(tokens):
        (targets if mask is None or mask[at] else given).append(token)
    learned = bytes(targets).decode() if objective == "grpo" else text_of(TOKENIZER, targets)
    return text_of(TOKENIZER, given), learned


def all_readings(source):
    return [read(source, "", windows=True), *(read(source, each) for each in OBJECTIVES)]


@each_format
def test_every_key_is_read_and_only_the_reply_is_learned(case):
    source = ProgramRecords([case.row])
    given, learned = read(source, case.objective)
    assert (marks(given), marks(learned)) == (marks(case.row) - case.targets, case.targets)
    if not case.objective and "text" not in case.row:  # so short a text fills no window
        assert marks(read(source, "", windows=True)[1]) == case.targets


@each_format
def test_peers_get_every_key_that_is_read_and_no_other(case):
    assert without_unread(json.dumps(case.row | {"mail": "a@b"})) == (case.row, ["mail"])


@pytest.mark.medium
@each_format
def test_every_file_type_is_read_like_a_list(tmp_path, case):
    expected = all_readings(ProgramRecords([case.row]))
    for kind in FILE_TYPES:
        source = open_records(Reference(write(tmp_path / f"rows{kind}", case.row)))
        assert source is not None, kind
        assert all_readings(source) == expected, kind


@pytest.mark.medium
@each_format
def test_a_governor_is_shown_what_any_objective_reads_of_two_formats_in_one_row(case):
    for other in FORMATS:
        row = other.row | case.row
        used = marks(all_readings(ProgramRecords([row])))
        for show in (fields_of, turns_of):
            assert used <= marks(show(json.dumps(row))), row


@pytest.mark.more
@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize(
    "kinds",
    [
        pytest.param(FILE_TYPES, id="in turn"),
        *(pytest.param([kind], id=kind, marks=pytest.mark.release) for kind in FILE_TYPES),
    ],
)
async def test_every_command_takes_every_format(tmp_path, monkeypatch, objective, kinds):
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    assert quoted(documented("training_data", r"(.*?) read ")) == ["train", "evaluate", "audit"]
    rows = [case.row for case in FORMATS if case.objective == objective]
    options, files = OBJECTIVES[objective], []
    async with imported(tmp_path) as (swarm, base):
        await emulate_rounding(swarm)
        client = Owner(swarm)
        for number, (row, kind) in enumerate(zip(rows, cycle(kinds))):
            name = f"rows{number}"
            files.append(file := write(tmp_path / f"{name}{kind}", row))
            assert TrainingData(file).about()["records"] == 1
            await client.register_data(name, file)
            assert marks(await client.read_data(name)) == marks(row)
            for ref in (file, name):
                found = await client.preview_data("tiny", ref, **options)
                assert found["samples"] == 1, (row, found["messages"])
                lines = _preview_lines(found, has_reward=objective == "grpo")
                assert all(("avoids |" in line) == ("<rejected>" in line) for line in lines)

        adapter, size = await base.adapter(2, rounds=1), {"batch_size": len(rows)}
        replies = {"reward": "exact", "reply_length": 1} if objective == "grpo" else {}
        await adapter.train(files, epochs=1, rehearsal=0, **size, **options | replies)
        assert (await client.dataset((await adapter.job())["dataset"]))["samples"] == len(rows)
        assert (await adapter.audit(files, **size)).verdict == "same"
        if objective != "dpo":  # whose pairs only `train --validate` scores
            assert (await adapter.evaluate(files, **replies))["samples"] == len(rows)
