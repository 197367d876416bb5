"""How an HTTP server recognizes its owner: by a token, or by the user whose program calls.

Loopback is no proof, since all users of a machine share it. The token is new at every start: its
address ends up in logs, and a browser gives a stored token to whichever program has the port next.

The same user needs no token to watch, to chat and to pause. Saved conversations, datasets and the
owner's key always need it, since some of the user's programs fetch any URL for others.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from weakref import WeakKeyDictionary

from aiohttp import web

from p2pnet.platforms.callers import Callers

OWNER_TOKEN_HEADER = "X-Owner-Token"  # leaves `Authorization` to an API's key
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Real-IP")
_lookups = ThreadPoolExecutor(1, "p2pnet-callers")  # a flood of strangers occupies only this thread


def new_token() -> str:
    return secrets.token_hex(16)


@cache
def token_of_process(server: str) -> str:
    """A server's token, which outlasts a restart of the node in this process, as pages do."""
    return new_token()


def has_secret(request: web.Request, secret: str, *headers: str) -> bool:
    """Whether a request has a secret as its bearer token, or in one of these headers."""
    bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
    given = bearer, *(request.headers.get(name, "") for name in headers)
    return any(is_secret(each, secret) for each in given)


def is_secret(given: str, secret: str) -> bool:
    return bool(given) and hmac.compare_digest(given.encode(errors="replace"), secret.encode())


class Owner:
    """The owner of one server.

    Attributes:
        token: by default a new one.
    """

    def __init__(self, token: str = "") -> None:
        self.token = token or new_token()
        self._callers = Callers()
        self._is_own: WeakKeyDictionary[asyncio.Transport, bool] = WeakKeyDictionary()

    def has_token(self, request: web.Request) -> bool:
        return has_secret(request, self.token, OWNER_TOKEN_HEADER)

    def check_token(self, request: web.Request) -> None:
        """Refuses a request without the token."""
        if not self.has_token(request):
            raise web.HTTPForbidden(
                reason="that needs the address of this run: open the one that the server printed, "
                "or run `p2pnet dashboard`"
            )

    async def is_caller(self, request: web.Request, *, for_any_site: bool = False) -> bool:
        """Whether a request has the token, or is made by and for a program of the same user.

        Args:
            for_any_site: the user's browser may have made it for another site's page.
        """
        if self.has_token(request):
            return True
        # Unlike Origin, a browser also sends this when another site embeds an image or a script.
        is_foreign = request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site")
        is_forwarded = any(name in request.headers for name in _PROXY_HEADERS)
        if (is_foreign and not for_any_site) or is_forwarded or request.transport is None:
            return False
        return await self._is_own_program(request.transport)

    async def _is_own_program(self, connection: asyncio.Transport) -> bool:
        if connection not in self._is_own:
            caller, server = map(connection.get_extra_info, ("peername", "sockname"))
            if not caller or not server:  # it has disconnected
                return False
            self._is_own[connection] = await asyncio.get_running_loop().run_in_executor(
                _lookups, self._callers.is_own_program, caller[:2], server[:2]
            )
        return self._is_own[connection]
