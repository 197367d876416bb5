"""Tells the chat page what its request waits for, which OpenAI's protocol has no place for."""

from __future__ import annotations

from collections import deque

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pnet.base import waits
from p2pnet.base.redaction import redacted

WAIT_ID_HEADER = "X-Wait-Id"
TRACKED_REQUESTS_MAX = 256


class RequestWaits:
    """Keeps the last report of each running request that has an id, which its sender chose."""

    def __init__(self) -> None:
        self._reports: dict[str, deque[str]] = {}

    @web.middleware
    async def track(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Listens to the reports of `base.waits` while a request is handled."""
        wait_id = request.headers.get(WAIT_ID_HEADER)
        if not wait_id or wait_id in self._reports or len(self._reports) >= TRACKED_REQUESTS_MAX:
            return await handler(request)
        last = self._reports[wait_id] = deque(maxlen=1)
        try:
            with waits.reported_to(last.append):
                return await handler(request)
        finally:
            del self._reports[wait_id]

    async def read(self, request: web.Request) -> web.Response:
        """GET /waits/{id}: {"waiting"}, a sentence or null."""
        last = self._reports.get(request.match_info["id"])
        return web.json_response({"waiting": redacted(last[0]) if last else None})
