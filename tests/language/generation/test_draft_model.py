"""Speculative decoding with a draft model."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest
from scripted_model import Script, tokenizer_files

from p2pnet.errors import ResourceError, UnreachableError, UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.generation import draft_model
from p2pnet.language.generation.draft_model import DraftModel, find_draft_model
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer
from p2pnet.vnode.inference.sampling import Sampling

pytestmark = pytest.mark.runs_on("virtual asyncio")

PROMPT_TEXT = "It was a cold morning when she came to the village, and nobody was in the street."


class Model(Script):
    """A scripted model whose forward pass takes `token_s`, for one token or several."""

    def __init__(self, answer: str, token_s: float) -> None:
        super().__init__({"Tell": answer})
        self.free, self.token_s, self.journeys = True, token_s, 0
        self.broken = False

    async def should_move(self, session: bytes) -> bool:
        return False

    async def try_once(self, inputs: Mapping[str, Array], part: Any) -> Array:
        self.journeys += 1
        await asyncio.sleep(self.token_s)
        if self.broken:
            raise UnreachableError("its host is gone")
        return await super().try_once(inputs, part)


async def generate(large: Model, small: DraftModel | None, times: int = 1, **how: Any) -> str:
    """The target model's last reply."""
    writer = TextGenerator(large, large.tokenizer, together=True, draft_model=small)  # type: ignore[arg-type]
    begin = large.tokenizer.converse([{"role": "user", "content": "Tell"}])
    sampling = Sampling(**{"tokens": 90, "temperature": 0.0, **how})
    for _ in range(times):
        large.journeys = 0
        pieces = [piece.text async for piece in writer.write(begin, sampling, begins=True)]
    return "".join(pieces)


def answering(model: Model) -> DraftModel:
    async def load() -> Any:
        return model

    return DraftModel("small", load)


@pytest.mark.medium
async def test_draft_model_saves_round_trips_without_changing_the_text() -> None:
    for how in ({}, {"temperature": 1.0, "seed": 3}, {"temperature": 1.5, "top_k": 3, "seed": 4}):
        large, small = Model(PROMPT_TEXT, 0.2), Model(PROMPT_TEXT[:60] + "?", 0.01)
        alone = await generate(large, None, **how)
        journeys = large.journeys
        assert await generate(large, answering(small), 2, **how) == alone
        assert large.journeys < 0.5 * journeys, how
    assert alone != PROMPT_TEXT, "another seed is another text"


async def test_draft_model_that_is_always_wrong_is_rarely_used() -> None:
    large, small = Model(PROMPT_TEXT, 0.2), Model("x" * 99, 0.05)
    assert await generate(large, answering(small)) == PROMPT_TEXT
    assert small.journeys < 60


async def test_generation_continues_if_the_draft_model_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    large, small = Model(PROMPT_TEXT, 0.2), Model(PROMPT_TEXT, 0.01)
    speculator = answering(small)
    assert await generate(large, speculator) == PROMPT_TEXT
    small.broken = True
    assert await generate(large, speculator, 2) == PROMPT_TEXT
    assert [record.getMessage() for record in caplog.records] == [
        "generating without the draft model small: its host is gone"
    ]

    async def refused() -> Any:
        raise ResourceError("this peer has no memory to serve it")

    caplog.clear()
    assert await generate(large, DraftModel("small", refused), 2) == PROMPT_TEXT
    assert [record.getMessage() for record in caplog.records] == [
        "generating without the draft model small: this peer has no memory to serve it"
    ]


async def test_draft_model_must_have_the_same_tokenizer(monkeypatch: pytest.MonkeyPatch) -> None:
    model = Script({})

    class Session:
        async def find(self, name: str) -> Any:
            return SimpleNamespace(name=name)

        async def status(self, network: Any) -> Any:
            return SimpleNamespace(graph=model.graph.to_json())

    async def tokenizer_of(session: Any, graph: Any) -> Any:
        return PretrainedTokenizer(tokenizer_files())

    monkeypatch.setattr(draft_model, "tokenizer_of", tokenizer_of)
    _, graph = await find_draft_model(Session(), "small", model.tokenizer)  # type: ignore[arg-type]
    assert graph.name == "lm"
    with pytest.raises(UsageError, match="small cannot be this model's draft model"):
        await find_draft_model(Session(), "small", ByteTokenizer())  # type: ignore[arg-type]
