"""On real nodes and in a browser: tables are shared as they look, and choices can be undone."""

from __future__ import annotations

import json
import string
from datetime import time
from pathlib import Path

import pytest
from browser import browsers, open_page
from corrections_story import DASHBOARD, JOB_MS, NODE_FLAGS, Person, check_layout, press
from data_contributions import example
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from objective_jobs import write_model
from swarm import Swarm
from workbook_files import write_xlsx

from p2pnet.language.feedback.saved_examples import SavedExamples

FORMATTED = {
    "15%": (0.15, "0%"),
    "$12.50": (12.5, '"$"#,##0.00'),
    "01234": (1234, "00000"),
    "7:00 PM": (time(19), "h:mm AM/PM"),
}
RECORD_HEADER = """() => {
  const header = document.getElementById("community-warning");
  window.said = [];
  new MutationObserver(() => said.push(header.textContent)).observe(header, {childList: true});
}"""


def formatted_workbook(path: Path) -> Path:
    def edit(sheet) -> None:
        for row, (_, code) in enumerate(FORMATTED.values(), start=2):
            sheet.cell(row, 2).number_format = code
        sheet.row_dimensions[6].hidden = True
        sheet.parent.create_sheet("Hidden", 0).append(["Secret", "Answer"])
        sheet.parent["Hidden"].sheet_state = "hidden"
        sheet.parent.active = 1

    rows = [(f"What is {at}?", value) for at, (value, _) in enumerate(FORMATTED.values())]
    return write_xlsx(path, [("Question", "Answer"), *rows, ("The door's code?", 4711)], edit)


@pytest.mark.more
def test_tables_are_shared_as_they_look_and_a_review_can_be_undone(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, open_page() as page:
        expect = browsers.expect
        founder = swarm.join(*DASHBOARD)
        link = founder.client.create_community("club", by="ann")["link"]
        member = swarm.join(link, "--name", "bob", "--memory", "0", *DASHBOARD)
        ann, bob = Person(swarm, founder, page), Person(swarm, member, page.context.new_page())
        replies = bob.dialog.locator("#upload-records dd.trained")

        def choose(file: Path, text: str = "") -> None:
            if text:
                file.write_text(text)
            bob.page.get_by_role("button", name="Choose a file").wait_for()
            bob.page.locator("#file").set_input_files(file)

        choose(tmp_path / "notes.csv", "Nr;Frage;Antwort;Notiz\n1;Wann?;Montags;Kim fehlt oft\n")
        expect(bob.dialog).to_contain_text("Choose the columns")
        expect(bob.dialog.locator("#upload-inputs :checked")).to_have_count(0)
        expect(bob.dialog.get_by_label("Reply column")).to_have_value("")
        expect(bob.dialog.get_by_role("button")).to_have_text(["Cancel"])
        press(bob.dialog, "Cancel")

        choose(tmp_path / "bare.csv", "When?,On Mondays.\nWhere?,Upstairs.\nWho?,\n")
        expect(replies).to_have_text(["On Mondays.", "Upstairs."])
        check_layout(bob.page, "upload")
        bob.dialog.get_by_label("The first row has").check()
        expect(replies).to_have_text(["Upstairs."])
        bob.dialog.get_by_label("The first row has").uncheck()
        expect(bob.dialog).to_contain_text("not learned, for an empty input or reply: 1 row")
        bob.finish("Contribute 3 rows", "You have contributed")
        press(ann.row("Data to review", "3 examples"), "Review")
        expect(ann.dialog.locator("dd").first).to_have_text("When?")
        press(ann.dialog, "Close")

        choose(Path(__file__).with_name("libreoffice.xlsx"))  # 15% is a formula's result there
        expect(replies).to_have_text(list(FORMATTED))
        press(bob.dialog, "Cancel")

        choose(formatted_workbook(tmp_path / "prices.xlsx"))
        expect(replies).to_have_text(list(FORMATTED))
        expect(bob.dialog).to_contain_text("of the sheet “Sheet”")
        bob.finish("Contribute 4 examples", "You have contributed 4 examples")
        press(ann.row("Data to review", "4 examples"), "Review")
        expect(ann.dialog.locator("dd.trained")).to_have_text(list(FORMATTED))
        ann.dialog.get_by_label("Leave out example 2").check()
        ann.finish("Accept 3 of 4", "Accepted")

        # A removed excerpt can be accepted again, and what was left out can be put back.
        press(ann.row("Accepted data", "3 examples"), "Remove")
        ann.finish("Remove", "Removed")
        expect(ann.row("Data to review", "4 examples")).to_contain_text("removed")
        check_layout(ann.page, "removed")
        press(ann.row("Data to review", "4 examples"), "Review")
        ann.finish("Accept 3 of 4", "Accepted")
        expect(ann.row("Data to review", "4 examples")).to_have_count(0)
        press(ann.row("Accepted data", "3 examples"), "Read")
        ann.dialog.get_by_label("Leave out example 2").uncheck()
        check_layout(ann.page, "put-back")
        ann.finish("Keep 4 of 4", "Accepted")
        expect(ann.section("Accepted data").locator(".name")).to_contain_text(["4 examples"])
        assert len(founder.client.training_mix()) == 1

        bob.page.evaluate(RECORD_HEADER)
        founder.client.ban(member.peer_id)
        expect(bob.page.get_by_role("banner")).to_contain_text("banned")
        assert not [text for text in bob.page.evaluate("said") if "Trusted nodes" in text]


@pytest.mark.more
def test_an_author_sees_what_was_left_out_and_withdrawn(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, open_page() as page:
        expect = browsers.expect
        founder = swarm.join(*DASHBOARD)
        link = founder.client.create_community("club", by="ann")["link"]
        founder.client.import_model(write_model(tmp_path / "small"), name="base", context=64)
        member = swarm.join(link, "--name", "bob", "--memory", "0", *DASHBOARD)
        ann, bob = Person(swarm, founder, page), Person(swarm, member, page.context.new_page())
        bob.open("Chat")
        chat = bob.chat

        def contribute(*questions: str) -> None:
            for question in questions:
                SavedExamples(member.data_dir).save(example(question, "Yes."))
            press(chat, "Examples")
            chat.locator("#contribute").click()
            expect(chat.locator("#outcome")).to_contain_text("You have contributed")
            press(chat, "Close")

        contribute("Tea?", "Milk?")
        press(ann.row("Data to review", "2 examples"), "Review")
        expect(ann.dialog.locator("dd.trained")).to_have_count(2)
        contribute("Rum?")
        press(ann.dialog, "Accept")
        ann.wait_for("its author has replaced")
        press(ann.dialog, "Close")
        press(ann.row("Data to review", "3 examples"), "Review")
        rum = ann.dialog.get_by_role("listitem").filter(has_text="Rum?")
        rum.get_by_role("checkbox").check()
        ann.finish("Accept 2 of 3", "Accepted")
        press(chat, "Examples")
        expect(chat.locator(".card", has_text="left out by a governor")).to_contain_text(["Rum?"])

        bob.open("Overview")
        press(bob.row("Accepted data", "2 examples"), "Read")
        bob.dialog.get_by_label("Withdraw example 1").check()
        press(bob.dialog, "Withdraw 1")
        press(bob.dialog, "Withdraw")
        bob.wait_for("It is withdrawn")
        told = bob.dialog.locator("#action-detail").inner_text().splitlines()
        assert [line.startswith("Withdrawn: 1 example") for line in told[:2]] == [True, False]
        expect(ann.section("Accepted data").locator(".name")).to_contain_text(["1 example"])


@pytest.mark.more
def test_the_base_model_is_switched_before_the_first_release(tmp_path: Path) -> None:
    """The second model has another tokenizer, in which its letters have other numbers."""
    other = write_model(tmp_path / "other") / "tokenizer.json"
    tokenizer = json.loads(other.read_text())
    vocabulary = tokenizer["model"]["vocab"]
    letters = string.ascii_lowercase
    vocabulary |= dict(zip(letters, [vocabulary[each] for each in letters[::-1]], strict=True))
    other.write_text(json.dumps(tokenizer))
    with Swarm(tmp_path) as swarm, open_page() as page:
        expect = browsers.expect
        founder = swarm.join(*DASHBOARD, *NODE_FLAGS)
        founder.client.create_community("Chess Club", by="ann")
        founder.client.import_model(write_model(tmp_path / "small"), name="base", context=64)
        founder.client.import_model(other.parent, name="base2", context=64)
        ann = Person(swarm, founder, page)
        expect(ann.section("The model")).to_contain_text("each member picks one of")
        press(ann.row("Releases", "base2"), "Use unchanged")
        ann.finish("Switch", "Members get base2")
        expect(ann.section("The model")).to_contain_text("v1, base2")
        press(ann.section("The model"), "Download")
        ann.wait_for("Save Chess-Club-v1.gguf")
        press(ann.dialog, "Done")
        ann.open("Chat")
        expect(ann.chat.get_by_label("model")).to_have_value("Chess Club")


@pytest.mark.more
@pytest.mark.release
def test_a_community_moves_to_another_base_model(tmp_path: Path, mock_hub: MockHub) -> None:
    small = write_model(tmp_path / "small")
    files = {file.name: file.read_bytes() for file in small.iterdir()}
    mock_hub.push("ann/other", files | {"generation_config.json": b'{"do_sample": false}'})
    with Swarm(tmp_path) as swarm, open_page() as page:
        expect = browsers.expect
        swarm.env |= {"HF_ENDPOINT": mock_hub.url, "HF_HUB_CACHE": str(tmp_path / "hub")}
        founder = swarm.join(*DASHBOARD, *NODE_FLAGS)
        founder.client.create_community("club", by="ann")
        founder.client.import_model(small, name="base", context=128)
        founder.client.propose(release="latest", of="base", compare=False)
        founder.client.register_data("facts", [example("a" * 24, "b10")])
        founder.client.propose(add_data="facts")
        ann = Person(swarm, founder, page)

        press(page, "Change the base model")
        press(page, "Name a model")
        ann.dialog.get_by_label("Its name on Hugging Face").fill("https://huggingface.co/ann/other")
        ann.finish("Import", "under the name base2")
        check_layout(page, "imported")

        def train() -> None:
            press(ann.row("Releases", "base2"), "Train")
            expect(ann.dialog.get_by_label("Start from")).to_have_value("base2")
            ann.dialog.get_by_text("More settings").click()
            for label, value in (("epochs", "2"), ("Rehearsed", "0")):
                ann.dialog.get_by_label(label).fill(value)
            press(ann.dialog, "Start training")

        press(page, "Pause")
        expect(ann.section("This machine")).to_contain_text("Paused")
        train()
        expect(ann.dialog).to_contain_text("paused")
        check_layout(page, "paused")
        assert swarm.cli("resume", node=founder).rc == 0
        ann.wait_for("week1 trains for")
        press(ann.dialog, "Done")
        page.get_by_text("week1 is trained").wait_for(timeout=JOB_MS)
        press(ann.section("Next step"), "Compare replies")
        ann.wait_for("Release week1")
        check_layout(page, "comparison")
        ann.finish(ann.dialog.locator("#action-buttons button").last.inner_text(), "Released as v2")
        expect(ann.section("The model")).to_contain_text("v2, week1")
        check_layout(page, "released")
        press(ann.section("Training"), "Train")
        expect(ann.dialog.get_by_label("Start from")).to_have_value("base2")
