"""Only the node's owner can pause and resume it over HTTP, and start a browser with its token."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from p2pnet.dashboard import launch
from p2pnet.dashboard.server import Dashboard
from p2pnet.http_api.http_owner import new_token
from p2pnet.platforms.callers import Callers
from p2pnet.v1.control_pb2 import PauseReply, PauseRequest, ResumeReply, ResumeRequest

pytestmark = pytest.mark.runs_on("asyncio")

TOKEN = new_token()
OWNER, EARLIER_RUN = ({"Authorization": f"Bearer {token}"} for token in (TOKEN, new_token()))


class Node:
    """A session that records requests."""

    def __init__(self) -> None:
        self.asked: list[object] = []

    async def ask_node(self, request: object, timeout_s: float) -> PauseReply | ResumeReply:
        self.asked.append(request)
        if isinstance(request, ResumeRequest):
            return ResumeReply()
        return PauseReply(json='{"moved": 2, "left": 0}')


def become_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Callers, "is_own_program", lambda *_: False)


@asynccontextmanager
async def served(data_dir: Path) -> AsyncIterator[tuple[TestClient[Any, Any], list[object]]]:
    node: Any = Node()
    app = Dashboard(node, node, data_dir, TOKEN, in_node=True).app()
    async with TestClient(TestServer(app)) as client:
        yield client, node.asked


async def test_reading_a_dataset_needs_the_token(tmp_path: Path) -> None:
    async with served(tmp_path) as (client, _):
        assert (await client.get("/contributions/d")).status == 403
        assert (await client.get("/contributions/d?start=-1", headers=OWNER)).status == 400


async def test_the_same_user_pauses_and_resumes_with_any_token(tmp_path: Path) -> None:
    async with served(tmp_path) as (client, asked):
        assert await (await client.post("/pause")).json() == {"moved": 2, "left": 0}
        assert await (await client.post("/resume", headers=OWNER)).json() == {"paused": False}
        await client.post("/pause?for_s=1.5", headers=EARLIER_RUN)
        for invalid in ("", "0", "-1", "nan", "inf", "1h"):
            reply = await client.post(f"/pause?for_s={invalid}")
            assert (reply.status, "positive number" in await reply.text()) == (400, True)
    assert asked == [PauseRequest(), ResumeRequest(), PauseRequest(for_s=1.5)]


async def test_the_same_users_browser_and_proxy_do_nothing_for_others(tmp_path: Path) -> None:
    async with served(tmp_path) as (client, asked):
        for path in ("/pause", "/resume"):
            for headers in (
                {"Sec-Fetch-Site": "cross-site"},
                {"Sec-Fetch-Site": "same-site"},  # another port of this machine
                {"X-Forwarded-For": "192.0.2.1"},
                OWNER | {"Origin": "http://127.0.0.1:1"},
                OWNER | {"Origin": "null"},
                OWNER | {"Host": "rebound.example"},
            ):
                assert (await client.post(path, headers=headers)).status == 403
            assert (await client.get(path, headers=OWNER)).status == 405
    assert asked == []


async def test_another_user_needs_this_runs_token(tmp_path: Path, monkeypatch) -> None:
    become_another_user(monkeypatch)
    async with served(tmp_path) as (client, asked):
        for headers in ({}, {"Authorization": "Bearer "}, {"Authorization": "é"}, EARLIER_RUN):
            reply = await client.post(f"/pause?token={TOKEN}", headers=headers)
            assert (reply.status, "Authorization: Bearer" in await reply.text()) == (403, True)
        await client.post("/resume", headers=OWNER)
    assert asked == [ResumeRequest()]


async def test_a_browsers_address_gives_the_token_briefly_and_only_to_the_same_user(
    tmp_path: Path, monkeypatch
) -> None:
    async def leads_to(path: str) -> str:
        async with served(tmp_path) as (client, _):
            return (await client.get(path, allow_redirects=False)).headers["Location"]

    path = launch.with_ticket("", TOKEN)
    assert TOKEN not in path
    assert await leads_to(path) == f"/#token={TOKEN}"
    for wrong in (
        launch.with_ticket("", new_token()),
        path.replace("/open/", "/open/9"),
        "/open/é",
    ):
        assert await leads_to(wrong) == "/"
    with monkeypatch.context() as later:
        expired_at_ms = launch.wall_ms() + launch.TICKET_MS
        later.setattr(launch, "wall_ms", lambda: expired_at_ms)
        assert await leads_to(path) == "/"
    become_another_user(monkeypatch)
    assert await leads_to(path) == "/"
