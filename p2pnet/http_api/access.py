"""Access control for the HTTP API: the API key, the server's owner, and allowed origins (CORS)."""

from __future__ import annotations

import re
from collections.abc import Collection

from aiohttp import web

from p2pnet.errors import UsageError
from p2pnet.http_api.http_owner import Owner, has_secret
from p2pnet.http_api.http_server import rejection_reason
from p2pnet.http_api.page import PAGE_PATHS
from p2pnet.net.multiaddr import is_loopback

ANY_ORIGIN = "*"
PREFLIGHT_S = 600  # how long a browser may cache a preflight response
_KEY_HEADER = "X-Api-Key"  # Anthropic's clients send this in place of a bearer token
_OPAQUE = "null"  # the origin of local files, but also of any site's sandboxed frames
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://[^/?#@*,\s]+")
_DEFAULT_PORT = re.compile(r"^(http://.+):80$|^(https://.+):443$")  # browsers omit these
_PUBLIC_PATHS = (*PAGE_PATHS, "/health")
_NOT_THE_OWNER = (
    "this server is only for the user who started it, and does not recognize you: send the token "
    "at the end of its printed address as the API key"
)
_OR_SET_A_KEY = ", or start it with an API key (--token or P2PNET_API_TOKEN)"


class Access:
    """One server's access rules.

    Args:
        token: the API key; with "", only the owner is served.
        origins: the origins whose pages may call the server.
        owner: by default one with a new token.
        prefix: the path under which another server has these routes.

    Raises:
        UsageError: an origin is invalid, or matches every site although there is no key.
    """

    def __init__(
        self,
        token: str = "",
        origins: Collection[str] = (),
        *,
        owner: Owner | None = None,
        prefix: str = "",
    ) -> None:
        self.owner = owner or Owner()
        self._public = [prefix + path for path in _PUBLIC_PATHS]
        self._not_the_owner = _NOT_THE_OWNER + ("" if prefix else _OR_SET_A_KEY)
        self._token = token
        self._origins = {_origin(given, token) for given in origins}

    async def refusal(self, request: web.Request) -> tuple[int, str] | None:
        """The status and message with which to refuse a request; None if it is allowed."""
        allowed = self._allowed_origin(request)
        if is_preflight(request) and not allowed:
            origin = request.headers["Origin"]
            return 403, f"pages of {origin} cannot use this server: start it with --allow-origin"
        if not self._token and (reason := rejection_reason(request, allowed_origin=allowed)):
            if not is_loopback(request.url.host or ""):  # as from a container
                reason += _OR_SET_A_KEY
            return 403, reason
        if request.path in self._public or is_preflight(request):  # preflights never carry a key
            return None
        if self._token:
            has_key = has_secret(request, self._token, _KEY_HEADER)
            return None if has_key else (401, "the API key is wrong or missing")
        if has_secret(request, self.owner.token, _KEY_HEADER):
            return None
        is_owner = await self.owner.is_caller(request, for_any_site=bool(allowed))
        return None if is_owner else (401, self._not_the_owner)

    async def add_cors_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Lets a page of an allowed origin read any response, also an error or a stream."""
        if self._origins:
            response.headers["Vary"] = "Origin"
        if not (origin := self._allowed_origin(request)):
            return
        response.headers["Access-Control-Allow-Origin"] = origin
        if is_preflight(request):
            wanted = request.headers.get("Access-Control-Request-Headers", "")
            response.headers["Access-Control-Allow-Headers"] = wanted
            response.headers["Access-Control-Allow-Methods"] = "GET, POST"
            response.headers["Access-Control-Allow-Private-Network"] = "true"
            response.headers["Access-Control-Max-Age"] = str(PREFLIGHT_S)

    def _allowed_origin(self, request: web.Request) -> str:
        origin = request.headers.get("Origin", "")
        return origin if self._origins & {origin.lower(), ANY_ORIGIN} else ""


def is_preflight(request: web.Request) -> bool:
    wanted = ("Origin", "Access-Control-Request-Method")
    return request.method == "OPTIONS" and all(name in request.headers for name in wanted)


def _origin(given: str, token: str) -> str:
    """Normalizes an origin to the form that browsers send."""
    origin = given.lower().removesuffix("/")
    if origin in (ANY_ORIGIN, _OPAQUE):
        if not token:
            raise UsageError(
                f"--allow-origin {given} lets every site that you visit use your machine: name the "
                "origin, or require an API key with P2PNET_API_TOKEN"
            )
    elif not _ORIGIN.fullmatch(origin):
        raise UsageError(
            f"--allow-origin {given!r} is not an origin: give scheme and host without a path, "
            "as in https://chat.example or http://localhost:3000"
        )
    return _DEFAULT_PORT.sub(r"\1\2", origin)
