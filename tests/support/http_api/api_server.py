"""The HTTP API's server, with a scripted model in place of a swarm."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from lazy_imports import lazy_import
from pydantic import BaseModel
from scripted_model import Script

from p2pnet.errors import NotFoundError, UsageError
from p2pnet.http_api.access import Access
from p2pnet.http_api.http_server import listen, url_of
from p2pnet.http_api.server import serve
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.records.policy import SWARM_POLICY, Policy

openai = lazy_import("openai")
ENDLESS = "na" * 120
CALL = {"name": "weather", "arguments": {"city": "Köln"}}
ANSWERS = {
    "Hi": "Hello, wörld!",
    "Sing": ENDLESS,
    "Weather?": f"<tool_call>\n{json.dumps(CALL)}\n</tool_call>",
    "Once upon": " a time",
}


def stub_network(writer: Any, *, trainable: bool = False, manifest: Any = None) -> Any:
    async def graph() -> Any:
        return SimpleNamespace(trainable=trainable)

    return SimpleNamespace(writer=writer, graph=graph, info=SimpleNamespace(manifest=manifest))


class Swarm:
    """A stub for the parts of `AsyncClient` that the server uses."""

    def __init__(self) -> None:
        self.script = Script(ANSWERS)
        writer = TextGenerator(self.script, self.script.tokenizer, together=True)  # type: ignore

        async def the_writer() -> TextGenerator:
            return writer

        async def no_writer() -> TextGenerator:
            raise UsageError("digits is not a language model")

        self._networks = {
            "lm": stub_network(the_writer),
            "digits": stub_network(no_writer),
        }

    @property
    def session(self) -> Any:
        return self

    async def policy(self) -> Policy:
        return SWARM_POLICY

    async def community(self) -> None:
        """It belongs to none."""

    async def networks(self) -> list[dict[str, Any]]:
        return [{"name": name} for name in self._networks]

    async def network(self, name: str) -> Any:
        if name not in self._networks:
            raise NotFoundError(f"there is no network {name!r} in this swarm")
        return self._networks[name]


@asynccontextmanager
async def server(token: str = "", origins: Sequence[str] = ()) -> AsyncIterator[tuple[Swarm, str]]:
    swarm, stop = Swarm(), asyncio.Event()
    with listen("127.0.0.1:0", token) as listener:
        serving = asyncio.create_task(serve(swarm, listener, Access(token, origins), stop))  # type: ignore
        try:
            yield swarm, url_of(listener)
        finally:
            stop.set()
            await serving


@asynccontextmanager
async def talking(
    key: str = "any", token: str = ""
) -> AsyncIterator[tuple[openai.AsyncOpenAI, Swarm]]:
    async with (
        server(token) as (swarm, url),
        openai.AsyncOpenAI(api_key=key, base_url=f"{url}/v1", max_retries=0) as client,
    ):
        yield client, swarm


def user_message(text: str) -> Any:
    return [{"role": "user", "content": text}]


def run(work: Any) -> Any:
    return asyncio.run(asyncio.wait_for(work, 30))


class Person(BaseModel):
    """The schema for structured output."""

    name: str
    age: int
