"""The routes that pause and resume the node."""

from __future__ import annotations

import json
import math

from aiohttp import web

from p2pnet.client.session import Session
from p2pnet.node.timings import DRAIN_WAIT_S
from p2pnet.v1 import control_pb2


class Controls:
    """The request handlers."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def pause(self, request: web.Request) -> web.Response:
        """POST /pause, or /pause?for_s=SECONDS: as `p2pnet pause --json`."""
        pause = control_pb2.PauseRequest(for_s=_seconds(request.query.get("for_s")))
        return web.json_response(
            json.loads((await self._session.ask_node(pause, DRAIN_WAIT_S)).json)
        )

    async def resume(self, request: web.Request) -> web.Response:
        """POST /resume: as `p2pnet resume --json`."""
        reply = await self._session.ask_node(control_pb2.ResumeRequest(), DRAIN_WAIT_S)
        return web.json_response({"paused": bool(reply.still_paused)})


def _seconds(text: str | None) -> float:
    """Parses a pause's length; without one it is 0, which means until `resume`."""
    if text is None:
        return 0.0
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise web.HTTPBadRequest(reason="for_s must be a positive number of seconds")
    return seconds
