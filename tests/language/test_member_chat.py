"""A member chats with its community's language model while the trusted node is off."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from memory_client import MemorySession
from memory_swarm import NOTICE_S
from objective_jobs import imported

from p2pnet.api.async_client import AsyncClient
from p2pnet.errors import ResourceError
from p2pnet.http_api.access import Access
from p2pnet.http_api.server import Api
from p2pnet.vnode.hosting.draining import Draining
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference.release_follower import RELEASE_EVERY_S

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


def user_of(swarm: Any, name: str) -> AsyncClient:
    client = AsyncClient(data_dir=swarm.directory / f"user of {name}")
    client._session = MemorySession(swarm, name)
    client.session.prompt_choices = swarm.directory / f"user of {name}" / "prompts"
    return client


async def reply(network: Any) -> str:
    return "".join([piece async for piece in network.chat("Hi", tokens=3, temperature=0)])


@pytest.mark.parametrize("has", ["chatted", "trained"])
async def test_imported_model_answers_before_the_first_release(tmp_path: Path, has: str) -> None:
    async with imported(tmp_path, "ax", trusted="a") as (swarm, base):
        member, user, wanted = swarm["x"], user_of(swarm, "x"), await reply(base)
        member.loop.enter(member.host.start)
        adapter_id = (await base.adapter(2)).info.network_id
        states = (await base.status()).states.values()
        if has == "chatted":
            assert await reply(await user.chat_model("tiny")) == wanted
            for ref in states:
                assert await member.run(member.blobs.adopt(ref, adapter_id)), "jobs can use it"
        else:
            await member.run(member.blobs.pin(adapter_id, ()))
            for ref in states:
                await member.run(member.blobs.hold(ref, adapter_id))
        await asyncio.sleep(4 * RELEASE_EVERY_S)
        swarm.kill(swarm["a"].peer_id)
        member.host.pause()  # unloads it
        member.host.accept_again()
        await asyncio.sleep(2 * NOTICE_S)
        assert await reply(await user.chat_model("tiny")) == wanted
        assert [row["id"] for row in await Api(user, Access())._models()] == ["tiny"]


@pytest.mark.parametrize("name", ["a", "x"])
async def test_first_chat_works_while_the_founder_is_paused(tmp_path: Path, name: str) -> None:
    async with imported(tmp_path, "ax", trusted="a") as (swarm, base):
        founder, wanted = swarm["a"], await reply(base)
        founder._hosting = False
        draining = Draining(founder, founder.host, founder.orchestrator, tuple, lambda: None)
        await founder.run(draining.pause(0.0))
        assert await reply(await user_of(swarm, name).chat_model("tiny")) == wanted


async def test_readers_tell_and_change_the_choice_of_all_programs(tmp_path: Path) -> None:
    async with imported(tmp_path, "ax", trusted="a") as (swarm, _):
        access, body = Access(), {"model": "tiny", "prompt": "Hi", "max_tokens": 1}
        page, program = Api(user_of(swarm, "x"), access), Api(user_of(swarm, "x"), Access())

        def request(body: Any = None, token: str = access.owner.token) -> Any:
            read = AsyncMock(return_value=json.dumps(body).encode())
            headers, query = {"X-Owner-Token": token}, {"model": "tiny"}
            return SimpleNamespace(read=read, headers=headers, query=query, transport=None)

        async def readers() -> tuple[bool, bool]:
            found = json.loads((await page.readers(request())).text)
            return found["local"], found["only_local"]

        memory = swarm["x"].host._memory
        assert memory.reserve(Use.ROUNDS, "job", memory.limit_bytes, lambda: None)
        assert await readers() == (True, True)
        with pytest.raises(ResourceError, match="--no-local"):
            await program.complete(request(body))
        with pytest.raises(web.HTTPForbidden):
            await page.choose_readers(request({"only_local": False}, token="an API key"))
        await page.choose_readers(request({"only_local": False}))
        assert await readers() == (False, False)
        assert (await program.complete(request(body))).status == 200


async def test_local_and_ordinary_requests_share_a_server(tmp_path: Path) -> None:
    async with imported(tmp_path, "ax", trusted="a") as (swarm, _):
        swarm.add("small", memory_limit_bytes=1000)
        api = Api(user_of(swarm, "small"), Access())
        body = {"model": "tiny", "prompt": "Hi", "max_tokens": 1}

        async def complete(headers: dict[str, str]) -> None:
            read = AsyncMock(return_value=json.dumps(body).encode())
            await api.complete(SimpleNamespace(read=read, headers=headers))

        await complete({})
        del swarm.sent_calls[:]
        with pytest.raises(ResourceError, match="must stay on this machine"):
            await complete({"X-Local-Only": "1"})
        assert "VNode/Forward" not in {call.method for call in swarm.sent_calls}
        await complete({})
        assert "VNode/Forward" in {call.method for call in swarm.sent_calls}
