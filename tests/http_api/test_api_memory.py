"""A server that runs for months does not keep every model that it has ever served."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.http_api import server

pytestmark = pytest.mark.runs_on("asyncio")


async def test_unused_model_is_dropped_when_another_is_loaded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, loaded = 0.0, []

    async def community() -> None:
        return None

    async def network(name: str) -> str:
        loaded.append(name)
        return name

    monkeypatch.setattr(server, "time", SimpleNamespace(monotonic=lambda: now))
    client: Any = SimpleNamespace(network=network, session=SimpleNamespace(community=community))
    api = server.Api(client, client)
    for name in ("cancelled", "popular", "popular", "popular", "new", "popular"):
        now += 0.6 * server.UNUSED_S if name == "popular" else 0.0
        assert await api._network(name) == name
    assert loaded == ["cancelled", "popular", "new"]
    assert list(api._networks) == ["popular", "new"]
