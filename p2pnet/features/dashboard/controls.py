"""The owner's token, and the routes that pause and resume the node.

Reading needs only a loopback connection, which other users of the machine have, as has whoever
reaches a proxy or tunnel. So changes also need a token that only the data dir's owner knows.

The token's first half never changes, and is enough to pause, to chat and to read datasets. Acting
as a governor needs the second half too, which is new at every start: the address ends up in logs,
and a browser gives its stored token to whichever program has the port next.
"""

from __future__ import annotations

import hmac
import json
import math
import secrets
from pathlib import Path

from aiohttp import web

from p2pnet.client.session import Session
from p2pnet.net import identity
from p2pnet.node.timings import DRAIN_WAIT_S
from p2pnet.v1 import control_pb2


def token_of(data_dir: Path) -> str:
    """Derives the first half from the node's key, so that an open page outlasts a restart."""
    seed = identity.load(data_dir.expanduser() / "identity").seed
    return hmac.digest(seed, b"p2pnet/v1/dashboard", "sha256")[:16].hex()


def new_token(data_dir: Path) -> str:
    """Returns a whole token, for one run of the server."""
    return token_of(data_dir) + secrets.token_hex(16)


def with_token(url: str, token: str) -> str:
    """Returns the dashboard's URL for the node's owner. Browsers never send a URL's fragment."""
    return f"{url}/#token={token}"


class Controls:
    """The request handlers, for the node in `data_dir`."""

    def __init__(self, session: Session, data_dir: Path, token: str) -> None:
        self._session = session
        self._authorization = f"Bearer {token_of(data_dir)}".encode()
        self._whole_authorization = f"Bearer {token}".encode()

    async def pause(self, request: web.Request) -> web.Response:
        """POST /pause, or /pause?for_s=SECONDS: as `p2pnet pause --json`."""
        self.check_token(request)
        pause = control_pb2.PauseRequest(for_s=_seconds(request.query.get("for_s")))
        return web.json_response(
            json.loads((await self._session.ask_node(pause, DRAIN_WAIT_S)).json)
        )

    async def resume(self, request: web.Request) -> web.Response:
        """POST /resume: as `p2pnet resume --json`."""
        self.check_token(request)
        reply = await self._session.ask_node(control_pb2.ResumeRequest(), DRAIN_WAIT_S)
        return web.json_response({"paused": bool(reply.still_paused)})

    def is_owner(self, request: web.Request) -> bool:
        """Whether a request has the token's first half."""
        given = _authorization_of(request)[: len(self._authorization)]
        return hmac.compare_digest(given, self._authorization)

    def check_token(self, request: web.Request) -> None:
        """Refuses a request without the token's first half."""
        if not self.is_owner(request):
            raise web.HTTPForbidden(reason="open this page with `p2pnet dashboard` to do that")

    def check_whole_token(self, request: web.Request) -> None:
        """Refuses a request without the token of this run."""
        if not hmac.compare_digest(_authorization_of(request), self._whole_authorization):
            raise web.HTTPForbidden(reason="open this page again with `p2pnet dashboard`")


def _authorization_of(request: web.Request) -> bytes:
    return request.headers.get("Authorization", "").encode(errors="replace")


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
