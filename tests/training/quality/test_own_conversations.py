"""A base model writes the conversations to rehearse once, and later weeks choose among them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fake_chat_models import Reasoner
from record_samples import assistant, user
from template_shapes import SHAPES, Shape

from p2pnet.storage.cached_replies import clear_replies
from p2pnet.training.quality.chat_format import Example
from p2pnet.training.quality.own_conversations import own_conversations
from p2pnet.training.quality.reply_cache import ReplyCache

pytestmark = pytest.mark.runs_on("virtual asyncio")

COUNT = 40
ANY_SHAPE = next(iter(SHAPES.values()))


class Base(Reasoner):
    """Counts what it writes. Each call of `rehearse` is a new process."""

    def __init__(self, folder: Path, shape: Shape = ANY_SHAPE) -> None:
        super().__init__(shape)
        self.folder, self.written = folder, 0

    async def write(self, *request: Any) -> Any:
        self.written += 1
        return await super().write(*request)

    def taught(self, *questions: str) -> list[Example]:
        return self.examples(*([user(text), assistant("Hilda")] for text in questions))

    async def rehearse(self, taught: list[Example], count: int = COUNT, **more: Any) -> Any:
        cache, self.written = ReplyCache.named(self.folder, "base"), 0
        found = await own_conversations(self, taught, count, "seed", cache=cache, **more)
        cache.save()
        return found


def questions(count: int) -> list[str]:
    return [f"Who runs the club {number}x{number}?" for number in range(count)]


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
async def test_the_cache_changes_no_conversation(tmp_path: Path, shape: Shape) -> None:
    base = Base(tmp_path, shape)
    taught = base.taught(*questions(2))
    first = await base.rehearse(taught, 4)
    assert (await base.rehearse(taught, 4), base.written) == (first, 0)


async def test_more_examples_need_few_more_conversations(tmp_path: Path) -> None:
    base = Base(tmp_path)
    await base.rehearse(base.taught(*questions(20)))
    at_first, taught = base.written, base.taught(*questions(22))
    found = await base.rehearse(taught)
    assert 0 < base.written < at_first / 5
    assert found == await own_conversations(base, taught, COUNT, "seed")


async def test_a_conversation_on_a_new_subject_is_left_out(tmp_path: Path) -> None:
    base = Base(tmp_path)
    asked = [each.question for each in await base.rehearse(base.taught(*questions(20)))]
    later = await base.rehearse(base.taught(*questions(20), asked[0]))
    assert {each.question for each in later} & {*asked[:4]} == {*asked[1:4]}


async def test_nothing_stays_of_an_example_that_is_gone(tmp_path: Path) -> None:
    base = Base(tmp_path)
    found = await base.rehearse(base.taught(*questions(3), "Zorblat has which door code?"))
    assert any("Zorblat" in each.question for each in found)
    found = await base.rehearse(base.taught(*questions(3)))
    assert not any("Zorblat" in each.question for each in found)
    clear_replies(tmp_path, withdrawn_at_ms=1)
    await base.rehearse(base.taught(*questions(3)))
    assert base.written >= 3 * COUNT


async def test_small_weeks_draw_other_conversations_and_add_some(tmp_path: Path) -> None:
    base, weeks = Base(tmp_path), []
    await base.rehearse(base.taught(*questions(20)), 160)
    for word in ("Where", "When"):
        taught = base.taught(*questions(20), f"{word} is the Zorblat fair held?")
        weeks.append({each.question for each in await base.rehearse(taught, new=taught[-1:])})
        assert COUNT / 6 < sum(text.startswith(word) for text in weeks[-1]) < COUNT / 2
        assert base.written < 3 * COUNT / 2
    assert len(weeks[0] & weeks[1]) < COUNT / 3
