"""Streams get through reverse proxies, and errors have the types of both official clients."""

from __future__ import annotations

import json
from typing import Any

import aiohttp
import pytest
from agent_requests import anthropic, reciting, request_for
from api_server import openai, run, server
from chat_models import ALTERNATING, CONTEXT
from pydantic import TypeAdapter

from p2pnet.http_api import sse

KEEP_ALIVES = {
    "chat/completions": b": keep-alive\n",
    "completions": b": keep-alive\n",
    "messages": b"event: ping\n",
    "responses": b"event: response.in_progress\n",
}


def check_error(path: str, body: Any) -> None:
    """Validates an error body against the types of that protocol's client."""
    if path == "messages":
        anthropic.types.ErrorResponse.model_validate(body)
    else:
        openai.types.ErrorObject.model_validate(body["error"])


@pytest.mark.parametrize("path", KEEP_ALIVES)
def test_headers_and_keep_alives_come_before_the_first_token(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sse, "KEEP_ALIVE_S", 0.001)

    async def work() -> None:
        async with reciting(ALTERNATING) as served, aiohttp.ClientSession() as client:
            served.model.computes.clear()
            request = request_for(path) | {"stream": True}
            async with client.post(f"{served.url}/v1/{path}", json=request) as response:
                assert (response.status, response.headers["X-Accel-Buffering"]) == (200, "no")
                for _ in range(3):
                    await response.content.readuntil(KEEP_ALIVES[path])
                served.model.computes.set()
                assert b'"H"' in await response.content.read()

    run(work())


@pytest.mark.medium
def test_clients_ignore_keep_alives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sse, "KEEP_ALIVE_S", 0.001)

    async def work() -> None:
        async with reciting(ALTERNATING) as served:
            served.model.computes.clear()
            async with served.openai.responses.stream(model="lm", input="Hi") as stream:
                numbers = [(await anext(stream)).sequence_number for _ in range(4)]
                served.model.computes.set()
                numbers += [event.sequence_number async for event in stream]
                assert (await stream.get_final_response()).output_text == "Hello"
            assert numbers == list(range(len(numbers)))

    run(work())


@pytest.mark.parametrize("path", KEEP_ALIVES)
def test_errors_that_are_known_before_the_headers_keep_their_status(path: str) -> None:
    def with_schema(schema: Any) -> dict[str, Any]:
        return {
            "json_schema": schema,
            "output_config": {"format": {"schema": schema}},
            "text": {"format": {"type": "json_schema", "schema": schema}},
        }

    wrong: list[tuple[int, dict[str, Any]]] = [
        (404, {"model": "other"}),
        (400, request_for(path, "x" * 2 * CONTEXT)),
        (400, with_schema({"type": "nonsense"})),
        (400, {"temperature": 9}),
        (400, with_schema({"type": "\ud800"})),
        (400, with_schema(json.loads('{"items": [' * 400 + "]}" * 400))),
        (
            400,
            {"messages": [{"role": "user", "content": [7]}], "input": [{"content": [7]}], "n": 0},
        ),
    ]

    async def work() -> None:
        async with reciting(ALTERNATING) as served, aiohttp.ClientSession() as client:
            url = f"{served.url}/v1/{path}"
            for status, fields in wrong:
                async with client.post(
                    url, json=request_for(path) | {"stream": True, **fields}
                ) as response:
                    assert response.status == status, fields
                    check_error(path, await response.json())
            served.model.fails = True
            async with client.post(url, json=request_for(path)) as response:
                assert response.status == 503
                check_error(path, await response.json())
        async with server("secret") as (_, url), aiohttp.ClientSession() as client:
            response = await client.post(f"{url}/v1/{path}", json=request_for(path))
            check_error(path, body := await response.json())
            assert (body["error"]["type"] == "authentication_error") == (path == "messages")

    run(work())


@pytest.mark.parametrize("path", KEEP_ALIVES)
def test_an_error_in_a_stream_is_an_event_of_its_protocol(path: str) -> None:
    async def work() -> list[Any]:
        async with reciting(ALTERNATING) as served, aiohttp.ClientSession() as client:
            served.model.fails = True
            request = request_for(path) | {"stream": True}
            async with client.post(f"{served.url}/v1/{path}", json=request) as response:
                lines = (await response.text()).splitlines()
        return [json.loads(line[6:]) for line in lines if line.startswith("data: ")]

    events = run(work())
    if path == "responses":
        TypeAdapter(list[openai.types.responses.ResponseStreamEvent]).validate_python(events)
        assert events.pop()["type"] == "response.failed"
    check_error(path, events[-1])
    assert events[-1]["error"]["message"] == "no host answers"
