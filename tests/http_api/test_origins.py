"""CORS: which origins may use the HTTP API from a browser."""

from __future__ import annotations

import aiohttp
import pytest
from api_server import run, server, user_message

from p2pnet.errors import UsageError
from p2pnet.http_api.access import Access

APP = "app://notes.example"
ALLOWED = "Access-Control-Allow-Origin"
PREFLIGHT = {
    "Access-Control-Request-Method": "POST",
    "Access-Control-Request-Headers": "authorization,content-type",
}
CHAT = {"model": "lm", "messages": user_message("Hi"), "stream": True, "max_tokens": 1}


@pytest.mark.parametrize(
    ("token", "origins", "origin", "allowed"),
    [
        ("", [APP], APP, True),
        ("", ["HTTPS://Chat.example:443/"], "https://chat.example", True),
        ("", [APP], f"{APP}.other.example", False),
        ("", [APP], "null", False),
        ("", [], APP, False),
        ("secret", [], APP, False),
        ("secret", ["*"], APP, True),
        ("secret", ["null"], "null", True),
    ],
)
def test_only_allowed_origins_pass(
    token: str, origins: list[str], origin: str, allowed: bool
) -> None:
    async def ask() -> None:
        async with server(token, origins) as (_, url), aiohttp.ClientSession() as browser:
            path = f"{url}/v1/chat/completions"
            page = {"Origin": origin, "Sec-Fetch-Site": "cross-site"}
            async with browser.options(path, headers=page | PREFLIGHT) as response:
                assert response.status == (204 if allowed else 403)
                assert response.headers.get(ALLOWED) == (origin if allowed else None)
                if allowed:
                    assert "authorization" in response.headers["Access-Control-Allow-Headers"]
                else:
                    assert "--allow-origin" in await response.text()
            key = {"Authorization": "Bearer secret"}
            async with browser.post(path, headers=page | key, json=CHAT) as response:
                assert response.status == (200 if allowed or token else 403)
                assert (ALLOWED in response.headers) == allowed
                await response.read()

    run(ask())


def test_an_allowed_origin_needs_the_key_or_this_machines_address() -> None:
    async def ask() -> None:
        for token, status in (("secret", 401), ("", 403)):
            async with server(token, [APP]) as (_, url), aiohttp.ClientSession() as browser:
                headers = {"Origin": APP, "Host": "other.example"}
                async with browser.get(f"{url}/v1/models", headers=headers) as response:
                    assert (response.status, response.headers[ALLOWED]) == (status, APP)
                    assert ("--token" in await response.text()) == (not token)

    run(ask())


@pytest.mark.parametrize(
    ("origin", "error"),
    [
        ("*", "require an API key"),
        ("null", "require an API key"),
        ("localhost:3000", "is not an origin"),
        ("https://chat.example/app", "is not an origin"),
        ("https://*.example", "is not an origin"),
    ],
)
def test_invalid_origins_are_refused(origin: str, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        Access("", [origin])
