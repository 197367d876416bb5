"""Streams server-sent events so that reverse proxies neither buffer them nor time out."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing, suppress
from typing import Any

from aiohttp import web

from p2pnet.http_api.errors import Failure, failure_of

Event = dict[str, Any]

KEEP_ALIVE_S = 5.0  # nginx gives up after 60 s of silence
_HEADERS = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-cache",
    "X-Accel-Buffering": "no",  # for nginx
}


async def stream(
    request: web.Request,
    events: AsyncGenerator[Event | str, None],
    failed: Callable[[Failure], Iterable[Event]],
    keep_alive: Callable[[], Event | None] = lambda: None,
) -> web.StreamResponse:
    """Sends the headers at once, then the events. Call it after the request is validated.

    Args:
        failed: returns the last events after an error.
        keep_alive: returns the event to send while idle; None: an SSE comment.
    """
    response, loop = web.StreamResponse(headers=_HEADERS), asyncio.get_running_loop()
    due = loop.time() + KEEP_ALIVE_S

    async def send(event: Event | str | None) -> None:
        nonlocal due
        due = loop.time() + KEEP_ALIVE_S
        await response.write(_encoded(event))

    async def send_keep_alives() -> None:
        with suppress(ConnectionError):
            while True:
                await asyncio.sleep(due - loop.time())
                if loop.time() >= due:
                    await send(keep_alive())

    await response.prepare(request)
    keeping_alive = asyncio.create_task(send_keep_alives())
    try:
        async with aclosing(events):
            async for event in events:
                await send(event)
    except Exception as error:
        keeping_alive.cancel()
        if request.transport is not None and not request.transport.is_closing():
            for event in failed(failure_of(error)):
                await send(event)
    finally:
        keeping_alive.cancel()
    return response


def _encoded(event: Event | str | None) -> bytes:
    """Encodes an event; its `type`, if any, is also its SSE event name."""
    if event is None:
        return b": keep-alive\n\n"
    if isinstance(event, str):
        return f"data: {event}\n\n".encode()
    name = f"event: {event['type']}\n" if "type" in event else ""
    data = json.dumps(event, ensure_ascii=False)
    return f"{name}data: {data}\n\n".encode(errors="backslashreplace")  # lone surrogates
