"""Serves the dashboard's routes for governors, with a client that records its calls."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp.test_utils import TestClient, TestServer

from p2pnet.api.async_client import AsyncClient
from p2pnet.dashboard import server
from p2pnet.http_api.http_owner import new_token
from p2pnet.net import identity

on_asyncio, in_virtual_time = pytest.mark.runs_on("asyncio"), pytest.mark.runs_on("virtual asyncio")
COMMUNITY = "c" * 32
METHODS = {
    "create": "create_community",
    "drop": "drop_data",
    "object": "object_to",
    "revoke": "revoke_invitation",
}


def recording_client() -> Any:
    client = AsyncMock(spec=AsyncClient)
    for method in ("propose", "sign", "invite", "ban", *METHODS.values()):
        getattr(client, method).return_value = defaultdict(str, comparison=None)
    client.session = SimpleNamespace(
        info=AsyncMock(return_value=SimpleNamespace(community=COMMUNITY))
    )
    return client


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@asynccontextmanager
async def served(data_dir: Path, monkeypatch: Any) -> AsyncIterator[tuple[Any, Any, str]]:
    identity.load_or_create(data_dir / "identity")
    client, token = recording_client(), new_token()
    monkeypatch.setattr(server, "AsyncClient", lambda data_dir: nullcontext(client))
    app = server.Dashboard(client.session, client, data_dir, token, in_node=True).app()
    async with TestClient(TestServer(app)) as http:
        yield http, client, token
