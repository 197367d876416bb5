"""Speculative decoding: prompt lookup, and the choice of draft source and length."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from scripted_model import Script

from p2pnet.hops.tensors import Array
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.speculative_decoding import DRAFT_TOKENS_MAX, Speculator
from p2pnet.vnode.inference.sampling import Sampling

TEXT = np.array([5, 6, 7, 8, 9, 1, 2, 5, 6, 7])


def knowing(alone_s: float = 1.0) -> Speculator:
    speculator = Speculator()
    assert len(speculator.draft(TEXT, 9)[0]) == 0, "it does not know yet what a token costs"
    speculator.record(0, 0, alone_s)
    return speculator


def test_prompt_lookup_drafts_the_earlier_continuation() -> None:
    speculator = knowing()

    def draft(text: Array, room: int = 9) -> list[int]:
        found, *others = speculator.draft(text, room)
        assert not any(others)
        return found.tolist()

    assert draft(TEXT) == [8, 9, 1, 2, 5]
    assert draft(TEXT, 2) == [8, 9]
    assert draft(TEXT, 0) == []
    assert draft(np.arange(9)) == []
    assert draft(np.array([3])) == []
    assert draft(np.array([3, 3, 3, 3])) == [3] * 5, "it repeats itself"
    like = np.array([1, 2, 3, 4, 9, 5, 2, 3, 4, 8, 1, 2, 3, 4])
    assert draft(like)[0] == 9, "where more of the last tokens stood"


def test_accepted_drafts_become_longer() -> None:
    speculator, text = knowing(), np.tile(np.arange(40), 3)
    sizes = []
    for _ in range(4):
        sizes.append(len(speculator.draft(text, 99)[0]))
        speculator.record(sizes[-1], sizes[-1], 2.0)
    assert sizes == sorted(sizes)
    assert sizes[0] < 8 < sizes[-1] == DRAFT_TOKENS_MAX


def test_drafting_pauses_if_it_costs_time() -> None:
    speculator, sizes = knowing(), []
    for _ in range(60):
        sizes.append(len(speculator.draft(TEXT, 9)[0]))
        speculator.record(sizes[-1], 0, 1.0 + 0.5 * sizes[-1])
    assert sizes[0] > 0 == sizes[9]
    assert 1 <= sum(size > 0 for size in sizes[9:]) <= 3, "it tries again now and then"


def test_draft_model_is_used_where_it_is_faster() -> None:
    speculator = knowing()
    found, count, _ = speculator.draft(np.arange(9), 9, model=True)
    assert (len(found), count > 1) == (0, True), "nothing is repeated"
    assert speculator.draft(np.arange(9), 2, model=True)[1] == 2
    for _ in range(6):
        speculator.record(count, count, 1.1)
    assert speculator.draft(TEXT, 99, model=True)[1] == DRAFT_TOKENS_MAX
    for _ in range(9):
        speculator.record(4, 0, 3.0)
    assert len(speculator.draft(TEXT, 99, model=True)[0]) > 0, "what is repeated costs nothing"


@pytest.mark.parametrize(("line_s", "burst_s"), [(0.003, 0.1), (0.1, 0.4)])
def test_host_samples_for_longer_at_higher_latency(line_s: float, burst_s: float) -> None:
    """Even if the first token was delayed by queueing."""
    speculator, sizes = knowing(line_s + 0.5), []
    for _ in range(200):
        sizes.append(speculator.draft(np.arange(9), 9, host=True).written)
        speculator.record(sizes[-1], sizes[-1], line_s + 0.01 * (1 + sizes[-1]))
    assert sizes[-1] * 0.01 == pytest.approx(burst_s, rel=0.3)


def test_draft_must_beat_sampling_on_the_host() -> None:
    for line_s, guessed in ((0.001, True), (0.2, False)):
        speculator = knowing(line_s + 0.01)
        count = speculator.draft(np.arange(9), 9, host=True).written
        speculator.record(count, count, line_s + 0.01 * (1 + count))
        found = speculator.draft(TEXT, 9, host=True)
        assert (len(found.tokens) > 0, found.written > 0) == (guessed, not guessed)


class Far(Script):
    """A scripted model with network latency."""

    journeys = 0

    async def should_move(self, session: bytes) -> bool:
        return False

    async def try_once(self, inputs: Mapping[str, Array], part: Any) -> Array:
        self.journeys += 1
        await asyncio.sleep(0.1)
        return await super().try_once(inputs, part)


@pytest.mark.runs_on("virtual asyncio")
async def test_accepted_drafts_save_round_trips_and_rejected_ones_change_nothing() -> None:
    song = "One, two, three. One, two, three. One, two, four. One, two, three. One, two!"
    model = Far({"Sing": song})
    writer = TextGenerator(model, model.tokenizer, together=True)  # type: ignore[arg-type]
    for limit in (len(song) + 1, 40):
        model.journeys = 0
        begin = model.tokenizer.converse([{"role": "user", "content": "Sing"}])
        pieces = writer.write(begin, Sampling(tokens=limit, temperature=0.0), begins=True)
        assert "".join([piece.text async for piece in pieces]) == song[:limit]
        assert model.journeys < 0.7 * limit


@pytest.mark.runs_on("virtual asyncio")
async def test_cached_draft_tokens_are_verified_again() -> None:
    """A repetitive conversation that is truncated yields a text that is already cached."""
    model = Far({"Hi": "Hello, world!"})
    writer = TextGenerator(model, model.tokenizer, together=True)  # type: ignore[arg-type]
    conversation: list[dict[str, str]] = []
    for turn in range(8):
        conversation = [*conversation[2 * (turn > 5) :], {"role": "user", "content": "Hi"}]
        begin = model.tokenizer.converse(conversation)
        pieces = writer.write(begin, Sampling(tokens=40, temperature=0.0), begins=True)
        text = "".join([piece.text async for piece in pieces])
        assert text == "Hello, world!"
        conversation.append({"role": "assistant", "content": text})
