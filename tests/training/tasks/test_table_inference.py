"""`infer` writes a reply for each row and resumes, and `evaluate` scores those same replies."""

import csv
from contextlib import asynccontextmanager

import pytest
from memory_wire import keypair_of
from objective_jobs import imported

from p2pnet.client import names
from p2pnet.data.labels import Names
from p2pnet.errors import UsageError
from p2pnet.training.tasks.journal import journal_of
from p2pnet.training.tasks.task_model import TaskModel

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

LABELS = ("card", "card_lost", "fee", "top_up")
TEXTS = [f"{number}?" for number in range(12)]


class StopError(Exception):
    pass


@asynccontextmanager
async def classifier(path):
    async with imported(path) as (_, model):
        task = Names(LABELS, ("text",), "category", is_task=True)
        await names.keep(model._network.session, model.info.network_id, keypair_of("owner"), task)
        yield model


def table(path, texts):
    rows = (f"{number}@example.org,{text}\n" for number, text in enumerate(texts))
    path.write_text("mail,text\n" + "".join(rows))
    return path


def read(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def stop_at_five(done, total):
    if done == 5:
        raise StopError


async def test_every_row_is_written_beside_its_columns(tmp_path):
    source, output = table(tmp_path / "in.csv", ["a", "", "x" * 9000, "b"]), tmp_path / "out.csv"
    async with classifier(tmp_path) as model:
        found = await model.infer_table(source, output)
        first, last = [reply async for reply in model.replies(["a", "b"])]
        again = await model.infer_table(f"{output}[:1]", tmp_path / "again.jsonl")
        with pytest.raises(UsageError, match="is the input"):
            await model.infer_table(source, source)
        with pytest.raises(UsageError, match="no column 'body'"):
            await model.infer_table(source, output, columns="body")
    rows = read(output)
    assert [{"mail": row["mail"], "text": row["text"]} for row in rows] == read(source)
    assert [row["category"] for row in rows] == [first["text"], "", "", last["text"]]
    assert first["text"] in LABELS
    assert float(rows[0]["probability"]) == pytest.approx(first["probability"], abs=1e-3)
    assert (found["empty"], found["too_long"], found["missing"][0]["first"]) == (1, 1, 2)
    assert again["added"] == ["predicted_category", "predicted_probability"]


async def test_a_run_resumes_without_asking_finished_rows_again(tmp_path, monkeypatch):
    source, output = table(tmp_path / "in.csv", TEXTS), tmp_path / "out.csv"
    journal, asked, answer = tmp_path / "out.csv.progress", [], TaskModel._answer

    def watched(self, question, tokens):
        asked.append(question)
        return answer(self, question, tokens)

    async with classifier(tmp_path) as model:
        with pytest.raises(StopError):
            await model.infer_table(source, output, progress=stop_at_five)
        with pytest.raises(UsageError, match="begun with other"):
            await model.infer_table(source, output, columns="mail")
        finished, kept = read(output), journal.read_bytes()
        journal.write_bytes(kept + b'["torn')
        monkeypatch.setattr(TaskModel, "_answer", watched)
        assert (await model.infer_table(source, output))["resumed"] == 5
        assert (asked, read(output)[:5]) == (TEXTS[5:], finished)
        assert [row["text"] for row in read(output)] == TEXTS
        assert not journal.exists()

        journal.write_bytes(kept)
        table(source, [*TEXTS[:2], "changed", *TEXTS[3:6]])
        assert (await model.infer_table(source, output))["resumed"] == 2
        with journal_of(output, {}), pytest.raises(UsageError, match="another run"):
            await model.infer_table(source, output)


async def test_open_replies_are_those_of_chat(tmp_path):
    async with imported(tmp_path) as (_, model):
        rows = [{"text": text, "id": 1} for text in TEXTS[:3]]
        replies = [reply async for reply in model.replies(rows, columns="text", reply_length=4)]
        for row, reply in zip(rows, replies, strict=True):
            text = "".join(
                [each async for each in model.chat(row["text"], tokens=4, temperature=0)]
            )
            assert reply == {"text": text.strip(), "probability": None, "problem": "cut_off"}
        assert (await model.evaluate([{"text": "no reply here"}]))["replies"] is None


async def test_evaluate_counts_the_labels_that_infer_gives(tmp_path):
    async with classifier(tmp_path) as model:
        given = [reply["text"] async for reply in model.replies(TEXTS)]
        other = next(label for label in LABELS if label != given[0])
        pairs = [*zip(TEXTS, given, strict=True), *2 * [(TEXTS[0], other)], (TEXTS[1], "new")]
        found = await model.evaluate([{"question": text, "answer": label} for text, label in pairs])
    replies = found["replies"]
    assert (replies["share"], replies["wrong"], replies["unknown_labels"]) == (0.8, [12, 13, 14], 1)
    assert replies["mistakes"] == [
        {"expected": other, "reply": given[0], "count": 2},
        {"expected": "new", "reply": given[1], "count": 1},
    ]
    assert found["confusion"][LABELS.index(other)][LABELS.index(given[0])] == 2
