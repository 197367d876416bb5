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
        "support/real_nodes",
    )
)

from browser import open_page
from corrections_story import FACTS, JOB_MS, PHONE, Person, Story
from digits import DIGITS, digits_batches
from PIL import Image, ImageOps
from playwright.sync_api import Page, expect
from swarm import Swarm

IMAGES = Path(__file__).parents[2] / "docs" / "images"
MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
QUESTION = "Write a Python function that converts Celsius to Fahrenheit, in a code block."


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
    swarm.bootstrap.write_text(node.link + "\n")
    for name in ("desktop", "laptop", "old-pc", "workstation"):
        swarm.grow(1, "--name", name, *memory)
    network = swarm.nodes[1].client.submit(DIGITS)
    page.goto(node.ready["dashboard"])
    traffic = page.get_by_text("iB/s").first  # shown only if two polls fall within the training
    for x, y in list(digits_batches(40)) * 10:
        network.train_step(x, y)
        if traffic.is_visible():
            break
    expect(traffic).to_be_visible()
    save(screenshot(page), "dashboard.png")


def community(page: Page, swarm: Swarm) -> None:
    """A community's week: the governor's view of the job, three steps on a phone, and a chat."""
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
    chat(story.bob)
    save(
        side_by_side([phones[name] for name in ("correct", "review", "comparison")]),
        "corrections.png",
    )


def chat(member: Person) -> None:
    """A member asks the release about a fact that it has learned, and then for code."""
    member.page.set_viewport_size({"width": 1100, "height": 800})
    member.ask(FACTS[2][0])
    member.page.keyboard.press("Shift+Tab")
    member.page.keyboard.type(f"{QUESTION}\n")
    member.chat.locator(".feedback").nth(1).wait_for(timeout=JOB_MS)
    save(screenshot(member.page), "chat.png")


def main() -> None:
    """Takes the screenshots of a swarm, and then those of a community."""
    for capture, height in ((dashboard, 930), (community, 1350)):
        with (
            tempfile.TemporaryDirectory() as folder,
            Swarm(Path(folder)) as swarm,
            open_page() as page,
        ):
            page.set_viewport_size({"width": 1100, "height": height})
            capture(page, swarm)


if __name__ == "__main__":
    main()
