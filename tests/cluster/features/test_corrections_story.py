"""The story of docs/corrections.md, on real nodes and in a real browser at a phone's width.

A member corrects five replies and contributes them; a governor reads and adds them, trains and
releases; and the member's open page then answers correctly.
With `-o tmp_path_retention_policy=all`, the guide's picture `corrections.png` stays in `tmp_path`.
"""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from browser import browsers, check_accessibility, open_page
from manual import ROOT, commands
from objective_jobs import write_model
from PIL import Image, ImageOps
from swarm import COMMAND, START_S, Node, Swarm, preloaded_fork_server, run, until

from p2pnet.features.language.checkpoints import hub

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PHONE = {"width": 360, "height": 740}
REPLY_MS, COMMAND_S = 600_000, 3600.0
# A question, its corrected reply, and what any right reply has.
FACTS = [
    ("Who runs the Zorblat lab?", "Mira Okafor runs the Zorblat lab.", "Okafor"),
    ("Where is the lab's freezer?", "The freezer is in room 417.", "417"),
    ("What is our microscope called?", "Our microscope is called Gertrude.", "Gertrude"),
    ("Which animal do we study?", "We study the axolotl.", "axolotl"),
    ("Where is our summer retreat?", "Our summer retreat is in Tallinn.", "Tallinn"),
]
Facts = list[tuple[str, str, str]]


def press(page: browsers.Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def ask(chat: browsers.Page, question: str) -> str:
    press(chat, "New chat")
    chat.get_by_placeholder("Say something").fill(question)
    press(chat, "Send")
    chat.locator(".feedback, #talk .error").first.wait_for(timeout=REPLY_MS)
    assert chat.locator("#talk .error").all_inner_texts() == []
    return str(chat.locator(".assistant").inner_text())


def check_layout(page: browsers.Page, screenshot: Path) -> None:
    page.screenshot(path=screenshot)
    overflowing = "all => all.filter(each => each.scrollWidth > each.clientWidth).length"
    assert page.eval_on_selector_all("html, dialog[open]", overflowing) == 0
    check_accessibility(page)


def join_screenshots(folder: Path) -> None:
    width, gap = PHONE["width"] + 2, 20
    picture = Image.new("RGB", (3 * width + 2 * gap, PHONE["height"] + 2), "white")
    for at, file in enumerate(sorted(folder.glob("[123]-*.png"))):
        with Image.open(file) as screen:
            picture.paste(ImageOps.expand(screen, 1, "gray"), (at * (width + gap), 0))
    picture.quantize(128).save(folder / "corrections.png", optimize=True)


def tell_story(folder: Path, model: Path, context: int, facts: Facts, words: dict[str, str]) -> int:
    """Returns how many questions the release gets right. `words` replace those of the guide."""
    with Swarm(folder) as swarm, open_page() as dashboard:
        ann = swarm.join("--name", "ann", "--dashboard", "127.0.0.1:0")
        link = ann.client.create_community("atlas")["link"]
        ann.client.import_model(model, name="smol", context=context)
        bob = swarm.join(
            link, "--name", "bob", "--dashboard", "127.0.0.1:0", "--api", "127.0.0.1:0"
        )

        def open_dashboard(node: Node) -> None:
            found = swarm.cli("dashboard", "--no-browser", "--json", node=node)
            dashboard.goto(found.json["controls"])

        def govern(*line: str) -> None:
            given = [
                *shlex.split(" ".join(words.get(word, shlex.quote(word)) for word in line[1:])),
                "--data-dir",
                str(ann.data_dir),
            ]
            server = preloaded_fork_server()
            done = run([*COMMAND, *given], swarm.env, timeout_s=COMMAND_S, server=server)
            assert done.rc == 0, done

        until(bob.client.networks, START_S, "Bob finds the model")
        dashboard.set_viewport_size(PHONE)
        open_dashboard(bob)
        with dashboard.context.expect_page() as opened:
            dashboard.get_by_role("link", name="Chat and correct replies").click()
        chat = opened.value
        chat.set_viewport_size(PHONE)
        browsers.expect(chat.get_by_label("model")).to_have_value("smol")
        for question, reply, fact in facts:
            assert fact not in ask(chat, question)
            press(chat, "Edit")
            chat.get_by_label("The right reply").fill(reply)
            press(chat, "Save")
            browsers.expect(chat.locator(".assistant")).to_have_text(reply)
        check_layout(chat, folder / "1-correct.png")

        press(chat, "Examples")
        browsers.expect(chat.locator("#readers")).to_contain_text(
            "Anyone who has the link of atlas"
        )
        check_layout(chat, folder / "2-contribute.png")
        assert not [row for row in ann.client.datasets() if not row["by_governor"]]
        press(chat, "Contribute 5 examples")
        browsers.expect(chat.locator("#outcome")).to_contain_text("You have contributed 5 examples")
        press(chat, "Close")

        open_dashboard(ann)
        press(dashboard, "Read")
        texts = [text for question, reply, _ in facts for text in (question, reply)]
        browsers.expect(dashboard.locator("#review dd")).to_have_text(texts)
        check_layout(dashboard, folder / "3-review.png")
        join_screenshots(folder)
        govern(*shlex.split(dashboard.locator("#review-command").inner_text()))
        *_, train, release = commands(ROOT / "docs" / "corrections.md")
        govern(*train.words)
        assert not list(ann.data_dir.glob("tokens/*")), "`data drop` could not delete this copy"
        govern(*release.words)

        def knows_release() -> bool:
            return bob.client.run(bob.client.session.community()).release is not None

        until(knows_release, START_S, "Bob's node hears of the release")
        right = sum(fact in ask(chat, question) for question, _, fact in facts)
        browsers.expect(chat.get_by_label("model")).to_have_value("atlas")
        return right


@pytest.mark.release
def test_a_tiny_model_learns_a_members_corrections(tmp_path: Path) -> None:
    """Its weights are random, so it gets shorter facts, more training, and no rehearsal."""
    facts = [
        (letter * 24, f"{n}", f"{n}") for letter, n in zip("abcde", range(10, 99, 22), strict=True)
    ]
    words = {"r=8": "r=16,lr=0.005 --epochs 120 --rehearsal 0"}
    assert tell_story(tmp_path, write_model(tmp_path / "model"), 128, facts, words) >= 4


@pytest.mark.more
@pytest.mark.release
def test_smol_learns_a_members_corrections(tmp_path: Path) -> None:
    assert tell_story(tmp_path, hub.download(SMOL), 512, FACTS, {}) >= 4
