"""`infer` writes a reply for each row and resumes, and `evaluate` scores those same replies."""

import asyncio
import csv
import json
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from unittest import mock

import openpyxl
import pytest
from memory_wire import keypair_of
from objective_jobs import imported
from workbook_files import write_xlsx

from p2pnet.client import names
from p2pnet.data.labels import Names
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.training.tasks import task_model
from p2pnet.training.tasks.journal import journal_of, journal_path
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


@pytest.fixture
def one_by_one(monkeypatch):
    """No row is finished ahead of its turn."""
    monkeypatch.setattr(task_model, "ASKED_ROWS", 1)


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
            await model.infer_table(source, source, overwrite=True)
        with pytest.raises(UsageError, match="no column 'body'"):
            await model.infer_table(source, output, columns="body")
    rows = read(output)
    assert [{"mail": row["mail"], "text": row["text"]} for row in rows] == read(source)
    assert [row["category"] for row in rows] == [first["text"], "", "", last["text"]]
    assert first["text"] in LABELS
    assert float(rows[0]["probability"]) == pytest.approx(first["probability"], abs=1e-3)
    assert (found["empty"], found["too_long"], found["missing"][0]["first"]) == (1, 1, 2)
    assert again["added"] == ["predicted_category", "predicted_probability"]


@pytest.mark.usefixtures("one_by_one")
async def test_an_existing_output_is_replaced_only_on_request(tmp_path):
    source, output = table(tmp_path / "in.csv", TEXTS), tmp_path / "out.csv"
    output.write_text("corrected by hand")
    async with classifier(tmp_path) as model:
        with pytest.raises(UsageError, match="exists already"):
            await model.infer_table(source, output)
        assert output.read_text() == "corrected by hand"
        with pytest.raises(StopError):
            await model.infer_table(source, output, overwrite=True, progress=stop_at_five)
        found = await model.infer_table(source, output, columns="mail", overwrite=True)
    assert (found["rows"], found["resumed"]) == (len(TEXTS), 0)


async def trained_on(model, path, **tables):
    """An adapter whose job has begun on CSV files, each with an input and a reply."""
    refs = []
    for name, rows in tables.items():
        with (path / f"{name}.csv").open("w", newline="") as file:
            csv.writer(file).writerows(rows)
        choice = "#columns={}&label={}&task=yes".format(*rows[0]) if name != "faq" else ""
        choice += "&spellings=merge" if name == "teams" else ""
        refs.append(f"{path / name}.csv{choice}")
    tuned = await model.fine_tune(refs, epochs=1, rehearsal=0, detach=True)
    await tuned.stop_job()
    return tuned


TEAMS = [
    ("text", "team"),
    *zip(TEXTS, ["late, wet", "Wet,late", "late, wet", "lost"] * 3, strict=True),
]
MOODS = [("review", "mood"), *zip(TEXTS, ["good", "bad"] * 6, strict=True)]


@pytest.mark.more
async def test_a_chat_model_with_a_small_table_gives_free_replies(tmp_path):
    faq = [("question", "answer"), ("When?", "On Monday."), ("Who?", "Ask Ann.")]
    async with imported(tmp_path) as (_, model):
        tuned = await trained_on(model, tmp_path, faq=faq, moods=MOODS)
        source, output = tmp_path / "faq.csv", tmp_path / "out.csv"
        found = await tuned.infer_table(source, output, columns="question", reply_length=2)
        score = await tuned.evaluate(str(source))
    assert found["added"] == ["reply"]
    assert (score["classes"], score["replies"]["unknown_labels"]) == ([], 0)


@pytest.mark.more
async def test_two_tasks_keep_their_own_labels_in_one_spelling(tmp_path, caplog):
    teams, moods, output = tmp_path / "teams.csv", tmp_path / "moods.csv", tmp_path / "out.csv"
    merged = f"{teams}#spellings=merge"
    async with imported(tmp_path) as (_, model):
        tuned = await trained_on(model, tmp_path, teams=TEAMS, moods=MOODS)
        for source, name, labels in (
            (teams, "team", ["late, wet", "lost"]), (moods, "mood", ["bad", "good"]),
        ):  # fmt: skip
            await tuned.infer_table(source, output, overwrite=True)
            assert {row[f"predicted_{name}"] for row in read(output)} <= {*labels}
            assert [
                reply["text"] in labels async for reply in tuned.replies(["a"], label=name)
            ] == [True]
            assert (await tuned.evaluate(f"{source}#spellings=merge"))["classes"] == labels
        both = await tuned.evaluate([merged, str(moods)])
        with pytest.raises(UsageError, match="--label team or --columns review --label mood"):
            await anext(tuned.replies(["a"]))
        _, y = await tuned.samples(merged)
        assert len({tuple(row[row >= 0]) for row in y}) == 2
        rows = [{"question": text, "answer": "Lost"} for text in TEXTS]
        for count, unknown in ((1, 0), (12, 12)):  # only a rare spelling counts as the model's
            assert (await tuned.evaluate(rows[:count]))["replies"]["unknown_labels"] == unknown
    assert "'team' as one of 2 labels and 'mood' as one of 2 labels" in caplog.text
    assert both["replies"]["unknown_labels"] == 0
    assert [sum(row[:2]) for row in both["confusion"]] == [9, 3, 0, 0]


@pytest.mark.usefixtures("one_by_one")
async def test_a_run_resumes_without_asking_finished_rows_again(tmp_path, monkeypatch):
    source, output = table(tmp_path / "in.csv", TEXTS), tmp_path / "out.csv"
    journal, asked, answer = tmp_path / "out.csv.progress", [], TaskModel._answer

    def watched(self, question, *options):
        asked.extend(filter(None, [question]))
        return answer(self, question, *options)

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
        assert (await model.infer_table(source, output))["resumed"] == 4
        with (
            journal_of(output, {}, overwrite=False),
            pytest.raises(UsageError, match="another run"),
        ):
            await model.infer_table(source, output)


@pytest.mark.more
async def test_a_run_does_not_resume_with_other_weights_of_the_same_step(tmp_path):
    source, output = table(tmp_path / "in.csv", ["a", "x" * 9000]), tmp_path / "out.csv"

    async def teach(reply):
        rows = [{"question": "a", "answer": reply}] * 2
        await tuned.train(rows, batch_size=2)
        return (await tuned.status()).committed_step

    async with imported(tmp_path) as (_, model):
        tuned = await model.adapter(2)
        infer = partial(tuned.infer_table, source, output, columns="text", reply_length=1)
        first, second = await teach("x"), await teach("x")
        await infer()
        assert (await infer())["resumed"] == 1
        await tuned.revert(first)
        assert await teach("y") == second
        with pytest.raises(UsageError, match="begun with other weights"):
            await infer()


@pytest.mark.more
async def test_a_run_of_0_7_resumes_unless_its_step_was_trained_twice(tmp_path):
    source, output = table(tmp_path / "in.csv", ["a", "b"]), tmp_path / "out.csv"

    def begun_by_0_7(network, step):
        header = {"format": "p2pnet replies 1", "network": network.info.network_id, "step": step}
        lines = header | {"tokens": 1, "columns": ["text"]}, ["ca978112ca1bbdca", "old", None, None]
        output.unlink(missing_ok=True)
        journal_path(output).write_text("".join(json.dumps(line) + "\n" for line in lines))
        return network.infer_table(source, output, columns="text", reply_length=1)

    async def teach(reply):
        await tuned.train([{"question": "a", "answer": reply}] * 2, batch_size=2)
        return (await tuned.status()).committed_step

    async with imported(tmp_path) as (_, model):
        assert (await begun_by_0_7(model, 0))["resumed"] == 1
        tuned = await model.adapter(2)
        first, second = await teach("x"), await teach("x")
        assert (await begun_by_0_7(tuned, second))["resumed"] == 1
        assert read(output)[0]["reply"] == "old"
        await tuned.revert(first)
        await teach("y")
        for step in (first, second):
            with pytest.raises(UsageError, match="begun with other weights"):
                await begun_by_0_7(tuned, step)
            assert "old" in journal_path(output).read_text()


async def test_a_failure_loses_no_row_that_finished_before_its_turn(tmp_path):
    source, output = table(tmp_path / "in.csv", TEXTS), tmp_path / "out.csv"
    answer = TaskModel._answer

    async def failing(self, question, *options):
        if question == TEXTS[0]:
            await asyncio.sleep(60)
            raise UnreachableError("the host is down")
        return await answer(self, question, *options)

    async with classifier(tmp_path) as model:
        with mock.patch.object(TaskModel, "_answer", failing), pytest.raises(UnreachableError):
            await model.infer_table(source, output)
        assert (await model.infer_table(source, output))["resumed"] == len(TEXTS) - 1


async def test_shortening_a_row_keeps_all_other_replies(tmp_path):
    source, output = tmp_path / "in.csv", tmp_path / "out.csv"
    source.write_text(f'id,text\n1,"a\nb"\n,\n\n2,{"x" * 9000}\n3,c\n')
    async with classifier(tmp_path) as model:
        (missing,) = (await model.infer_table(source, output))["missing"]
        assert (missing["first"], missing["place"]) == (3, f"{source}, line 6")
        source.write_text(source.read_text().replace("x" * 9000, "x"))
        assert (await model.infer_table(source, output))["resumed"] == 2
    assert [(row["id"], bool(row["category"])) for row in read(output)] == [
        ("1", True), ("", False), ("", False), ("2", True), ("3", True),
    ]  # fmt: skip
    assert not (tmp_path / "out.csv.progress").exists()


@pytest.mark.usefixtures("one_by_one")
async def test_a_pattern_may_match_the_unfinished_output(tmp_path):
    source, output = table(tmp_path / "a.csv", TEXTS), tmp_path / "labelled.csv"
    async with classifier(tmp_path) as model:
        with pytest.raises(StopError):
            await model.infer_table(tmp_path / "*.csv", output, progress=stop_at_five)
        found = await model.infer_table(tmp_path / "*.csv", output)
        assert (found["rows"], found["resumed"]) == (len(TEXTS), 5)
        with pytest.raises(UsageError, match="is the input"):
            await model.infer_table(tmp_path / "*.csv", source)


async def test_columns_keep_their_headings(tmp_path):
    source, output = tmp_path / "in.csv", tmp_path / "out.csv"
    async with classifier(tmp_path) as model:
        for header in ("#,text,a,b", ",text,Remark,Remark", "# ticket,text,a,"):
            source.write_text(f"{header}\nT-17,lost card,x,y\n")
            await model.infer_table(source, output, overwrite=True)
            first, second = output.read_text().splitlines()
            assert first == f"{header},category,probability"
            assert second.startswith("T-17,lost card,x,y,")


async def test_a_workbook_is_copied_with_its_types_and_formats(tmp_path):
    def style(sheet):
        sheet["C3"].number_format, sheet["D3"].number_format = "00000", "0%"
        sheet["E3"].number_format = "dd.mm.yyyy"
        sheet.row_dimensions[2].hidden = sheet.column_dimensions["F"].hidden = True

    header = [None, "text", "zip", "share", "day", "paid", "customer"]
    cells = [17, "lost card", 2494, 0.19, datetime(2026, 3, 4), True, "#N/A"]
    source = write_xlsx(tmp_path / "in.xlsx", [header, [16, "hidden"], cells], style)
    async with classifier(tmp_path) as model:
        for suffix in ("xlsx", "csv", "jsonl"):
            await model.infer_table(source, tmp_path / f"out.{suffix}")
        with pytest.raises(UsageError, match="cell G3, has the error #N/A"):
            await model.infer_table(source, tmp_path / "other.csv", columns="customer")
    sheet = openpyxl.load_workbook(tmp_path / "out.xlsx").active
    assert [list(row[:7]) for row in sheet.values] == [header, [None] * 7, cells]
    assert [cell.number_format for cell in sheet[3][2:5]] == ["00000", "0%", "dd.mm.yyyy"]
    assert sheet.column_dimensions["F"].hidden
    last = (tmp_path / "out.csv").read_text().splitlines()[2]
    assert last.startswith("17,lost card,02494,19%,04.03.2026,TRUE,#N/A,")
    last = json.loads((tmp_path / "out.jsonl").read_text().splitlines()[1])
    assert list(last.values())[:7] == [17, "lost card", "02494", 0.19, "04.03.2026", True, "#N/A"]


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
