"""Uploads and downloads have limits and clear errors, reach no other files, and leave nothing."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from dashboard_server import bearer, on_asyncio, served

from p2pnet.dashboard.governing import spreadsheets
from p2pnet.dashboard.governing.files import FOLDER_KEPT_S, TemporaryFolders
from p2pnet.data.column_selection import Selection
from p2pnet.data.references import parse_reference, with_choice
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.records.policy import SWARM_POLICY

TABLE = b"E-mail,Asked,Reply\neve@example.org,Where?,Here.\njoe@example.org,When?,\n"


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


@on_asyncio
async def test_a_wrong_or_oversized_file_gets_a_sentence(tmp_path, temporary, monkeypatch) -> None:
    monkeypatch.setattr(spreadsheets, "SPREADSHEET_BYTES_MAX", 4096)
    async with served(tmp_path, monkeypatch) as (http, _, token):
        for name, data, words in (
            ("photo.png", b"\x89PNG", "not a spreadsheet"),
            ("faq.csv.gz", TABLE, "not a spreadsheet"),
            ("", TABLE, "not a spreadsheet"),
            ("faq.csv", b"", "is empty"),
            ("faq.csv", TABLE * 100, "up to 4"),
            ("faq.csv", b"Asked,Reply\n", "examples below"),
            ("faq.csv", b"Asked\nWhere?\n", "one of replies"),
            ("faq.csv", b",".join(b"c%d" % n for n in range(201)), "over 200 columns"),
            ("faq.csv", bytes(range(256)), ""),
            ("faq.xlsx", TABLE, "faq.xlsx"),
            ("faq.parquet", TABLE, "faq.parquet"),
            ("faq.json", b"[1]", "faq.json"),
        ):
            reply = await http.post(
                f"/governing/uploads?name={name}", headers=bearer(token), data=data
            )
            assert reply.status == 409, (name, data)
            assert words in (error := (await reply.json())["error"])
            assert str(temporary) not in error
        assert not list(temporary.iterdir())


@on_asyncio
async def test_a_preview_reads_only_its_upload_and_shares_nothing(
    tmp_path, temporary, monkeypatch
) -> None:
    async with served(tmp_path, monkeypatch) as (http, client, token):
        client.session.policy = lambda: asyncio.sleep(0, SWARM_POLICY)

        async def post(path: str, **body):
            reply = await http.post(f"/governing/{path}", headers=bearer(token), **body)
            return reply.status, await reply.json()

        _, chosen = await post("uploads", params={"name": "../Größe #1 [*].CSV"}, data=TABLE)
        assert chosen.pop("columns") == ["E-mail", "Asked", "Reply"]
        assert (chosen["file"], chosen["inputs"]) == ("Größe-1.csv", ["Asked"])
        _, found = await post("uploads/preview", json=chosen)
        assert (found["total"], found["incomplete"]) == (2, 1)
        assert [each["is_trained"] for each in found["shown"][0]["fields"]] == [False, True]
        for change, status in (
            ({"file": "../../identity"}, 400),
            ({"upload": "0" * 32}, 409),
            ({"inputs": []}, 400),
            ({"inputs": ["Reply"]}, 409),
            ({"reply": "Other"}, 409),
        ):
            assert (await post("uploads/preview", json=chosen | change))[0] == status
        assert (await http.get(f"/downloads/{chosen['upload']}/{chosen['file']}")).status == 404
        assert client.method_calls == []
    assert not list(temporary.iterdir())


@pytest.mark.parametrize(
    ("text", "has_names", "chosen"),
    [
        ("Nr;Frage;Antwort;Notiz|1;Wann?;Montags;Kim schuldet uns noch Geld", True, []),
        ("Frage;Antwort;Notiz|Wann?;2027-01-05;Kim schuldet uns noch Geld", True, []),
        ("Question,Answer,Note|When?,Mondays,Kim still owes us money", True, []),
        ("text,label,category|Late again,bad,post", True, []),
        ("Room,Use|417,Storage", True, []),
        ("id,text,label|1,Late again,bad", True, ["text", "label"]),
        ("Antwort;Frage|Montags;Wann?", True, ["Frage", "Antwort"]),
        ("Asked what?,And then?|When?,Mondays", True, ["Asked what?", "And then?"]),
        ("What did you ask?,Answer|When?,Mondays", True, ["What did you ask?", "Answer"]),
        ("When?,On Mondays.|Where?,In the attic.", False, ["A", "B"]),
        ('Our FAQ||"When,|and where?",Mondays|Who?,Kim', False, ["A", "B"]),
        ("Tea;3,50|Coffee;4", False, []),
    ],
)  # fmt: skip
def test_only_what_is_certain_is_preselected(tmp_path, text, has_names, chosen) -> None:
    (file := tmp_path / "faq.csv").write_text(text.replace("|", "\n"))
    found = spreadsheets.describe(file)
    assert found["has_names"] == has_names
    assert list(filter(None, [*found["inputs"], found["reply"]])) == chosen
    if not has_names:
        choice = parse_reference(with_choice("faq.csv", "B", ["A"], has_names=False)).choice
        assert spreadsheets.preview(file, choice)["total"] == 2


@on_asyncio
async def test_a_workbook_is_read_below_its_title(tmp_path, temporary, monkeypatch) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["Our rooms"], ["Floor", "Who", "Room"], [4, "Mira Okafor", 417]):
        book.active.append(row)
    book.save(file := tmp_path / "rooms.xlsx")
    async with served(tmp_path, monkeypatch) as (http, _, token):
        path = "/governing/uploads?name=rooms.xlsx"
        reply = await http.post(path, headers=bearer(token), data=file.read_bytes())
        assert (await reply.json())["columns"] == ["Floor", "Who", "Room"]
    found = spreadsheets.preview(file, Selection("Room", ("Who",)))
    assert [each["text"] for each in found["shown"][0]["fields"]] == ["Mira Okafor", "417"]
    with pytest.raises(UsageError, match="only numbers"):
        spreadsheets.preview(file, Selection("Who", ("Floor", "Room")))
    assert spreadsheets.preview(file, Selection("Who", ("Room",)))["is_unclear"]
    assert not spreadsheets.preview(file, Selection("Who", ("Room",), is_task=False))["is_unclear"]


@on_asyncio
@pytest.mark.medium
async def test_a_workbooks_sheet_is_named_and_can_be_chosen(
    tmp_path, temporary, monkeypatch
) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["Read me"])
    for name in ("Draft", "May", "June"):
        sheet = book.create_sheet(name)
        for row in (["Asked", "Reply"], ["When?", name], ["The door's code?", "4711"]):
            sheet.append(row)
        sheet.row_dimensions[3].hidden = True
    book["Draft"].sheet_state = "hidden"
    book.save(file := tmp_path / "faq.xlsx")
    async with served(tmp_path, monkeypatch) as (http, client, token):
        client.session.policy = lambda: asyncio.sleep(0, SWARM_POLICY)

        async def post(path: str, **body):
            return await (
                await http.post(f"/governing/{path}", headers=bearer(token), **body)
            ).json()

        for asked, name in (("", "May"), ("June", "June")):
            found = await post(f"uploads?name=faq.xlsx&sheet={asked}", data=file.read_bytes())
            assert (found.pop("sheets"), found.pop("hidden_rows")) == (["Sheet", "May", "June"], 1)
            assert (found["sheet"], found.pop("columns")) == (name, ["Asked", "Reply"])
            (row,) = (await post("uploads/preview", json=found))["shown"]
            assert row["fields"][1]["text"] == name
        assert (
            "sheet=June" in (await post("commands/contribute", json={"values": found}))["command"]
        )


@on_asyncio
async def test_the_author_says_whether_a_table_is_facts(tmp_path, temporary, monkeypatch) -> None:
    table = "Asked,Reply\n" + "".join(f"Room {number},{number % 3}\n" for number in range(9))
    async with served(tmp_path, monkeypatch) as (http, client, token):
        client.session.policy = lambda: asyncio.sleep(0, SWARM_POLICY)

        async def post(path: str, **body):
            reply = await http.post(f"/governing/{path}", headers=bearer(token), **body)
            return await reply.json()

        found = await post("uploads?name=rooms.csv", data=table)
        values = {key: found[key] for key in ("upload", "file")}
        values |= {"inputs": ["Asked"], "reply": "Reply"}
        assert (await post("uploads/preview", json=values))["is_unclear"]
        values["is_task"] = False
        shown = await post("uploads/preview", json=values)
        assert (shown["is_unclear"], shown["is_task"]) == (False, False)
        assert "task=no" in (await post("commands/contribute", json={"values": values}))["command"]


@on_asyncio
async def test_a_download_needs_its_secret_address(tmp_path, temporary, monkeypatch) -> None:
    async with served(tmp_path, monkeypatch) as (http, client, token):
        client.network.return_value.export = lambda path, progress: asyncio.sleep(
            0, path.write_bytes(b"GGUF")
        )
        body = {"values": {"community": "atlas", "release": 2}}
        await http.post("/governing/actions/export", headers=bearer(token), json=body)
        (run,) = await (await http.get("/governing/runs", headers=bearer(token))).json()
        folder = f"/downloads/{run['result']['folder']}"
        reply = await http.get(f"{folder}/atlas-v2.gguf")
        assert await reply.read() == b"GGUF"
        assert reply.headers["Content-Disposition"].startswith("attachment")
        for path in (f"/downloads/{'0' * 32}/atlas-v2.gguf", f"{folder}/..%2F..%2Fidentity"):
            assert (await http.get(path)).status == 404
        for headers in ({"Origin": "null"}, {"Host": "rebound.example"}):
            assert (await http.get(f"{folder}/atlas-v2.gguf", headers=headers)).status == 403
    assert not list(temporary.iterdir())


@pytest.mark.runs_on("virtual asyncio", limit_s=2 * FOLDER_KEPT_S)
async def test_folders_are_limited_in_number_and_time(temporary) -> None:
    folders = TemporaryFolders(2, "gone")
    for _ in range(3):
        with folders.new() as (newest, folder):
            (folder / "a").touch()
    assert (len(list(temporary.iterdir())), folders.file(newest, "a")) == (2, folder / "a")
    await asyncio.sleep(FOLDER_KEPT_S + 1)
    assert not list(temporary.iterdir())
    with pytest.raises(NotFoundError, match="gone"):
        folders.file(newest, "a")


@on_asyncio
async def test_a_start_deletes_only_a_killed_dashboards_files(
    tmp_path, temporary, monkeypatch
) -> None:
    with closing(TemporaryFolders(1, "gone")) as running:
        with running.new() as (_, folder):
            (folder / "atlas-v1.gguf").touch()
        shutil.copytree(folder.parent, f"{folder.parent}-killed")  # a copy is not locked
        unrelated = shutil.copytree(folder.parent, temporary / "p2pnet-other")
        async with served(tmp_path, monkeypatch):
            assert set(temporary.iterdir()) == {folder.parent, unrelated}


def test_the_preview_asks_about_common_spellings(tmp_path: Path) -> None:
    (file := tmp_path / "units.csv").write_text("text,unit\n" + "a,MW\nb,mW\nc,kW\n" * 3)

    def preview(merges: bool | None) -> list[object]:
        choice = Selection("unit", ("text",), is_task=True, merges_spellings=merges)
        found = spreadsheets.preview(file, choice)
        return [found.get("unclear_spellings"), found.get("merged")]

    assert preview(None) == [("MW", "mW"), None]
    assert preview(False) == [None, None]
    assert preview(True) == [None, [("mW", "MW")]]
