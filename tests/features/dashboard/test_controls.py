"""Only the node's owner can pause and resume it over HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from p2pnet.features.dashboard.controls import new_token, token_of
from p2pnet.features.dashboard.server import Dashboard
from p2pnet.features.language.feedback.chat_address import announced, owner_url
from p2pnet.net import identity
from p2pnet.v1.control_pb2 import PauseReply, PauseRequest, ResumeReply, ResumeRequest

pytestmark = pytest.mark.runs_on("asyncio")


class Node:
    """A session that records requests."""

    def __init__(self) -> None:
        self.asked: list[object] = []

    async def ask_node(self, request: object, timeout_s: float) -> PauseReply | ResumeReply:
        self.asked.append(request)
        if isinstance(request, ResumeRequest):
            return ResumeReply()
        return PauseReply(json='{"moved": 2, "left": 0}')


def authorization(data_dir: Path) -> dict[str, str]:
    data_dir.mkdir(exist_ok=True)
    identity.load_or_create(data_dir / "identity")
    return {"Authorization": f"Bearer {token_of(data_dir)}"}


@asynccontextmanager
async def served(data_dir: Path) -> AsyncIterator[tuple[TestClient[Any, Any], list[object]]]:
    node: Any = Node()
    app = Dashboard(node, node, data_dir, new_token(data_dir), in_node=True).app()
    async with TestClient(TestServer(app)) as client:
        yield client, node.asked


async def test_only_the_owner_gets_the_chats_token_and_reads_datasets(tmp_path: Path) -> None:
    owner, url = authorization(tmp_path), "http://127.0.0.1:8000"  # never dialled
    async with served(tmp_path) as (client, _):
        with announced(url, tmp_path):
            for headers, expected in (({}, url), (owner, owner_url(url, tmp_path))):
                assert await (await client.get("/chat", headers=headers)).json() == {
                    "url": expected
                }
        assert await (await client.get("/chat", headers=owner)).json() == {"url": None}
        assert (await client.get("/contributions/d")).status == 403
        assert (await client.get("/contributions/d?start=-1", headers=owner)).status == 400


async def test_the_owner_pauses_and_resumes(tmp_path: Path) -> None:
    owner = authorization(tmp_path)
    async with served(tmp_path) as (client, asked):
        assert await (await client.post("/pause", headers=owner)).json() == {"moved": 2, "left": 0}
        assert await (await client.post("/resume", headers=owner)).json() == {"paused": False}
        earlier_run = {"Authorization": f"Bearer {new_token(tmp_path)}"}
        await client.post("/pause?for_s=1.5", headers=earlier_run)
        for invalid in ("", "0", "-1", "nan", "inf", "1h"):
            reply = await client.post(f"/pause?for_s={invalid}", headers=owner)
            assert (reply.status, "positive number" in await reply.text()) == (400, True)
    assert asked == [PauseRequest(), ResumeRequest(), PauseRequest(for_s=1.5)]


async def test_nobody_else_changes_anything(tmp_path: Path) -> None:
    owner = authorization(tmp_path)
    async with served(tmp_path) as (client, asked):
        routes = client.app.router.routes()
        paths = [each.resource.canonical for each in routes if each.method not in ("GET", "HEAD")]
        paths = [path for path in paths if not path.startswith(("/chat/", "/governing/"))]
        assert paths == ["/pause", "/resume"]
        for path in paths:
            for headers in (
                {},
                {"Authorization": "Bearer "},
                {"Authorization": "Bearer é"},
                authorization(tmp_path / "another node"),
                owner | {"Origin": "http://127.0.0.1:1"},
                owner | {"Origin": "null"},
                owner | {"Host": "rebound.example"},
            ):
                assert (await client.post(path, headers=headers)).status == 403
            assert (await client.get(path, headers=owner)).status == 405
    assert asked == []
