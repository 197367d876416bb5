"""Requests in each of the HTTP API's protocols, and a server for both official clients."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from api_server import openai, server, stub_network, user_message
from chat_models import ScriptedReplyModel
from lazy_imports import lazy_import

anthropic = lazy_import("anthropic")


def request_for(path: str, text: str = "Hi") -> dict[str, Any]:
    """A short request with this prompt, in the protocol of a path."""
    if path in ("responses", "embeddings"):
        return {"model": "lm", "input": text, "max_output_tokens": 9}
    prompt = {"prompt": text} if path == "completions" else {"messages": user_message(text)}
    return {"model": "lm", "max_tokens": 9, **prompt}


@asynccontextmanager
async def reciting(template: str, reply: str = "Hello") -> AsyncIterator[Any]:
    """A server with a scripted model; yields the model with its `url` and both clients."""
    model = ScriptedReplyModel(template, reply)

    async def writer() -> ScriptedReplyModel:
        return model

    async with (
        server() as (swarm, url),
        openai.AsyncOpenAI(api_key="any", base_url=f"{url}/v1", max_retries=0) as gpt,
        anthropic.AsyncAnthropic(api_key="any", base_url=url, max_retries=0) as claude,
    ):
        swarm._networks["lm"] = stub_network(writer)
        yield SimpleNamespace(model=model, url=url, openai=gpt, anthropic=claude)
