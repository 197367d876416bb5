"""The cost of long requests, in renderings and tokenized characters, and the threads they use."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from itertools import compress
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from agent_requests import reciting, request_for
from api_server import run, server, user_message
from chat_models import ALTERNATING, CONTEXT, tokenizer_with
from scripted_model import TEMPLATE

from p2pnet.errors import TooLongError
from p2pnet.language.generation.generator import REPLY_SHARE, recent
from p2pnet.language.text import encoding
from p2pnet.language.text.chat_templates import Template
from p2pnet.language.text.encoding import CHUNK_CHARACTERS, Encoder


@dataclass
class Work:
    """Counts what has been rendered and tokenized."""

    messages: int = 0
    characters: int = 0
    longest: int = 0
    threads: set[threading.Thread] = field(default_factory=set)


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Work:
    done, render, encode = Work(), Template._render, Encoder._encode

    def counted_render(self: Template, messages: Any, *more: Any, **how: Any) -> str:
        done.messages += len(messages)
        done.threads.add(threading.current_thread())
        return render(self, messages, *more, **how)

    def counted_encode(self: Encoder, text: str, **how: Any) -> Any:
        done.characters += len(text)
        done.longest = max(done.longest, len(text))
        done.threads.add(threading.current_thread())
        return encode(self, text, **how)

    monkeypatch.setattr(Template, "_render", counted_render)
    monkeypatch.setattr(Encoder, "_encode", counted_encode)
    return done


def chat(turns: int) -> list[dict[str, str]]:
    turn = [*user_message("And then? " * 5), {"role": "assistant", "content": "Nothing. " * 5}]
    return [{"role": "system", "content": "Be kind."}, *turn * turns, *user_message("Hi")]


def test_truncation_costs_no_more_for_ten_times_the_messages(work: Work) -> None:
    costs = []
    for turns in (60, 600):
        work.messages = work.characters = 0
        assert len(recent(chat(turns), tokenizer_with(TEMPLATE), CONTEXT)) == 54
        costs.append((work.messages, work.characters))
    assert costs[0] == costs[1]
    assert costs[1][1] < 10 * CONTEXT


@pytest.mark.parametrize("greeting", [[], [{"role": "assistant", "content": "Welcome! " * 9}]])
def test_truncation_keeps_as_many_turns_as_fit(greeting: list[dict[str, str]]) -> None:
    tokenizer, (system, *rest) = tokenizer_with(TEMPLATE), chat(11)
    messages = [system, *greeting, *rest]
    candidates = [messages, *([system, *rest[begin:]] for begin in range(0, len(rest), 2))]
    sizes = [len(tokenizer.converse(candidate)) for candidate in candidates]
    for context in range(10, 2200, 53):
        fitting = compress(candidates, (size <= context * (1 - REPLY_SHARE) for size in sizes))
        assert recent(messages, tokenizer, context) == next(fitting, candidates[-1])


@pytest.mark.parametrize("path", ["chat/completions", "completions", "messages", "responses"])
def test_a_huge_prompt_is_refused_after_its_first_chunk(path: str, work: Work) -> None:
    request = request_for(path, "word " * 60_000)

    async def ask() -> None:
        async with reciting(ALTERNATING) as served, aiohttp.ClientSession() as client:
            async with client.post(f"{served.url}/v1/{path}", json=request) as response:
                error = (await response.json())["error"]
            assert (response.status, error["code"]) == (400, "context_length_exceeded")
            assert f"more than {CONTEXT} tokens" in error["message"]

    run(ask())
    assert CHUNK_CHARACTERS <= work.characters < 2 * CHUNK_CHARACTERS


def test_a_long_text_that_just_fits_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoding, "CHUNK_CHARACTERS", 1005)  # splits special tokens into bytes
    tokenizer, text = tokenizer_with(TEMPLATE), "<|im_end|>a" * 2000
    assert len(tokenizer.encode(text, 4000)) == 4000
    with pytest.raises(TooLongError, match="has 4000 tokens"):
        tokenizer.encode(text, 3999)


def test_a_huge_text_to_embed_is_tokenized_in_segments(
    work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encoding, "SEGMENT_CHARACTERS", 5000)
    tokenizer, text = tokenizer_with(TEMPLATE), "word " * 2500
    pieces = tokenizer.pieces(text, 500)
    assert (len(pieces), work.longest) == (25, 5000)
    assert [token for piece in pieces for token in piece] == tokenizer.encode(text)


def test_nothing_is_rendered_or_tokenized_on_the_event_loop(work: Work) -> None:
    paths = ("chat/completions", "completions", "responses", "messages", "messages/count_tokens")

    async def ask() -> None:
        async with server() as (swarm, url), aiohttp.ClientSession() as client:
            # The script itself tokenizes on the loop; the server keeps the real tokenizer.
            swarm.script.tokenizer = SimpleNamespace(encode=lambda _: [0])  # type: ignore
            for path in (*paths, "embeddings"):
                work.threads.clear()
                request = request_for(path) | {"truncation": "auto"}
                async with client.post(f"{url}/v1/{path}", json=request) as response:
                    assert response.status == 200
                assert work.threads, path
                assert threading.current_thread() not in work.threads, path

    run(ask())
