"""A community's week in the dashboard, for its test and the manual's screenshots."""

from __future__ import annotations

import itertools
import os
import shlex
import signal
from collections.abc import Callable
from pathlib import Path

from browser import browsers, check_accessibility
from huggingface_hub import constants as hub_settings
from swarm import START_S, Node, Swarm
from workbook_files import write_xlsx

PHONE = {"width": 360, "height": 740}
SCREENS = {"phone": PHONE, "desktop": {"width": 1280, "height": 800}}
SCREEN = SCREENS[os.environ.get("P2PNET_STORY_WIDTH", "phone")]
REPLY_MS, JOB_MS = 600_000, 3_600_000
NODE_FLAGS = "--no-lan", "--no-port-mapping", "--cpus", "1", "--memory", "4GiB"
DASHBOARD = "--dashboard", "127.0.0.1:0"
# A question, its corrected reply, and what any right reply has. The last one comes in a
# spreadsheet, and the one before from the guest.
FACTS = [
    ("Who runs the Zorblat lab?", "Mira Okafor runs the Zorblat lab.", "Okafor"),
    ("Where is the lab's freezer?", "The freezer is in room 417.", "417"),
    ("What is our microscope called?", "Our microscope is called Gertrude.", "Gertrude"),
    ("Which animal do we study?", "We study the axolotl.", "axolotl"),
    ("Where is our summer retreat?", "Our summer retreat is in Tallinn.", "Tallinn"),
]
WRONG_ROW = "Who pays for the coffee?", "Nobody, just take it."
Facts = list[tuple[str, str, str]]
_SCREENSHOTS = itertools.count(1)


def press(within: browsers.Page | browsers.Locator | browsers.FrameLocator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


class Person:
    """A node's owner, with its dashboard open."""

    def __init__(self, swarm: Swarm, node: Node, page: browsers.Page) -> None:
        self.node, self.page = node, page
        self.dialog, self.chat = page.get_by_role("dialog"), page.frame_locator("iframe")
        page.set_viewport_size(SCREEN)
        page.goto(swarm.cli("dashboard", "--no-browser", "--json", node=node).json["controls"])

    def open(self, tab: str) -> None:
        self.page.get_by_role("link", name=tab).click()

    def section(self, name: str) -> browsers.Locator:
        return self.page.get_by_role("region", name=name, exact=True)

    def row(self, section: str, name: str) -> browsers.Locator:
        named = self.page.locator(".name", has_text=name)
        return self.section(section).get_by_role("listitem").filter(has=named)

    def wait_for(self, outcome: str) -> None:
        """Waits until the dialog's action has ended."""
        ends = self.dialog.locator(".done, #comparison, #action-error").locator("visible=true")
        ends.first.wait_for(timeout=JOB_MS)
        assert outcome in self.dialog.inner_text()

    def finish(self, button: str, outcome: str) -> None:
        press(self.dialog, button)
        browsers.expect(self.dialog.locator("#comparison")).to_be_hidden()
        self.wait_for(outcome)
        press(self.dialog, "Done")

    def ask(self, question: str) -> str:
        self.open("Chat")
        press(self.chat, "New chat")
        self.chat.get_by_placeholder("Say something").fill(question)
        press(self.chat, "Send")
        self.chat.locator(".feedback, #talk .error").first.wait_for(timeout=REPLY_MS)
        assert self.chat.locator("#talk .error").all_inner_texts() == []
        return str(self.chat.locator(".assistant").inner_text())


def check_layout(page: browsers.Page, name: str) -> None:
    overflowing = "all => all.filter(each => each.scrollWidth > each.clientWidth).length"
    for frame in page.frames:
        assert frame.eval_on_selector_all("html, dialog[open]", overflowing) == 0, name
    assert "VNode" not in page.inner_text("body"), name
    if folder := os.environ.get("P2PNET_STORY_SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"{next(_SCREENSHOTS):02}-{name}.png"))
    if name in ("welcome", "correct", "upload", "review", "comparison", "banned"):
        check_accessibility(page)  # it takes a second


class Story:
    """Its methods are the chapters. `look` gets each page that is worth a screenshot."""

    def __init__(
        self,
        swarm: Swarm,
        page: browsers.Page,
        facts: Facts,
        look: Callable[[browsers.Page, str], None] = check_layout,
    ) -> None:
        self.swarm, self.page, self.facts, self.look = swarm, page, facts, look

    def tell(self, model: str, context: int | None, settings: dict[str, str]) -> None:
        self.found(model, context)
        self.invite()
        self.correct()
        self.suggest()
        self.contribute()
        self.upload()
        self.accept()
        self.train(settings)
        self.release()
        assert self.known_by("v1") >= len(self.facts) - 1
        self.revoke_link()
        self.download()
        self.appoint()
        self.roll_back()
        assert self.known_by("v2") == 0
        self.ban()
        self.bob.node.kill(signal.SIGTERM)  # so that it deletes its temporary GGUF file
        assert self.bob.node.process.wait(START_S) == 0

    def found(self, model: str, context: int | None) -> None:
        self.swarm.env["HF_HUB_CACHE"] = hub_settings.HF_HUB_CACHE
        self.swarm.env["HF_ENDPOINT"] = hub_settings.ENDPOINT
        ann = self.ann = Person(self.swarm, self.swarm.join(*DASHBOARD, *NODE_FLAGS), self.page)
        browsers.expect(ann.page.get_by_role("link", name="Swarm")).to_be_visible()
        self.look(ann.page, "welcome")
        press(ann.page, "Found a community")
        ann.dialog.get_by_label("Name of the community").fill("atlas")
        ann.dialog.get_by_label("Your name").fill("ann")
        browsers.expect(ann.dialog).to_contain_text("community create atlas --by ann")
        browsers.expect(ann.dialog).not_to_contain_text("--public")
        self.look(ann.page, "found")
        ann.finish("Create community", "You have founded atlas")
        offer = ann.row("Choose a model to start from", model.partition("/")[2])
        offer.wait_for()
        self.look(ann.page, "models")
        press(offer, "Choose")
        if context:
            ann.dialog.get_by_text("More settings").click()
            ann.dialog.get_by_label("Longest conversation").fill(str(context))
        press(ann.dialog, "Import")
        shown = ann.dialog.locator("progress, .done, #action-error").locator("visible=true")
        shown.first.wait_for(timeout=JOB_MS)
        self.look(ann.page, "import")
        ann.wait_for("The model is ready")
        press(ann.dialog, "Done")
        browsers.expect(ann.section("Next step")).to_contain_text("Open the chat")
        self.look(ann.page, "imported")

    def invite(self) -> None:
        ann = self.ann
        press(ann.section("Next step"), "Invite")
        ann.dialog.get_by_label("Number of machines").press("ArrowUp")  # `fill` appends in Firefox
        ann.dialog.get_by_label("Name of the invitation").fill("class")
        ann.dialog.get_by_label("Register these machines").check()
        browsers.expect(ann.dialog).to_contain_text("invite --machines 2 --name class --registered")
        self.look(ann.page, "invite")
        press(ann.dialog, "Create invitation")
        ann.wait_for("The invitation for 2 registered machines is ready")
        self.look(ann.page, "invitation")
        invitation = ann.dialog.locator("#action-join code").inner_text()
        press(ann.dialog, "Done")
        self.swarm.join(shlex.split(invitation)[2], "--name", "lab-pc", *NODE_FLAGS)
        node = self.swarm.join(*DASHBOARD, *NODE_FLAGS)
        bob = self.bob = Person(self.swarm, node, self.page.context.new_page())
        bob.page.get_by_label("Your name").fill("bob")
        bob.page.get_by_label("Paste the link").fill(invitation[:80])
        press(bob.page, "Join")
        browsers.expect(bob.page.get_by_role("alert")).to_contain_text("This link is truncated")
        self.look(bob.page, "join")
        bob.page.get_by_label("Paste the link").fill(invitation)
        press(bob.page, "Join")
        assert node.process.next_event("ready")["name"] == "bob"
        browsers.expect(bob.section("Next step")).to_contain_text("Ask the model")
        self.look(bob.page, "joined")

    def correct(self) -> None:
        bob = self.bob
        press(bob.section("Next step"), "Open the chat")
        browsers.expect(bob.chat.get_by_label("model")).to_have_value("smol")
        browsers.expect(bob.chat.get_by_label("Message")).to_be_focused()
        for question, reply, fact in self.facts[:-2]:
            assert fact not in bob.ask(question)
            press(bob.chat, "Edit")
            bob.chat.get_by_label("The right reply").fill(reply)
            press(bob.chat, "Save")
            browsers.expect(bob.chat.locator(".assistant")).to_have_text(reply)
        self.look(bob.page, "correct")

    def open_as_guest(self) -> browsers.Page:
        guest = self.page.context.new_page()
        guest.set_viewport_size(SCREEN)
        guest.goto(self.bob.chat.locator("#guest-url").inner_text())
        return guest

    def suggest(self) -> None:
        bob, (question, reply, _) = self.bob, self.facts[-2]
        press(bob.chat, "Guests")
        bob.chat.get_by_label("Network address").select_option("127.0.0.1")
        press(bob.chat, "Create link")
        bob.chat.locator("#guest-qr").wait_for()
        browsers.expect(bob.chat.locator("#guest-url")).to_contain_text("//127.0.0.1:")
        self.look(bob.page, "guest-link")
        guest = self.open_as_guest()
        guest.get_by_placeholder("Say something").fill(question)
        press(guest, "Send")
        guest.locator(".feedback").wait_for(timeout=REPLY_MS)
        press(guest, "Suggest a correction")
        guest.get_by_label("The right reply").fill(reply)
        guest.get_by_label("Your name").fill("Gus")
        self.look(guest, "guest")
        press(guest, "Send suggestion")
        guest.get_by_text("Thank you").wait_for()
        guest.close()
        press(bob.chat, "Close")

    def contribute(self) -> None:
        bob = self.bob
        press(bob.chat, "Examples")
        suggestion = bob.chat.locator("#suggestions .card", has_text="Suggested by Gus")
        suggestion.wait_for()
        self.look(bob.page, "suggestion")
        press(suggestion, "Accept")
        browsers.expect(bob.chat.locator("#readers")).to_contain_text(
            "trusted nodes of atlas can read"
        )
        self.look(bob.page, "contribute")
        assert not [row for row in self.ann.node.client.datasets() if not row["by_governor"]]
        press(bob.chat, f"Contribute {len(self.facts) - 1} examples")
        browsers.expect(bob.chat.locator("#outcome")).to_contain_text("You have contributed")
        press(bob.chat, "Close")

    def upload(self) -> None:
        bob, (question, reply, _) = self.bob, self.facts[-1]
        rows = [("Asked", "We say"), (question, reply), WRONG_ROW, ("The door's code?", "4711")]
        senders = "E-mail", "eve@example.org", "joe@example.org", "kim@example.org"

        def add_faq(first):
            sheet = first.parent.create_sheet("FAQ")
            for sender, row in zip(senders, rows, strict=True):
                sheet.append([sender, *row])
            sheet.row_dimensions[4].hidden = True

        table = self.swarm.directory / "Lab FAQ.xlsx"
        write_xlsx(table, [("Room", "Use"), ("417", "Storage")], add_faq)
        bob.open("Overview")
        bob.page.locator("#file").set_input_files(table)
        bob.dialog.get_by_role("combobox", name="Sheet").select_option("FAQ")
        bob.dialog.get_by_label("Reply column").select_option("We say")
        bob.dialog.get_by_role("checkbox", name="Asked").check()
        browsers.expect(bob.dialog.locator("dd.trained")).to_have_text([reply, WRONG_ROW[1]])
        browsers.expect(bob.dialog).to_contain_text("Not shared: “E-mail”")
        browsers.expect(bob.dialog).to_contain_text("of the sheet “FAQ”")
        browsers.expect(bob.dialog).to_contain_text("Not shared: 1 hidden row")
        self.look(bob.page, "upload")
        bob.finish("Contribute 2 examples", "You have contributed 2 examples")

    def accept(self) -> None:
        ann = self.ann
        texts = [text for question, reply, _ in self.facts for text in (question, reply)]
        press(ann.section("Next step"), "Review")
        browsers.expect(ann.dialog.locator("dd")).to_have_text(texts[:-2])
        self.look(ann.page, "review")
        ann.finish("Accept", "Accepted")
        browsers.expect(ann.section("Next step")).to_contain_text("2 examples from bob")
        press(ann.section("Next step"), "Review")
        browsers.expect(ann.dialog.locator("dd")).to_have_text([*texts[-2:], *WRONG_ROW])
        ann.dialog.get_by_label("Leave out example 2").check()
        self.look(ann.page, "leave-out")
        ann.finish("Accept 1 of 2", "Accepted, without 1 example")
        browsers.expect(ann.section("Accepted data")).to_contain_text("1 example from bob")
        browsers.expect(ann.section("Data to review")).to_contain_text("Nothing is waiting")
        ann.section("Accepted data").scroll_into_view_if_needed()
        self.look(ann.page, "accepted")

    def train(self, settings: dict[str, str]) -> None:
        ann = self.ann
        press(ann.section("Next step"), "Train")
        browsers.expect(ann.dialog).to_contain_text("smol --adapter r=8 --name week1 --detach")
        self.look(ann.page, "train")
        ann.dialog.get_by_text("More settings").click()
        for label, value in settings.items():
            ann.dialog.get_by_label(label).fill(value)
        ann.finish("Start training", "week1 trains for")
        assert not list(ann.node.data_dir.glob("tokens/*")), "`data drop` could not delete these"

    def release(self) -> None:
        ann = self.ann
        ann.page.get_by_text("week1 is trained").wait_for(timeout=JOB_MS)
        ann.page.locator(".track [data-activity=training]").first.wait_for(state="attached")
        self.look(ann.page, "trained")
        with ann.page.expect_response("**/actions/compare"):
            press(ann.section("Next step"), "Compare replies")
        ann.page.reload()
        press(ann.page, "Show")
        ann.wait_for("Learned")
        assert ann.node.client.releases() == []
        self.look(ann.page, "comparison")
        ann.finish(ann.dialog.locator("#action-buttons button").last.inner_text(), "Released as v1")

    def known_by(self, release: str) -> int:
        """How many facts the member's open chat gets right, once its machine has that release."""
        bob = self.bob
        bob.open("Overview")
        browsers.expect(bob.section("The model")).to_contain_text(f"{release},")
        self.look(bob.page, f"overview-{release}")
        bob.ask(self.facts[0][0])  # to other questions, the tiny model may reply nothing
        self.look(bob.page, f"first-chat-{release}")
        browsers.expect(bob.chat.get_by_text("still preparing")).to_be_hidden(timeout=REPLY_MS)
        known = sum(fact in bob.ask(question) for question, _, fact in self.facts)
        browsers.expect(bob.chat.get_by_label("model")).to_have_value("atlas")
        self.look(bob.page, f"chat-{release}")
        return known

    def revoke_link(self) -> None:
        """The guest's old link leads to the release, until Bob revokes it."""
        bob, (question, _, _) = self.bob, self.facts[-2]
        press(bob.chat, "Guests")
        guest = self.open_as_guest()
        browsers.expect(guest.get_by_label("model")).to_have_value("atlas")
        guest.get_by_role("button", name="New chat").press("Enter")
        guest.keyboard.type(f"{question}\n")
        guest.locator(".feedback").wait_for(timeout=REPLY_MS)
        self.look(guest, "guest-release")
        press(bob.chat, "Revoke link")
        bob.chat.get_by_role("button", name="Create link").wait_for()
        press(guest, "Retry")
        browsers.expect(guest.locator("#failure")).to_contain_text("ask for a new")
        self.look(guest, "guest-revoked")
        guest.close()
        press(bob.chat, "Close")

    def download(self) -> None:
        bob = self.bob
        bob.open("Overview")
        press(bob.section("The model"), "Download")
        bob.wait_for("The file of v1 is ready")
        self.look(bob.page, "download")
        with bob.page.expect_download() as started:
            bob.dialog.get_by_role("link").first.click()
        assert started.value.suggested_filename == "atlas-v1.gguf"
        with Path(started.value.path()).open("rb") as file:
            assert file.read(4) == b"GGUF"
        press(bob.dialog, "Done")

    def appoint(self) -> None:
        ann, bob = self.ann, self.bob
        bob.open("Machines")
        browsers.expect(bob.section("Invitations")).to_contain_text("only with a governor's")
        browsers.expect(bob.page.get_by_role("button")).to_have_count(0)
        ann.open("Machines")
        press(ann.row("Machines", "bob …"), "Make governor")
        ann.dialog.get_by_label("Their fingerprint").fill(bob.page.inner_text("#fingerprint"))
        ann.dialog.get_by_label("Governors who must sign").press("ArrowUp")
        self.look(ann.page, "appoint")
        ann.finish("Make governor", "when enough governors have signed")
        bob.open("Overview")
        press(bob.section("Open proposals"), "Sign")
        bob.finish("Sign", "has taken effect")
        browsers.expect(ann.page.get_by_role("banner")).to_contain_text("2 must sign")

    def roll_back(self) -> None:
        ann, bob = self.ann, self.bob
        ann.open("Overview")
        press(ann.row("Releases", "smol"), "Roll back")
        self.look(ann.page, "roll-back")
        press(ann.dialog, "Switch")
        ann.wait_for("Forgotten")
        ann.finish("Switch anyway", "when enough governors have signed")
        browsers.expect(bob.section("Open proposals")).to_contain_text("smol")
        self.look(bob.page, "proposal")
        press(bob.section("Open proposals"), "Compare replies")
        bob.wait_for("Forgotten")
        self.look(bob.page, "second-comparison")
        bob.finish("Sign anyway", "has taken effect")

    def ban(self) -> None:
        ann = self.ann
        ann.open("Machines")
        press(ann.row("Machines", "lab-pc"), "Ban")
        ann.finish("Ban", "is banned")
        browsers.expect(ann.row("Machines", "lab-pc")).to_contain_text("Lift ban")
        assert [row["name"] for row in ann.node.client.bans()] == ["lab-pc"]
        self.look(ann.page, "banned")
