"""Takes the manual's screenshots: `python tests/cluster/screenshots.py`.

It needs Chromium, and trains a small language model.
"""

from __future__ import annotations

import io
import sys
import tempfile
from pathlib import Path

sys.path.extend(
    str(Path(__file__).parents[1] / folder)
    for folder in (
        "support",
        "support/in_memory",
        "support/language",
        "support/models",
        "cluster/features",
    )
)

from browser import open_page
from digits import DIGITS, digits_batches
from PIL import Image, ImageOps
from playwright.sync_api import Page, expect
from swarm import Swarm
from test_corrections_story import FACTS, JOB_MS, PHONE, Story

IMAGES = Path(__file__).parents[2] / "docs" / "images"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTION = "Why do volunteers share their computers? Answer in two sentences."
ANSWER_MS = 300_000


def screenshot(page: Page) -> Image.Image:
    return Image.open(io.BytesIO(page.screenshot()))


def save(image: Image.Image, name: str) -> None:
    """Saves an image with a small palette, which needs a third of the bytes."""
    small = image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, kmeans=2)
    small.save(IMAGES / name, optimize=True)
    print(f"wrote {IMAGES / name}")  # noqa: T201


def side_by_side(phones: list[Image.Image]) -> Image.Image:
    width, gap = PHONE["width"] + 2, 20
    joined = Image.new("RGB", (len(phones) * (width + gap) - gap, PHONE["height"] + 2), "white")
    for at, phone in enumerate(phones):
        joined.paste(ImageOps.expand(phone, 1, "gray"), (at * (width + gap), 0))
    return joined


def dashboard(page: Page, swarm: Swarm) -> None:
    """A network training on five hosts."""
    memory = ("--memory", "4MiB")  # so that it needs several hosts
    node = swarm.join("--dashboard", "127.0.0.1:0", "--name", "server", *memory)
    swarm.bootstrap.write_text(node.addr + "\n")
    for name in ("desktop", "laptop", "old-pc", "workstation"):
        swarm.grow(1, "--name", name, *memory)
    network = swarm.nodes[1].client.submit(DIGITS)
    page.goto(node.ready["dashboard"])
    for x, y in digits_batches(40):
        network.train_step(x, y)
    expect(page.get_by_text("KiB/s").first).to_be_visible()
    save(screenshot(page), "dashboard.png")


def community(page: Page, swarm: Swarm) -> None:
    """A community's week: the governor's view of the job, and three steps on a phone."""
    desktop, phones = page.viewport_size, {}
    story = Story(swarm, page, FACTS, lambda page, name: phones.update({name: screenshot(page)}))
    story.found(MODEL, 512)
    story.invite()
    story.correct()
    story.suggest()
    story.contribute()
    story.upload()
    story.accept()
    story.train({})
    page.set_viewport_size(desktop)
    page.wait_for_selector("#in-training .plot", timeout=JOB_MS)
    save(screenshot(page), "community.png")
    page.set_viewport_size(PHONE)
    story.release()
    save(
        side_by_side([phones[name] for name in ("correct", "review", "comparison")]),
        "corrections.png",
    )


def chat(page: Page, swarm: Swarm) -> None:
    """A chat with a published language model."""
    node = swarm.join("--api", "127.0.0.1:0")
    imported = swarm.cli("import", MODEL, "--name", "smol", "--json", node=node)
    assert imported.rc == 0, imported
    page.goto(node.ready["api"])
    expect(page.get_by_label("model")).to_have_value("smol")
    page.get_by_placeholder("Say something").fill(QUESTION)
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Stop")).to_be_visible()
    expect(page.get_by_role("button", name="Send")).to_be_visible(timeout=ANSWER_MS)
    save(screenshot(page), "chat.png")


def main() -> None:
    """Takes each screenshot with its own swarm."""
    for capture, height in ((dashboard, 930), (community, 1350), (chat, 400)):
        with (
            tempfile.TemporaryDirectory() as folder,
            Swarm(Path(folder)) as swarm,
            open_page() as page,
        ):
            page.set_viewport_size({"width": 1100, "height": height})
            capture(page, swarm)


if __name__ == "__main__":
    main()
