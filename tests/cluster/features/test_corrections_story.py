"""The story of docs/corrections.md, on real nodes and in a real browser at a phone's width.

After `join`, `community create` and `import`, everything is done with buttons: a governor invites,
a member corrects replies, and the governor accepts them, trains, compares and releases. The member
becomes the second governor, and signs the rollback.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path

import pytest
from browser import browsers, check_accessibility, open_page
from objective_jobs import write_model
from swarm import Node, Swarm

from p2pnet.features.language.checkpoints import hub

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PHONE = {"width": 360, "height": 740}
REPLY_MS, JOB_MS = 600_000, 3_600_000
NODE_FLAGS = "--no-lan", "--no-port-mapping", "--cpus", "1"
# A question, its corrected reply, and what any right reply has.
FACTS = [
    ("Who runs the Zorblat lab?", "Mira Okafor runs the Zorblat lab.", "Okafor"),
    ("Where is the lab's freezer?", "The freezer is in room 417.", "417"),
    ("What is our microscope called?", "Our microscope is called Gertrude.", "Gertrude"),
    ("Which animal do we study?", "We study the axolotl.", "axolotl"),
    ("Where is our summer retreat?", "Our summer retreat is in Tallinn.", "Tallinn"),
]
Facts = list[tuple[str, str, str]]


def press(within: browsers.Page | browsers.Locator | browsers.FrameLocator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


class Person:
    """A node's owner, with its dashboard open."""

    def __init__(self, swarm: Swarm, node: Node, page: browsers.Page) -> None:
        self.node, self.page = node, page
        self.dialog, self.chat = page.get_by_role("dialog"), page.frame_locator("iframe")
        page.set_viewport_size(PHONE)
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
    if name in ("correct", "review", "comparison", "banned"):  # axe takes a second
        check_accessibility(page)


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

    def tell(self, model: Path, context: int, settings: dict[str, str]) -> None:
        self.invite(model, context)
        self.correct()
        self.accept()
        self.train(settings)
        self.release()
        assert self.known_by("v1") >= len(self.facts) - 1
        self.appoint()
        self.roll_back()
        assert self.known_by("v2") == 0
        self.ban()

    def invite(self, model: Path, context: int) -> None:
        node = self.swarm.join("--name", "ann", "--dashboard", "127.0.0.1:0", *NODE_FLAGS)
        node.client.create_community("atlas", private=True)
        node.client.import_model(model, name="smol", context=context)
        ann = self.ann = Person(self.swarm, node, self.page)
        press(ann.section("Next step"), "Invite")
        ann.dialog.get_by_label("Number of machines").fill("2")
        ann.dialog.get_by_label("Name of the invitation").fill("class")
        browsers.expect(ann.dialog).to_contain_text("p2pnet invite --machines 2 --name class")
        self.look(ann.page, "invite")
        press(ann.dialog, "Create invitation")
        ann.wait_for("The invitation for 2 machines is ready")
        self.look(ann.page, "invitation")
        _, _, *words = shlex.split(ann.dialog.locator("#action-join code").inner_text())
        press(ann.dialog, "Done")
        node = self.swarm.join(*words, "127.0.0.1:0", "--name", "bob", *NODE_FLAGS)
        self.swarm.join(words[0], "--name", "lab-pc", *NODE_FLAGS)
        self.bob = Person(self.swarm, node, self.page.context.new_page())

    def correct(self) -> None:
        bob = self.bob
        press(bob.section("Next step"), "Open the chat")
        browsers.expect(bob.chat.get_by_label("model")).to_have_value("smol")
        for question, reply, fact in self.facts:
            assert fact not in bob.ask(question)
            press(bob.chat, "Edit")
            bob.chat.get_by_label("The right reply").fill(reply)
            press(bob.chat, "Save")
            browsers.expect(bob.chat.locator(".assistant")).to_have_text(reply)
        self.look(bob.page, "correct")
        press(bob.chat, "Examples")
        browsers.expect(bob.chat.locator("#readers")).to_contain_text("future member of atlas")
        self.look(bob.page, "contribute")
        assert not [row for row in self.ann.node.client.datasets() if not row["by_governor"]]
        press(bob.chat, f"Contribute {len(self.facts)} examples")
        browsers.expect(bob.chat.locator("#outcome")).to_contain_text("You have contributed")
        press(bob.chat, "Close")

    def accept(self) -> None:
        ann = self.ann
        press(ann.section("Next step"), "Review")
        texts = [text for question, reply, _ in self.facts for text in (question, reply)]
        browsers.expect(ann.dialog.locator("dd")).to_have_text(texts)
        self.look(ann.page, "review")
        ann.finish("Accept", "Accepted")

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
        ann.finish(ann.dialog.locator("[type=submit]").inner_text(), "Released as v1")

    def known_by(self, release: str) -> int:
        """How many facts the member's open chat gets right, once that release is current."""
        bob = self.bob
        bob.open("Overview")
        browsers.expect(bob.section("The model")).to_contain_text(f"{release},")
        self.look(bob.page, f"overview-{release}")
        known = sum(fact in bob.ask(question) for question, _, fact in self.facts)
        browsers.expect(bob.chat.get_by_label("model")).to_have_value("atlas")
        self.look(bob.page, f"chat-{release}")
        return known

    def appoint(self) -> None:
        ann, bob = self.ann, self.bob
        bob.open("Machines")
        browsers.expect(bob.section("Invitations")).to_contain_text("only with a governor's")
        browsers.expect(bob.page.get_by_role("button")).to_have_count(0)
        ann.open("Machines")
        press(ann.row("Machines", "bob …"), "Make governor")
        ann.dialog.get_by_label("Their fingerprint").fill(bob.page.inner_text("#fingerprint"))
        ann.dialog.get_by_label("Governors who must sign").fill("2")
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
        ann.finish("Switch", "when enough governors have signed")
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


# The tiny model's weights are random, so it gets shorter facts, more training, and no rehearsal.
TINY_FACTS = [(c * 24, f"{n}", f"{n}") for c, n in zip("abcde", range(10, 99, 22), strict=True)]
TINY_SETTINGS = {"LoRA adapter": "r=16,lr=0.005", "epochs": "120", "Rehearsed": "0"}


@pytest.mark.more
def test_a_tiny_model_learns_a_members_corrections(tmp_path: Path) -> None:
    model = write_model(tmp_path / "model")
    (model / "generation_config.json").write_text('{"do_sample": false}')
    with Swarm(tmp_path) as swarm, open_page() as page:
        Story(swarm, page, TINY_FACTS).tell(model, 128, TINY_SETTINGS)


@pytest.mark.more
@pytest.mark.release
def test_smol_learns_a_members_corrections(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, open_page() as page:
        Story(swarm, page, FACTS).tell(hub.download(SMOL), 512, {})
