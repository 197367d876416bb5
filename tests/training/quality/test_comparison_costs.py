"""A comparison asks one model after the other, and no more than it must."""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fake_chat_models import Reasoner
from record_samples import assistant, user
from template_shapes import SHAPES, Shape

from p2pnet.training.quality import reply_cache
from p2pnet.training.quality.chat_format import Example
from p2pnet.training.quality.comparison import EASY_QUESTIONS, compare_replies
from p2pnet.training.quality.ordinary_questions import ordinary_questions
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.v1.records_pb2 import Release

pytestmark = pytest.mark.runs_on("virtual asyncio")

# The template of "channel" puts its role's name into a trained reply.
REASONING = {name: each for name, each in SHAPES.items() if any(each.reasoning)}
del REASONING["channel"]


def right(turn: str) -> str:
    return next((each.answers[0] for each in ordinary_questions() if each.text in turn), "No")


def wrong(turn: str) -> str:
    return "Pass"


class Watched(Reasoner):
    """Logs itself and the prompt of each request. It knows the examples that ask `known`."""

    def __init__(
        self,
        log: list[Any],
        answer: Callable[[str], str],
        known: str = "",
        shape: Shape = SHAPES["plain"],
    ) -> None:
        super().__init__(shape, answer)
        self._log, self._known = log, known

    async def write(self, prompt: list[int], *how: Any) -> Any:
        self._log.append((self, self.chat.spelled(prompt)))
        return await super().write(prompt, *how)

    async def scores(self, example: Example) -> Any:
        self._log.append((self, self.chat.spelled(example.prompt)))
        return await super().scores(example) * (example.question == self._known)


def turns_in(log: list[Any]) -> list[Watched]:
    return [model for model, _ in groupby(model for model, _ in log)]


def two_examples(model: Watched) -> list[Example]:
    return model.examples([user("Chair?"), assistant("Ann")], [user("Cook?"), assistant("Bob")])


@pytest.mark.medium
@pytest.mark.parametrize("shape", REASONING.values(), ids=REASONING)
async def test_changes_are_shown_without_asking_the_old_model_again(shape: Shape) -> None:
    log: list[Any] = []
    old, new = Watched(log, right, "Chair?", shape), Watched(log, wrong, "Cook?", shape)
    examples = two_examples(new)
    row = await compare_replies(old, new, examples[:1], examples)
    assert turns_in(log) == [old, new]
    assert [tuple(change.values()) for change in row["changes"][:3]] == [
        ("learned", "Cook?", "No", "Bob"),
        ("forgotten", "Chair?", "Ann", "Pass"),
        ("lost", "What is the capital of France?", "Paris", "Pass"),
    ]


async def test_hard_questions_are_skipped_only_if_both_fail_the_easy_ones() -> None:
    log: list[Any] = []
    old, new = Watched(log, wrong), Watched(log, right)
    assert (await compare_replies(old, new, [], []))["ordinary"]["asked"] == 48
    assert turns_in(log) == [old, new, old]
    assert (await compare_replies(old, old, [], []))["ordinary"]["asked"] == EASY_QUESTIONS


def cache_of(
    folder: Path, digest: str = "ab", network_id: str = "1", *, is_frozen: bool = False
) -> ReplyCache:
    release = Release(model_digest=digest) if digest else None
    network = SimpleNamespace(network_id=network_id, release=release, manifest=None)
    return ReplyCache.of(folder, network, is_frozen=is_frozen)


def files_in(folder: Path) -> list[Path]:
    return list(folder.iterdir())


async def was_kept(cache: ReplyCache, request: str = "question") -> bool:
    """Also keeps the result from now on."""
    asked = []

    async def ask() -> list[int]:
        asked.append(request)
        return [7]

    assert await cache.get(request, ask) == [7]
    cache.save()
    return not asked


@pytest.mark.medium
async def test_the_last_candidate_is_not_asked_again(tmp_path: Path) -> None:
    log: list[Any] = []
    other, release = Watched([], wrong, "Cook?"), Watched(log, right, "Chair?")
    examples = two_examples(release)
    uncached = await compare_replies(release, other, examples[:1], examples)
    release.replies = cache_of(tmp_path)
    await compare_replies(other, release, [], examples[:1])

    log.clear()
    release.replies = cache_of(tmp_path)
    assert await compare_replies(release, other, examples[:1], examples) == uncached
    assert uncached["worse"] == ["ordinary", "earlier"]
    asked = "".join(prompt for _, prompt in log)
    assert ("Cook?" in asked, "Chair?" in asked, "France" in asked) == (True, False, False)


async def test_replies_belong_to_one_frozen_model_and_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [await was_kept(cache_of(tmp_path)) for _ in range(2)] == [False, True]
    assert [await was_kept(cache_of(tmp_path, digest="")) for _ in range(2)] == [False, False]
    imported = [await was_kept(cache_of(tmp_path, "", is_frozen=True)) for _ in range(2)]
    assert imported == [False, True]
    assert not await was_kept(cache_of(tmp_path, digest="cd"))
    assert not await was_kept(cache_of(tmp_path, network_id="2"))
    monkeypatch.setattr(reply_cache, "_build", lambda: "upgraded")
    assert not await was_kept(cache_of(tmp_path))


async def test_the_least_recently_used_are_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reply_cache, "CACHED_REPLIES_MAX", 2)
    monkeypatch.setattr(reply_cache, "CACHED_MODELS_MAX", 2)
    kept = [await was_kept(cache_of(tmp_path), request) for request in "abacab"]
    assert kept == [False, False, True, False, True, False]
    (oldest,) = files_in(tmp_path)
    os.utime(oldest, (1e9, 1e9))
    (tmp_path / "notes.txt").touch()
    for digest in ("cd", "ef"):
        cache_of(tmp_path, digest).save()
    assert (oldest.exists(), len(files_in(tmp_path))) == (False, 3)


@pytest.mark.parametrize("damage", ["[8]", "[7"])
async def test_a_damaged_or_unwritable_cache_only_warns(
    damage: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await was_kept(cache_of(tmp_path))
    (file,) = files_in(tmp_path)
    file.write_text(file.read_text().replace("[7]", damage))
    assert [await was_kept(cache_of(tmp_path)) for _ in range(2)] == [False, True]
    assert "its model is asked again" in caplog.text
    assert not await was_kept(cache_of(file))
    assert "may have to ask this model again" in caplog.text
